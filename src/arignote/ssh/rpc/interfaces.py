"""Stubs and servers. An interface's methods are requests, and its properties are its parts."""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator
from enum import Enum, auto
from functools import cache, partial
from operator import attrgetter
from types import FunctionType, SimpleNamespace
from typing import Any, Generic, NamedTuple, TypeVar, cast, get_type_hints

from arignote.ssh.rpc.values import Decoder, decoder_for, unchanged

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., object])


class Scheduling(Enum):
    """Where the receiver runs a request."""

    THREAD = auto()
    """In a thread of its own. This is the default."""
    QUICK = auto()
    """In the thread that reads the channel, so the request must never wait."""
    IN_TURN = auto()
    """In the agent's main thread, after the earlier ones. Its errors are for the user."""


def quick(method: F) -> F:
    """Mark a request as `Scheduling.QUICK`."""
    vars(method)["scheduling"] = Scheduling.QUICK
    return method


def in_turn(method: F) -> F:
    """Mark a request as `Scheduling.IN_TURN`."""
    vars(method)["scheduling"] = Scheduling.IN_TURN
    return method


class Request(NamedTuple):
    """A method of an interface."""

    name: str
    """Its path from the interface's name, as in `Agent.torchrun.start`."""
    scheduling: Scheduling
    parameters: dict[str, Decoder]
    result: Decoder
    method: Callable[[Any], Any]
    """Finds it in an object with the interface."""
    is_plain: bool
    """Whether JSON keeps all its arguments as they are."""


Send = Callable[[Request, tuple[Any, ...], dict[str, Any]], Any]
"""Makes a request with these arguments, and returns its decoded result."""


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
    """Return all requests of an interface and of its parts, by their names."""
    return {request.name: request for request in _requests(interface, interface.__name__)}


def stub(interface: Callable[..., T], send: Send) -> T:
    """Return an object with this interface, whose methods call `send`."""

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


class Server(Generic[T]):
    """Lets the other end call those methods of `target` that the interface has, and no others."""

    def __init__(self, interface: Callable[..., T], target: T) -> None:
        self.requests, self._target = requests_of(interface), target

    def run(
        self, name: str, arguments: list[Any], options: dict[str, Any], data: memoryview
    ) -> object:
        """Return the result of a request as `values.parse` has read it."""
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
    """Return an error's text for another process, which will add its own number."""
    return error.strerror if error.strerror and error.filename is None else str(error)
