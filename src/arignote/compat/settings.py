"""Old spellings of settings, wherever a command takes them: options, files, a model's defaults."""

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
    """Print one line that names a new spelling, once in a command."""
    context = click.get_current_context(silent=True)
    said = set() if context is None else context.meta.setdefault(__name__, set())
    if text not in said:
        said.add(text)
        click.echo(f"arignote: deprecated: {text}", err=True)


def respelled(dotted: dict[str, Any]) -> dict[str, Any]:
    """Settings with dotted keys in today's spelling; prints a line for each change."""
    new, notes = respell(dotted)
    for line in notes:
        note(line)
    return new


def respelled_layer(layer: dict[str, Any]) -> dict[str, Any]:
    """Like `respelled`, for settings by section. What is not a section is left to `resolve`."""
    new = dict(layer)
    for section, keys in layer.items():
        if isinstance(keys, dict):
            dotted = respelled({f"{section}.{key}": value for key, value in keys.items()})
            new[section] = {key.removeprefix(f"{section}."): dotted[key] for key in dotted}
    return new


def model_defaults(model: str) -> dict[str, Any]:
    """The `defaults` of a model in today's spelling; its name may be an old one too.

    Raises:
        UserError: there is no such model.
    """
    from arignote.config.model_source import find_model

    return respelled(find_model(respelled({"run.model": model})["run.model"]).defaults)


def without_pair(settings: Settings) -> Settings:
    """Translate the exchange `pair` if the rule came from another layer of the settings.

    Raises:
        UserError: the rule needs a mean.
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
    """The settings in a TOML file, or in Theano-MPI's session.cfg.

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
        return read_file(path)  # which says what is wrong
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
