"""Version and upgrade the run settings that are stored in config.toml and in checkpoints.

Since format 3 they have a section `format`, with the `version`, the version of the `data_reader`,
and the `defaults` of all options that the specs leave out.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from arignote.base.errors import UserError
from arignote.formats import FORMAT, require_known
from arignote.formats.defaults import OPTIONS, SETTINGS, Defaults
from arignote.formats.spellings import respell

SECTION = "format"
DATA_READERS = dict.fromkeys(
    ("imagefolder", "textfolder", "hf", "parquet", "wds", "npy", "text"), 2
)
"""The current reader version of each dataset type; unlisted types have version 1. Increment it when
a reader produces different samples from the same files, and keep the old behavior as `reader=N`.
"""
_ALWAYS_STORED = ("launch.grace_seconds", "schedule.reference_batch_size", "recorder.verbose")
"""Settings that every release saved, and that a handwritten file is unlikely to have all of."""


class Stored(NamedTuple):
    """A saved run's settings, upgraded to the current format, and the option defaults it used."""

    settings: dict[str, Any]
    """By section and key."""
    defaults: Defaults
    """The options that its specs leave out, as they were when the run was stored."""


def data_reader(spec: object) -> int:
    """Return the current reader version for the dataset type in a `--data` value."""
    return DATA_READERS.get(str(spec).partition(":")[0], 1)


def stamped(settings: Mapping[str, Any], defaults: Defaults) -> dict[str, Any]:
    """Return `settings` with a leading `format` section that records the versions and defaults."""
    reader = data_reader(settings["run"]["data"])
    return {SECTION: {"version": FORMAT, "data_reader": reader, "defaults": defaults}, **settings}


def is_stored(sections: Mapping[str, Any]) -> bool:
    """Return whether these settings were saved by Arignote rather than written by hand."""
    return SECTION in sections or _flat(sections).keys() >= set(_ALWAYS_STORED)


def version_of(sections: Mapping[str, Any], what: object) -> int:
    """Return the file format version of saved settings.

    Raises:
        UserError: this version cannot read it.
    """
    if SECTION not in sections:
        return 1 if "loading.normalise" in _flat(sections) else 2
    stamp = sections[SECTION]
    return require_known(stamp.get("version") if isinstance(stamp, dict) else stamp, what)


def upgrade(sections: Mapping[str, Any], what: object, classes: Callable[[], int]) -> Stored:
    """Upgrade saved settings to the current format, without validating their values.

    Args:
        what: the file or checkpoint, for messages.
        classes: returns the number of classes that the run trained on, or 0 if that is unknown.

    Raises:
        UserError: the format or the data reader is newer than this version, or is corrupted.
    """
    version = version_of(sections, what)
    flat = _flat({name: keys for name, keys in sections.items() if name != SECTION})
    if version == 1:
        flat = _from_format_1(flat, classes)
    defaults, reader = _read_stamp(sections[SECTION], what) if version >= 3 else (OPTIONS, 1)
    if reader > data_reader(flat.get("run.data")):
        raise UserError(
            f"{what} was trained with version {reader} of its dataset reader, but this release of "
            f"Arignote only has version {data_reader(flat.get('run.data'))}. Upgrade Arignote to "
            "use this run."
        )
    name = str(flat.get("run.data")).partition(":")[0]
    if name in DATA_READERS:
        data = defaults.get("data", {})
        defaults = {**defaults, "data": {**data, name: {"reader": reader, **data.get(name, {})}}}
    # Whatever is not a section is kept, so that the usual checks reject it.
    upgraded = {n: v for n, v in sections.items() if n != SECTION and not isinstance(v, dict)}
    for name, value in (flat | {k: v for k, v in SETTINGS.items() if k not in flat}).items():
        section, _, key = name.partition(".")
        if isinstance(upgraded.setdefault(section, {}), dict):
            upgraded[section][key] = value
    return Stored(upgraded, defaults)


def _from_format_1(flat: dict[str, Any], classes: Callable[[], int]) -> dict[str, Any]:
    flat = respell(flat)[0]
    if flat.get("launch.devices") == []:
        # It meant the CPU, whereas it now means the GPUs if there are any.
        flat["launch.devices"] = ["cpu"]
    if flat.get("run.model") == "lsgan-digits" and not str(flat.get("run.rule")).startswith("swap"):
        # Its generators stayed with their workers under every rule, and now do so only under swap.
        flat["run.model"] = "arignote.models.gan:LSGANDigitsCritics"
    data = flat.get("run.data")
    if isinstance(data, str) and data.startswith(("npy:", "idx:")) and (count := classes()):
        # Classes without samples now give a warning unless they are counted.
        flat["run.data"] = data if "num_classes=" in data else f"{data},num_classes={count}"
    return flat


def _read_stamp(stamp: Any, what: object) -> tuple[Defaults, int]:
    try:
        defaults = {
            family: {name: dict(options.items()) for name, options in members.items()}
            for family, members in stamp["defaults"].items()
        }
        return defaults, int(stamp["data_reader"])
    except (AttributeError, KeyError, TypeError, ValueError, OverflowError):
        raise UserError(
            f"the [{SECTION}] section of {what} is corrupted. Restore the file from a backup."
        ) from None


def _flat(sections: Mapping[str, Any]) -> dict[str, Any]:
    return {
        f"{section}.{key}": value
        for section, keys in sections.items()
        if isinstance(keys, dict)
        for key, value in keys.items()
    }
