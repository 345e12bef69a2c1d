"""What an agent says without being asked. An event gets no answer."""

from __future__ import annotations

import json
import zlib
from typing import Any, NamedTuple, get_args

from arignote.ssh.worker.reports import Command, Joining, Program, Used


class Printed(NamedTuple):
    """A worker has printed something."""

    rank: int
    descriptor: int
    text: str
    """Each character stands for one byte, as in Latin-1."""


class Logged(NamedTuple):
    """torchrun or its relay has printed something."""

    text: str


class Mark(NamedTuple):
    """A file with this name has appeared in the control folder."""

    name: str
    text: str = ""
    """The file's contents, if it is the report of a failure."""


class Saving(NamedTuple):
    """The Trainer has begun a checkpoint."""

    path: str


class Said(NamedTuple):
    """A line for the user. The launcher's own threads send this event too."""

    line: str


News = Printed | Logged | Mark | Saving | Said | Used | Command | Program | Joining
_KINDS: dict[str, type[News]] = {kind.__name__.lower(): kind for kind in get_args(News)}


def build(name: str, fields: dict[str, Any]) -> News:
    """Return the event with this name in lower case, as a worker's report has it."""
    return _KINDS[name](**fields)


def encode(news: News) -> bytes:
    """Return the frame for an event."""
    return zlib.compress(json.dumps([type(news).__name__.lower(), news._asdict()]).encode(), 1)


def decode(frame: bytes) -> News:
    """Return the event in a frame."""
    return build(*json.loads(zlib.decompress(frame)))
