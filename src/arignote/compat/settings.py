"""Translate deprecated setting names and values in options, config files and model defaults."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from arignote.base.errors import UserError
from arignote.base.files import read_text
from arignote.formats.spellings import PAIR_EXCHANGES, respell

if TYPE_CHECKING:
    from arignote.config.settings import Settings


def note(text: str) -> None:
    """Print a deprecation warning, at most once per command."""
    context = click.get_current_context(silent=True)
    said = set() if context is None else context.meta.setdefault(__name__, set())
    if text not in said:
        said.add(text)
        click.echo(f"arignote: deprecated: {text}", err=True)


def respelled(dotted: dict[str, Any]) -> dict[str, Any]:
    """Translate deprecated settings (given by dotted key), and print a warning for each change."""
    new, notes = respell(dotted)
    for line in notes:
        note(line)
    return new


def respelled_layer(layer: dict[str, Any]) -> dict[str, Any]:
    """Translate deprecated settings in a dict of sections. Other entries are left unchanged."""
    new = dict(layer)
    for section, keys in layer.items():
        if isinstance(keys, dict):
            dotted = respelled({f"{section}.{key}": value for key, value in keys.items()})
            new[section] = {key.removeprefix(f"{section}."): dotted[key] for key in dotted}
    return new


def model_defaults(model: str) -> dict[str, Any]:
    """Return a model's default settings, translating any deprecated settings or model name.

    Raises:
        UserError: there is no such model.
    """
    from arignote.config.model_source import find_model

    return respelled(find_model(respelled({"run.model": model})["run.model"]).defaults)


def without_pair(settings: Settings) -> Settings:
    """Translate the deprecated `pair` exchange after the settings from all sources are merged.

    Raises:
        UserError: the rule averages tensors, which `pair` cannot do.
    """
    from arignote.config.load import nest, resolve

    rule, exchange = str(settings.run.rule), str(settings.run.exchange)
    if exchange not in PAIR_EXCHANGES:
        return settings
    new = respelled({"run.rule": rule, "run.exchange": exchange})
    if new["run.exchange"] == exchange:
        raise UserError(
            f"the {exchange} exchange strategy swaps tensors between two workers, but {rule} needs "
            "to average them. Remove the exchange setting, or use --rule swap to swap weights."
        )
    return resolve([("", settings.model_dump()), ("", nest(new, ""))])


def read_settings(path: Path) -> dict[str, Any]:
    """Read settings from a TOML file or from a Theano-MPI session.cfg file.

    Raises:
        UserError: the file is missing, cannot be read, or has the wrong format.
    """
    from arignote.compat.theano_mpi.session_cfg import parse_session
    from arignote.config.load import parse_toml, read_file

    if path.suffix != ".cfg":
        return read_file(path)
    try:
        text = read_text(path)
    except (OSError, UnicodeDecodeError):
        return read_file(path)  # This call reports the error.
    try:
        is_toml = all(isinstance(section, dict) for section in parse_toml(text).values())
    except ValueError:
        is_toml = False
    if is_toml:
        return read_file(path)
    layer = parse_session(text, str(path))
    note(
        f"{path} uses Theano-MPI's configuration format. Use a TOML file instead, such as the "
        "config.toml that this run writes."
    )
    return layer
