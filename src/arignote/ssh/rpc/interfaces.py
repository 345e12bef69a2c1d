"""Build RPC client stubs and servers from `Protocol` classes.

The methods of such an interface are requests, and its properties are nested interfaces.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from enum import Enum, auto
from functools import cache, partial
from operator import attrgetter
from types import FunctionType, SimpleNamespace
from typing import Any, NamedTuple, cast, get_type_hints

from arignote.ssh.rpc.values import Decoder, decoder_for, unchanged


class Scheduling(Enum):
    """The thread in which the receiver runs an RPC request."""

    THREAD = auto()
    """In a new thread. This is the default."""
    QUICK = auto()
    """In the thread that reads the channel, so the request must never block."""
    IN_TURN = auto()
    """In the agent's main thread, in order of arrival. Errors are shown to the user."""


def quick[F: Callable[..., object]](method: F) -> F:
    """Mark an RPC method as non-blocking, so that it runs in the connection's reader thread."""
    vars(method)["scheduling"] = Scheduling.QUICK
    return method


def in_turn[F: Callable[..., object]](method: F) -> F:
    """Mark an RPC method to run in the receiver's main thread, in order of arrival."""
    vars(method)["scheduling"] = Scheduling.IN_TURN
    return method


class Request(NamedTuple):
    """The description of one RPC method: its name, its scheduling and its decoders."""

    name: str
    """The dotted name, starting with the interface, such as `Agent.torchrun.start`."""
    scheduling: Scheduling
    parameters: dict[str, Decoder]
    result: Decoder
    method: Callable[[Any], Any]
    """Looks up the method on an object that implements the interface."""
    is_plain: bool
    """Whether all arguments survive JSON unchanged, and so need no decoding."""


Send = Callable[[Request, tuple[Any, ...], dict[str, Any]], Any]
"""Sends a request with these arguments, and returns its decoded result."""


def _requests(interface: Any, prefix: str) -> Iterator[Request]:
    members = {
        name: one for base in reversed(interface.__mro__) for name, one in vars(base).items()
    }
    for name, member in members.items():
        if isinstance(member, property):
            yield from _requests(get_type_hints(member.fget)["return"], f"{prefix}.{name}")
        elif isinstance(member, FunctionType) and not name.startswith("_"):
            decoders = {key: decoder_for(hint) for key, hint in get_type_hints(member).items()}
            result = decoders.pop("return")
            scheduling = vars(member).get("scheduling", Scheduling.THREAD)
            path = f"{prefix}.{name}"
            is_plain = all(decode is unchanged for decode in decoders.values())
            method = attrgetter(path.partition(".")[2])
            yield Request(path, scheduling, decoders, result, method, is_plain)


@cache
def requests_of(interface: Any) -> dict[str, Request]:
    """Return the RPC methods of an interface, including nested interfaces, by dotted name."""
    return {request.name: request for request in _requests(interface, interface.__name__)}


def stub[T](interface: Callable[..., T], send: Send) -> T:
    """Return a client proxy for `interface` whose methods forward their calls to `send`."""

    def method(request: Request, /, *arguments: Any, **options: Any) -> Any:
        return send(request, arguments, options)

    top = SimpleNamespace()
    for request in requests_of(interface).values():
        _, *parts, name = request.name.split(".")
        owner = top
        for part in parts:
            owner = vars(owner).setdefault(part, SimpleNamespace())
        setattr(owner, name, partial(method, request))
    return cast("T", top)


class Server[T]:
    """Dispatches RPC requests to `target`, exposing only the methods declared in `interface`."""

    def __init__(self, interface: Callable[..., T], target: T) -> None:
        self.requests, self._target = requests_of(interface), target

    def run(
        self, name: str, arguments: list[Any], options: dict[str, Any], data: memoryview
    ) -> object:
        """Decode a request's arguments, call the target's method, and return its result."""
        if (request := self.requests.get(name)) is None:
            raise OSError(errno.EINVAL, f"this process does not support the request {name}")
        if request.is_plain:
            return request.method(self._target)(*arguments, **options)
        decoders = request.parameters
        given = zip(decoders.values(), arguments, strict=False)
        return request.method(self._target)(
            *(decode(value, data) for decode, value in given),
            **{key: decoders[key](value, data) for key, value in options.items()},
        )


def text_of(error: OSError) -> str:
    """Return an OSError's message for an RPC response.

    The errno prefix is omitted where possible, because the receiving process adds it again.
    """
    return error.strerror if error.strerror and error.filename is None else str(error)
