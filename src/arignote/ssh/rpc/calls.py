"""Requests in both directions between the launcher and an agent, from any number of threads.

A request is `[number, name, arguments, keyword arguments, key]`. Its answer is `[number, result]`,
or `[number, None, error]`. The key tells the servers of one interface apart.
"""

from __future__ import annotations

import errno
import itertools
import queue
import threading
import time
import zlib
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from arignote.base.errors import UserError
from arignote.ssh.rpc.interfaces import Request, Scheduling, Server, text_of
from arignote.ssh.rpc.values import encode, parse

_ANSWER_SECONDS = 3600.0
"""Heartbeats show a lost host. This deadline is for a disk that hangs."""
_IDLE_SECONDS = 600.0
"""How long a request in turn may take while no byte moves."""
_LOOK_SECONDS = 0.1
_JSON = ord("[")
"""A message begins with this byte, and a compressed one does not."""


class RemoteError(OSError):
    """The other end has raised this error."""


class ClosedError(OSError):
    """The other end is gone."""


class StalledError(OSError):
    """The other end is alive, but has not answered in time."""


class Calls:
    """One end of a channel.

    Args:
        send: sends a frame to the other end.
        peer: the name of the other end.

    Attributes:
        servers: answer the other end's requests, by their keys.
        refusal: the error that a request gets without a server.
        turns: the requests that the main thread must run, by calling them.
        active_at: when a byte has last moved, apart from heartbeats and events.
        outage_seconds: how long the link may be away, by which the deadlines grow.
    """

    def __init__(self, send: Callable[[bytes], None], peer: str) -> None:
        self._send, self._peer = send, peer
        self.servers: dict[str, Server[Any]] = {}
        self.refusal = "the workers of this run have already exited"
        self.turns: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._numbers = itertools.count()
        self._waiting: dict[int, queue.SimpleQueue[tuple[list[Any], memoryview] | None]] = {}
        self.why_closed = ""
        self.has_deadline = True
        self.active_at = self.outage_seconds = 0.0

    def call(
        self, request: Request, arguments: tuple[Any, ...], options: dict[str, Any], key: str = ""
    ) -> Any:
        """Return the other end's result; raise one of this file's errors if there is none."""
        number = next(self._numbers)
        self._waiting[number] = queue.SimpleQueue()
        try:
            if self.why_closed:
                raise ClosedError(errno.EIO, self.why_closed)
            self._transmit([number, request.name, arguments, options, key], request.scheduling)
            answer = self._answer_to(number, request.scheduling)
        finally:
            del self._waiting[number]
        if answer is None:
            raise ClosedError(errno.EIO, self.why_closed)
        (result, *errors), data = answer
        if errors:
            raise RemoteError(errno.EIO, errors[0])
        return request.result(result, data)

    def receive(self, frame: bytes) -> None:
        """Take a frame of the other end."""
        self.active_at = time.monotonic()
        (number, *fields), data = parse(frame if frame[0] == _JSON else zlib.decompress(frame))
        if len(fields) < 3:
            if (answers := self._waiting.get(number)) is not None:
                answers.put((fields, data))
            return
        server = self.servers.get(fields[3])
        request = server.requests.get(fields[0]) if server else None
        scheduling = request.scheduling if request else Scheduling.QUICK
        serve = partial(self._serve, server, number, fields, data, scheduling)
        if scheduling is Scheduling.QUICK:
            serve()
        elif scheduling is Scheduling.IN_TURN:
            self.turns.put(serve)
        else:
            threading.Thread(target=serve, daemon=True).start()

    def close(self, why: str) -> None:
        """End all waits with this error, since the other end is gone."""
        self.why_closed = why
        for answers in list(self._waiting.values()):
            answers.put(None)

    def _transmit(self, message: list[Any], scheduling: Scheduling) -> None:
        frame = encode(message)
        # Requests in turn carry the listings of whole folders, and the others the files' contents.
        self._send(zlib.compress(frame, 1) if scheduling is Scheduling.IN_TURN else frame)

    def _answer_to(self, number: int, scheduling: Scheduling) -> tuple[Any, memoryview] | None:
        answers, seconds = self._waiting[number], _ANSWER_SECONDS + self.outage_seconds
        if scheduling is Scheduling.IN_TURN:
            self.active_at, seconds = time.monotonic(), _IDLE_SECONDS + self.outage_seconds
            while time.monotonic() - self.active_at <= seconds:
                with suppress(queue.Empty):
                    return answers.get(timeout=_LOOK_SECONDS)
        else:
            with suppress(queue.Empty):
                return answers.get(timeout=seconds if self.has_deadline else None)
        problem = (
            f"{self._peer} has not answered a request for {seconds:g} s. Check whether its disks "
            "are responding."
        )
        raise StalledError(errno.EIO, problem)

    def _serve(
        self,
        server: Server[Any] | None,
        number: int,
        fields: list[Any],
        data: memoryview,
        scheduling: Scheduling,
    ) -> None:
        name, arguments, options, _ = fields
        is_in_turn = scheduling is Scheduling.IN_TURN
        try:
            if server is None:
                raise OSError(errno.EINVAL, self.refusal)
            answer = [number, server.run(name, arguments, options, data)]
        except OSError as error:
            answer = [number, None, str(error) if is_in_turn else text_of(error)]
        except UserError as error:
            answer = [number, None, str(error)]
        except Exception:
            # A crash of its main thread ends an agent, whose traceback the launcher then shows.
            if not is_in_turn:
                problem = f"Arignote crashed while handling the request {name}"
                self._transmit([number, None, problem], scheduling)
            raise
        self._transmit(answer, scheduling)
