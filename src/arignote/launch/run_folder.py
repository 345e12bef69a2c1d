"""Set up the run directory for `arignote train`, and check that its settings are safe to use."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from arignote.base.errors import UserError
from arignote.base.files import for_shell
from arignote.config.augment_options import NONE, parse_augment
from arignote.config.data_spec import parse_data_spec
from arignote.config.exchange_spec import ExchangeSpec
from arignote.config.load import CONFIG_FILE, NEXT_CONFIG_FILE, Layer, section_of, to_stored_toml
from arignote.config.plugins import ClassSource, find_code
from arignote.config.registry import CODECS, DATA, MODELS, RULES
from arignote.config.rule_spec import RuleSpec
from arignote.config.settings import Settings
from arignote.recorder.events import EVENTS_FILE, drop_last_start, stream_events
from arignote.recorder.summary import SUMMARY_FILE

PROGRAM_SETTINGS = ("mpirun", "mpirun_arguments", "environment")
"""Launch settings that can run any program or send any environment variable to another host."""
CODE_SETTINGS = ("run.model", "run.rule", "run.exchange", "run.data", "train.augment")
"""The settings that can name a file of code."""


def make_run_folder(
    run_folder: Path, settings: Settings, *, resume: bool, again: bool = False
) -> None:
    """Create the run directory and write the resolved settings for the workers to read.

    A resumed run keeps its previous settings and events until its workers begin training. `again`
    allows overwriting a run that saved nothing.

    Raises:
        UserError: the directory is not writable, or already contains a run.
    """
    files = [NEXT_CONFIG_FILE]
    try:
        if not resume:
            if not again:
                refuse_begun(run_folder)
            # Remove files left by a run that failed before it saved anything.
            for name in (EVENTS_FILE, SUMMARY_FILE):
                (run_folder / name).unlink(missing_ok=True)
            files.append(CONFIG_FILE)
        run_folder.mkdir(parents=True, exist_ok=True)
        for name in files:
            (run_folder / name).write_text(to_stored_toml(settings), encoding="utf-8")
    except UnicodeError:
        raise UserError(
            "one of the settings contains a path that is not valid UTF-8. Rename the file or "
            "directory."
        ) from None
    except OSError as error:
        raise UserError(
            f"cannot write to the run directory {run_folder}: {error.strerror}"
        ) from None


def has_begun(run_folder: Path) -> bool:
    """Return whether the most recently launched workers began training."""
    # List the directory: after a rename on another host, NFS may still find the file by name.
    files = run_folder.iterdir() if run_folder.is_dir() else ()
    return all(path.name != NEXT_CONFIG_FILE for path in files)


@contextmanager
def restored_unless_begun(run_folder: Path, *, resume: bool = True) -> Iterator[None]:
    """Roll back the run directory if the workers started in this context never begin training.

    Args:
        resume: whether the workers append to the existing event log.
    """
    # An earlier launcher may have been killed before it could roll back.
    _restore(run_folder, None)
    events = run_folder / EVENTS_FILE
    existed = events.exists()
    size = events.stat().st_size if existed else 0
    try:
        yield
    finally:
        _restore(run_folder, size if resume else None)
        if resume and not existed and events.exists() and not events.stat().st_size:
            events.unlink()


def _restore(run_folder: Path, events_bytes: int | None) -> None:
    if not has_begun(run_folder):
        drop_last_start(run_folder, events_bytes)
        (run_folder / NEXT_CONFIG_FILE).unlink()


def newest_step(run_folder: Path) -> int | None:
    """Return the step of the latest checkpoint, or None if there is no checkpoint."""
    steps = [path.name.removeprefix("step-") for path in run_folder.glob("checkpoints/step-*")]
    return max((int(step) for step in steps if step.isdecimal()), default=None)


def refuse_begun(run_folder: Path) -> None:
    """Raise a UserError if the directory already contains a run that began training."""
    if any(event["event"] == "begin" for event in stream_events(run_folder)):
        saved = newest_step(run_folder) is not None
        way_out = (
            f"use --resume {for_shell(run_folder)} to continue that run"
            if saved
            else "delete the directory (that run saved no checkpoint)"
        )
        raise UserError(
            f"{run_folder} already contains a run. Choose a different --out directory, or "
            f"{way_out}."
        )


def without_programs(layer: Layer) -> tuple[Layer, dict[str, Any]]:
    """Strip the settings that can run programs, and return the remaining and the removed settings.

    A run directory may come from someone else, so it must not control which programs are started.
    """
    launch = layer.get("launch")
    if not isinstance(launch, dict):
        return layer, {}
    kept = {key: value for key, value in launch.items() if key not in PROGRAM_SETTINGS}
    left_out = {key: launch[key] for key in PROGRAM_SETTINGS if launch.get(key)}
    return {**layer, "launch": kept}, left_out


def text_setting(name: str, *layers: Layer) -> str:
    """Return the last string value that the config layers give `section.key`, or "" if none."""
    section, _, key = name.partition(".")
    found = ""
    for layer in layers:
        value = section_of(layer, section).get(key)
        found = value if isinstance(value, str) else found
    return found


def refuse_foreign_code(run_folder: Path, named: Mapping[str, str]) -> None:
    """Raise a UserError if a run's stored settings would execute an untrusted Python file.

    Installed modules and files under the working directory are trusted, unless they are inside the
    run directory.

    Args:
        named: the run's `CODE_SETTINGS`, or some of them.

    Raises:
        UserError: a file is untrusted, or a setting refers to code that does not exist.
    """
    run = run_folder.resolve()
    for source in _code_sources({name: text for name, text in named.items() if text}):
        path = source.path.resolve()
        # Check the unresolved path too: Python runs the __init__.py of each package along it, even
        # if a symlink leads out of the run directory.
        inside = path.is_relative_to(run) or source.path.absolute().is_relative_to(run)
        if inside or not (source.module or path.is_relative_to(Path.cwd().resolve())):
            raise UserError(
                f"the run {run_folder} would execute the file {path}, which is "
                f"{'inside the run directory' if inside else 'outside the current directory'} and "
                "may contain someone else's code. Review the file, then add --trust to allow it."
            )


def _code_sources(named: Mapping[str, str]) -> Iterator[ClassSource]:
    """Yield the source location of each model, rule or other plug-in that the settings name."""
    if "run.model" in named:
        yield MODELS.find(named["run.model"])
    if "run.rule" in named:
        yield RULES.find(RuleSpec(named["run.rule"]).name)
    if "run.exchange" in named:
        yield CODECS.find(ExchangeSpec(named["run.exchange"]).codec)
    if "run.data" in named:
        yield DATA.find(parse_data_spec(named["run.data"]).name)
    for function in parse_augment(named.get("train.augment", NONE)).functions:
        yield find_code(function, "augmentation")
