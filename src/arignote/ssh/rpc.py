"""Requests in both directions between the launcher and an agent, from any number of threads."""

from __future__ import annotations

import errno
import itertools
import json
import queue
import threading
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

_ANSWER_SECONDS = 3600.0
"""Heartbeats show a lost host. This deadline is for a disk that hangs."""


class Answer(NamedTuple):
    """What a handler returns if it has bytes besides its JSON."""

    value: Any
    data: bytes = b""


class Calls:
    """One end. A frame is a line of JSON, and then any bytes.

    Args:
        send: sends a frame to the other end.
        peer: the name of the other end.
        quick: the handlers that never wait, and so need no thread of their own.
    """

    def __init__(
        self,
        send: Callable[[bytes], None],
        peer: str,
        handlers: Mapping[str, Callable[..., Any]],
        quick: Collection[str] = (),
    ) -> None:
        self._send, self._peer, self.handlers, self._quick = send, peer, handlers, quick
        self._numbers = itertools.count()
        self._waiting: dict[int, queue.SimpleQueue[tuple[dict[str, Any], bytes]]] = {}
        self.why_closed = ""
        self.deadline_seconds: float | None = _ANSWER_SECONDS

    def call(self, request: str, /, data: bytes = b"", **fields: Any) -> Answer:
        """Return the other end's answer; raise an OSError if it fails or is lost."""
        number = next(self._numbers)
        answers = self._waiting[number] = queue.SimpleQueue()
        try:
            if self.why_closed:
                raise OSError(errno.EIO, self.why_closed)
            self._send(_frame({"number": number, "request": request, "fields": fields}) + data)
            head, data = answers.get(timeout=self.deadline_seconds)
        except queue.Empty:
            problem = f"{self._peer} has not answered for {_ANSWER_SECONDS:g} s: check its disks"
            raise OSError(errno.EIO, problem) from None
        finally:
            del self._waiting[number]
        if "error" in head:
            raise OSError(errno.EIO, head["error"])
        return Answer(head["value"], data)

    def receive(self, frame: bytes) -> None:
        """Take a frame of the other end."""
        line, _, data = frame.partition(b"\n")
        head = json.loads(line)
        if "request" not in head:
            if (answers := self._waiting.get(head["number"])) is not None:
                answers.put((head, data))
            return
        if data:
            head["fields"]["data"] = data
        if head["request"] in self._quick:
            self._answer(**head)
        else:
            threading.Thread(target=self._answer, kwargs=head, daemon=True).start()

    def close(self, why: str) -> None:
        """End all waits with this error, since the other end is gone."""
        self.why_closed = why
        for answers in list(self._waiting.values()):
            answers.put(({"error": why}, b""))

    def _answer(self, number: int, request: str, fields: dict[str, Any]) -> None:
        head = {"number": number, "error": f"our code has crashed in the request {request!r}"}
        data = b""
        try:
            found = self.handlers[request](**fields)
            value, data = found if isinstance(found, Answer) else (found, b"")
            head = {"number": number, "value": value}
        except OSError as error:
            head["error"] = text_of(error)
        finally:
            self._send(_frame(head) + data)


class LocalCalls(Calls):
    """The same interface for handlers in this process."""

    def __init__(self, handlers: Mapping[str, Callable[..., Any]]) -> None:
        super().__init__(lambda _: None, "this host", handlers)

    def call(self, request: str, /, data: bytes = b"", **fields: Any) -> Answer:
        """Return the handler's answer."""
        found = self.handlers[request](**fields, **({"data": data} if data else {}))
        return found if isinstance(found, Answer) else Answer(found)


def text_of(error: OSError) -> str:
    """Return an error's text for another process, which will add its own number."""
    return error.strerror if error.strerror and error.filename is None else str(error)


def _frame(head: dict[str, Any]) -> bytes:
    return json.dumps(head).encode() + b"\n"
