"""One-way events that each host's agent (helper process) sends to the launcher."""

from __future__ import annotations

import json
import zlib
from typing import Any, NamedTuple, get_args

from arignote.ssh.worker.reports import Command, Joining, Program, SearchPath, Stepping, Used


class Printed(NamedTuple):
    """An event that carries a worker's stdout or stderr output."""

    rank: int
    descriptor: int
    text: str
    """Each character stands for one byte, as in Latin-1."""


class Logged(NamedTuple):
    """An event that carries output from torchrun or Arignote's relay process."""

    text: str


class Mark(NamedTuple):
    """An event reporting that a marker file was created in the run's control directory."""

    name: str
    text: str = ""
    """The file's contents, if it is a failure report."""


class Saving(NamedTuple):
    """An event reporting that the Hugging Face Trainer has started to save a checkpoint."""

    path: str


class Said(NamedTuple):
    """An event with a message for the user. The launcher's own threads also send it."""

    line: str


News = (
    Printed
    | Logged
    | Mark
    | Saving
    | Said
    | Used
    | Stepping
    | Command
    | Program
    | SearchPath
    | Joining
)
_KINDS: dict[str, type[News]] = {kind.__name__.lower(): kind for kind in get_args(News)}


def build(name: str, fields: dict[str, Any]) -> News:
    """Construct an event from its lowercase class name and its fields."""
    return _KINDS[name](**fields)


def encode(news: News) -> bytes:
    """Serialize an event as compressed JSON."""
    return zlib.compress(json.dumps([type(news).__name__.lower(), news._asdict()]).encode(), 1)


def decode(frame: bytes) -> News:
    """Deserialize an event that was serialized by `encode`."""
    return build(*json.loads(zlib.decompress(frame)))
