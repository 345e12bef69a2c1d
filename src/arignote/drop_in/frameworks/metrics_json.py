"""Convert Ultralytics' metrics objects to JSON and back, so that they are sent without pickle.

Each value becomes a pair of its kind and its contents. The sender never chooses a class: an object
is rebuilt from a copy of the receiver's own object at the same place.
"""

from __future__ import annotations

import base64
import copy
from contextlib import suppress
from enum import Enum
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import torch

_SEQUENCES = {"list": list, "tuple": tuple, "set": set}


class _UnsupportedError(Exception):
    """A value could not be sent, or the receiver has no object to rebuild it from."""


def encode(value: Any, above: tuple[int, ...] = ()) -> list[Any]:
    """Return `value` in a JSON-serializable form. `above` has the ids of its containers."""
    if id(value) in above:
        return ["unsupported", None]
    above += (id(value),)
    if isinstance(value, torch.Tensor):
        with suppress(TypeError):  # NumPy does not have all of torch's dtypes.
            return ["tensor", encode(value.numpy(force=True))]
    elif isinstance(value, np.ndarray | np.generic):
        if value.dtype.kind in "biufcSU":
            data = base64.b64encode(value.tobytes()).decode()
            kind = "array" if isinstance(value, np.ndarray) else "scalar"
            return [kind, [value.dtype.str, list(value.shape), data]]
    elif value is None or type(value) in (bool, int, float, str):
        return ["plain", value]
    elif isinstance(value, Path):
        return ["path", str(value)]
    elif type(value) in _SEQUENCES.values():
        return [type(value).__name__, [encode(item, above) for item in value]]
    elif isinstance(value, dict):
        return ["dict", [[encode(k, above), encode(v, above)] for k, v in value.items()]]
    elif _is_record(value):
        return ["object", {name: encode(item, above) for name, item in vars(value).items()}]
    return ["unsupported", None]


def decode(encoded: list[Any], own: Any, skipped: list[str], name: str = "metrics") -> Any:
    """Rebuild a value from the result of `encode`.

    Args:
        own: this worker's version of the value. It is returned if the value cannot be rebuilt.
        skipped: a list to which we append the name of each value or attribute that is not rebuilt.
    """
    try:
        return _rebuild(encoded, own, skipped, name)
    except _UnsupportedError:
        skipped.append(name)
        return own


def _rebuild(encoded: list[Any], own: Any, skipped: list[str], name: str) -> Any:
    def part(item: list[Any], own: Any = None) -> Any:
        return _rebuild(item, own, skipped, name)

    kind, contents = encoded
    match kind:
        case "plain":
            return contents
        case "path":
            return Path(contents)
        case "tensor":
            return torch.from_numpy(part(contents))
        case "array" | "scalar":
            dtype, shape, data = contents
            array = np.frombuffer(base64.b64decode(data), dtype).reshape(shape).copy()
            return array if kind == "array" else array[()]
        case "list" | "tuple" | "set":
            known = dict(enumerate(own)) if isinstance(own, list | tuple) else {}
            return _SEQUENCES[kind](part(item, known.get(i)) for i, item in enumerate(contents))
        case "dict":
            known = own if isinstance(own, dict) else {}
            return {part(key): part(item, known.get(part(key))) for key, item in contents}
        case "object" if _is_record(own):
            found = copy.copy(own)
            for key, item in contents.items():
                vars(found)[key] = decode(item, vars(own).get(key), skipped, f"{name}.{key}")
            return found
    raise _UnsupportedError


def _is_record(value: Any) -> bool:
    """Return whether `value` is an ordinary object whose state is in its attributes."""
    is_special = callable(value) or isinstance(value, Enum | ModuleType | tuple | list)
    return hasattr(value, "__dict__") and not is_special
