"""Thread-safe, bidirectional RPC between the launcher and a host's agent (helper process).

A request is `[number, name, arguments, keyword arguments, key]`. Its response is `[number, result]`
or `[number, None, error]`. The key selects one of several servers with the same interface.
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
"""Heartbeats detect a lost host, so this timeout only has to catch a hung disk."""
_IDLE_SECONDS = 600.0
"""How long an `in_turn` request may take while no data is transferred."""
_LOOK_SECONDS = 0.1
_JSON = ord("[")
"""The first byte of an uncompressed message. A compressed message never starts with it."""


class RemoteError(OSError):
    """Raised when a request fails in the remote process."""


class ClosedError(OSError):
    """Raised when the connection to the remote process is closed."""


class StalledError(OSError):
    """Raised when the remote process is still connected but does not respond in time."""


class Calls:
    """One endpoint of an RPC connection, which both sends requests and handles incoming ones.

    Args:
        send: a function that sends a frame to the other end.
        peer: the name of the other end.

    Attributes:
        servers: the servers that handle incoming requests, by key.
        refusal: the error message for a request that has no server.
        turns: the queued requests, as callables that the main thread must run.
        active_at: when data was last transferred, not counting heartbeats and events.
        outage_seconds: the longest tolerated network outage, which is added to the timeouts.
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
        """Send a request and return its result, or raise an OSError subclass if it fails."""
        number = next(self._numbers)
        # Register before checking `why_closed`, so that a concurrent `close` wakes this call.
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
        """Handle an incoming frame, which is either a response or a new request."""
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
        """Make all pending and future calls raise a ClosedError with the message `why`."""
        self.why_closed = why
        for answers in list(self._waiting.values()):
            answers.put(None)

    def _transmit(self, message: list[Any], scheduling: Scheduling) -> None:
        frame = encode(message)
        # Compress `in_turn` requests, which carry directory listings. The others carry file data.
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
            # A crash in the main thread ends the agent, and the launcher then shows the traceback.
            if not is_in_turn:
                problem = f"Arignote crashed while handling the request {name}"
                self._transmit([number, None, problem], scheduling)
            raise
        self._transmit(answer, scheduling)
