"""Merge and validate settings from the model, a file and the command line, and save them."""

from __future__ import annotations

import tomllib
from collections.abc import Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import tomli_w
from pydantic import ValidationError

from arignote.base.errors import UserError, unknown
from arignote.base.files import read_text, user_path
from arignote.config.defaults import defaults_of, with_defaults
from arignote.config.settings import Settings
from arignote.config.spec import one_line
from arignote.formats import settings as stored_settings
from arignote.formats.checkpoint import count_classes

Layer = dict[str, Any]
"""Settings from one source: section -> key -> value."""

CONFIG_FILE, NEXT_CONFIG_FILE = "config.toml", ".config-next.toml"
"""The names of two files in a run directory: the settings that were last used for training, and the
settings of workers that are still starting. The second file replaces the first once all workers are
ready to train (see `EventLog.begin`).
"""
SETTINGS_VARIABLE = "ARIGNOTE_SETTINGS"
"""The environment variable that passes the contents of `NEXT_CONFIG_FILE`, as a JSON string, to
hosts that cannot read the run directory.
"""
_KEYS = {name: type(section).model_fields for name, section in Settings()}
"""The valid keys of each section."""
_LAST_KEY = "recorder", "verbose"
"""The last key that `to_toml` writes: if it is missing, the file is incomplete."""


def resolve(layers: Iterable[tuple[str, Layer]]) -> Settings:
    """Merge settings from several sources (layers), lowest precedence first, and validate them.

    Each layer is checked as it is added, so that an error can say whether the model, the file or
    the command line is wrong. Conflicts between keys are reported after the last layer.

    Raises:
        UserError: a section or key is unknown, or a value has the wrong type or is out of range.
    """
    merged: Layer = {}
    for origin, layer in layers:
        _check_names(layer, origin)
        for section, keys in layer.items():
            merged.setdefault(section, {}).update(keys)
        try:
            Settings.model_validate(merged)
        except ValidationError as problem:
            if _is_about(problem, layer):
                raise UserError(one_line(problem, Settings, origin and f"{origin}: ")) from None
    try:
        return Settings.model_validate(merged)
    except ValidationError as problem:
        raise UserError(one_line(problem, Settings)) from None


def _is_about(problem: ValidationError, layer: Layer) -> bool:
    """Return whether the first validation error concerns a single key that `layer` sets."""
    place = problem.errors()[0]["loc"]
    return len(place) >= 2 and place[1] in layer.get(str(place[0]), {})


def _check_names(layer: Layer, origin: str) -> None:
    prefix = f"{origin}: " if origin else ""
    for section, keys in layer.items():
        if section not in _KEYS:
            raise UserError(prefix + unknown("section", section, _KEYS))
        if not isinstance(keys, dict):
            raise UserError(
                f"{prefix}[{section}] is a section, not a setting. Set one of its keys with "
                f"{section}.KEY = VALUE"
            )
        for key in keys:
            if key not in _KEYS[section]:
                meant = _elsewhere(key)
                raise UserError(prefix + unknown(f"key in [{section}]", key, _KEYS[section], meant))


def _elsewhere(key: str) -> str:
    """Return the full `section.key` name that a misplaced or abbreviated `key` refers to.

    `key` may be a name or its initials, such as `lr`. Return "" unless exactly one setting
    matches.
    """
    found = [
        f"{section}.{name}"
        for section, names in _KEYS.items()
        for name in names
        if key in (name, "".join(word[0] for word in name.split("_")))
    ]
    return found[0] if len(found) == 1 else ""


def section_of(layer: Layer, name: str) -> dict[str, Any]:
    """Return a section of unvalidated settings, or `{}` if it is missing or not a table."""
    section = layer.get(name)
    return section if isinstance(section, dict) else {}


def nest(dotted: Mapping[str, Any], origin: str) -> Layer:
    """Convert dotted keys to nested dicts: `{"train.epochs": 5}` to `{"train": {"epochs": 5}}`.

    Raises:
        UserError: a key is not of the form section.key.
    """
    layer: Layer = {}
    for name, value in dotted.items():
        section, dot, key = name.partition(".")
        if not dot or not key:
            raise UserError(
                f"{origin}: got {name!r}, but expected a name of the form section.key, such as "
                "train.epochs"
            )
        layer.setdefault(section, {})[key] = value
    return layer


