"""Serialize RPC values as one line of JSON, followed by the raw data of any `bytes` values.

Nothing is unpickled. The receiver only constructs the types in its own annotations.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from enum import Enum, IntEnum
from functools import cache
from types import UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

Decoder = Callable[[Any, memoryview], Any]
"""Builds a value from its JSON form and the binary payload of its message."""
_PLAIN = (Any, None, type(None), bool, int, float, str)
_AS_JSON, _FROM_JSON = json.JSONEncoder(check_circular=False).encode, json.JSONDecoder().raw_decode


def encode(value: object) -> bytes:
    """Serialize a value as an RPC message."""
    try:
        # Fast path: most messages, such as those for barriers, are plain JSON.
        return f"{_AS_JSON(value)}\n".encode()
    except TypeError:
        return _encode_with_bytes(value)


def _encode_with_bytes(value: object) -> bytes:
    parts, size = [b"\n"], 0

    def as_json(part: Any) -> object:
        nonlocal size
        if isinstance(part, bytes):
            parts.append(part)
            size += len(part)
            return size - len(part), size
        if isinstance(part, Enum):
            # The list distinguishes an enum member from a string in the same position.
            return [part.name]
        return dict(part) if isinstance(part, Mapping) else list(part)

    line = json.dumps(value, default=as_json).encode()
    return b"".join([line, *parts])


def parse(message: bytes) -> tuple[Any, memoryview]:
    """Split an RPC message into its parsed JSON and its binary payload."""
    end = message.index(b"\n")
    return _FROM_JSON(message[:end].decode())[0], memoryview(message)[end + 1 :]


def unchanged(value: Any, _: memoryview) -> Any:
    """Return `value` as is. This is the decoder for types that JSON represents directly."""
    return value


@cache
def decoder_for(hint: Any) -> Decoder:
    """Return the decoder for a type annotation, or raise a TypeError if it is unsupported."""
    origin, arguments = get_origin(hint), get_args(hint)
    if hint in _PLAIN:
        return unchanged
    if hint is bytes:
        return lambda span, data: bytes(data[span[0] : span[1]])
    if origin in (Union, UnionType):
        return _for_union(arguments)
    if origin is tuple:
        return _for_fields(lambda *fields: fields, arguments)
    if origin is not None and issubclass(origin, Mapping) and arguments[0] is str:
        each = decoder_for(arguments[1])
        if each is unchanged:
            return unchanged
        return lambda some, data: {key: each(value, data) for key, value in some.items()}
    if origin is not None and issubclass(list, origin) and issubclass(origin, Iterable):
        each = decoder_for(arguments[0])
        return unchanged if each is unchanged else lambda some, data: [each(v, data) for v in some]
    if origin is None and isinstance(hint, type):
        if issubclass(hint, IntEnum):
            return lambda number, _: hint(number)
        if issubclass(hint, Enum):
            return lambda name, _: hint[name[0]]
        if hasattr(hint, "_fields"):
            return _for_fields(hint, get_type_hints(hint).values())
    raise TypeError(f"the type {hint} is not supported in RPC requests or responses")


def _for_union(members: tuple[Any, ...]) -> Decoder:
    built = [member for member in members if member not in _PLAIN]
    if len(built) > 1:
        raise TypeError(f"the union members {built} cannot be distinguished in an RPC message")
    if not built or (decode := decoder_for(built[0])) is unchanged:
        return unchanged
    plain = tuple(member for member in members if member in _PLAIN)
    return lambda value, data: value if isinstance(value, plain) else decode(value, data)


def _for_fields(build: Callable[..., Any], hints: Iterable[Any]) -> Decoder:
    decoders = enumerate(map(decoder_for, hints))
    needed = [(index, decode) for index, decode in decoders if decode is not unchanged]

    def decode_fields(fields: list[Any], data: memoryview) -> Any:
        for index, decode in needed:
            fields[index] = decode(fields[index], data)
        return build(*fields)

    return decode_fields