def parse_set(assignments: Iterable[str]) -> Layer:
    """Parse `--set section.key=value` arguments. Values that are not valid TOML become strings.

    Raises:
        UserError: an argument has no `=` or no section.
    """
    dotted: dict[str, Any] = {}
    for assignment in assignments:
        name, equals, text = assignment.partition("=")
        if not equals:
            raise UserError(f"--set: got {assignment!r}, but expected section.key=value")
        try:
            read = parse_toml(f"value = {text}")
        except ValueError:
            read = {}
        # A multi-line value could define additional TOML keys, so treat such a value as a string.
        dotted[name.strip()] = read["value"] if list(read) == ["value"] else text
    return nest(dotted, "--set")


def parse_toml(text: str) -> Layer:
    """Parse user-supplied TOML text into a dictionary.

    Raises:
        ValueError: the text is not valid TOML, or Python cannot represent its values.
    """
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError:
        raise
    except ValueError, RecursionError:
        raise ValueError("a number has too many digits, or values are nested too deeply") from None


def read_file(path: Path) -> Layer:
    """Read settings from a TOML file, upgrading a saved run's settings to the current format.

    Raises:
        UserError: the file is missing or unreadable, or has an unsupported format.
    """
    layer = read_toml(path)
    return _upgraded(layer, path) if stored_settings.is_stored(layer) else layer


def _upgraded(layer: Layer, path: Path) -> Layer:
    stored = stored_settings.upgrade(layer, path, partial(count_classes, path.parent))
    return with_defaults(stored.settings, stored.defaults)


def read_toml(path: Path) -> Layer:
    """Read a TOML settings file without upgrading or validating its contents.

    Raises:
        UserError: the file is missing or unreadable, or is not valid TOML.
    """
    try:
        text = read_text(Path(user_path(str(path))))
    except FileNotFoundError:
        raise UserError(f"cannot find the config file {str(path)!r}") from None
    except OSError as error:
        raise UserError(f"cannot read the config file {str(path)!r}: {error.strerror}") from None
    except UnicodeDecodeError as error:
        line = error.object[: error.start].count(b"\n") + 1
        raise UserError(
            f"cannot read the config file {str(path)!r}, because line {line} is not valid UTF-8. "
            "Save the file with UTF-8 encoding."
        ) from None
    try:
        return parse_toml(text.replace("\r\n", "\n").replace("\r", "\n"))
    except ValueError as error:
        raise UserError(f"the config file {str(path)!r} is not valid TOML: {error}") from None


def read_config(run_folder: Path) -> Layer:
    """Read the settings from a run directory and upgrade them to the current format.

    Raises:
        UserError: `run_folder` is not a run directory, or its config.toml is incomplete or too new.
    """
    path = run_folder / CONFIG_FILE
    if not path.is_file():
        raise UserError(
            f"{run_folder} is not a run directory, because it has no {CONFIG_FILE}. Pass a "
            "directory that was created by `arignote train`. If you are resuming your own training "
            "script, call arignote.load in the script and run it again instead."
        )
    layer = read_toml(path)
    if layer.get(stored_settings.SECTION):
        # Check the version first, because a newer format may end with a different setting.
        stored_settings.version_of(layer, path)
    section, key = _LAST_KEY
    if key not in section_of(layer, section):
        raise UserError(
            f"{path} is truncated: its last setting, {section}.{key}, is missing. Restore the "
            "file, or add the missing settings to it."
        )
    return _upgraded(layer, path)


def to_stored(settings: Settings, *, exclude_none: bool = False) -> Layer:
    """Return the settings to save with a run, including the format version and option defaults."""
    sections = settings.model_dump(exclude_none=exclude_none)
    return stored_settings.stamped(sections, defaults_of(sections))


def to_stored_toml(settings: Settings) -> str:
    """Serialize the settings for a run's `config.toml`."""
    return tomli_w.dumps(to_stored(settings, exclude_none=True))


def to_toml(settings: Settings) -> str:
    """Serialize the settings as TOML without a version stamp. Such files are read as format 2."""
    return tomli_w.dumps(settings.model_dump(exclude_none=True))
