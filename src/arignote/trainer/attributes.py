"""Checkpoint the state that a `Model` keeps in attributes, such as an EMA or a patience counter.

Only attributes that changed since the model was built are saved, so a large constant takes no
space, and a constant that the user edits before resuming takes effect. Nothing is stored as a
pickle.
"""

from __future__ import annotations

import copy
import enum
import io
import pickle
import random
import types
import uuid
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np
import torch
import xxhash

from arignote.base.checksums import checksum_of
from arignote.base.errors import CheckpointError
from arignote.engine.state_files import pack
from arignote.models.base import OURS, Model
from arignote.replica.base import real

_Path = tuple[Any, ...]
"""The name of an attribute, followed by the keys of an item in it."""
_DICTS = {kind.__name__: kind for kind in (dict, OrderedDict, Counter, defaultdict)}
_SEQUENCES = {kind.__name__: kind for kind in (list, tuple, set, deque)}
_CODE = (type, types.FunctionType, types.BuiltinFunctionType, types.ModuleType)
_OPAQUE = (*_CODE, io.IOBase)
_DEPTH, _MOST_OBJECTS = 4, 1000
"""The maximum nesting depth and container length when searching for stateful objects."""
_SMALL_BYTES = 100_000


class _UnsavableError(Exception):
    """Raised for a value that cannot be stored in a checkpoint. The message describes the value."""


def _accessors(value: Any) -> tuple[Callable[[], Any], Callable[[Any], object]] | None:
    """Return the functions that get and set an object's state, or None if it has none."""
    if hasattr(value, "state_dict") and hasattr(value, "load_state_dict"):
        return value.state_dict, value.load_state_dict
    if isinstance(value, torch.Generator | np.random.RandomState):
        return value.get_state, value.set_state
    if isinstance(value, random.Random):
        return value.getstate, value.setstate
    if isinstance(value, np.random.Generator):
        bits = value.bit_generator
        return lambda: bits.state, lambda state: setattr(bits, "state", state)
    return None


def _items(value: Any) -> list[tuple[Any, Any]]:
    if type(value) in _DICTS.values():
        return list(value.items())
    return list(enumerate(value)) if type(value) in _SEQUENCES.values() else []


def _is_plain_object(value: Any) -> bool:
    """Return whether `value` is a plain object with state in attributes, like `EarlyStopping`."""
    is_special = isinstance(value, (*_OPAQUE, torch.Tensor, torch.nn.Module, Mapping, enum.Enum))
    return hasattr(value, "__dict__") and not is_special and _accessors(value) is None


def _with_state(value: Any, path: _Path, seen: set[int]) -> Iterator[tuple[_Path, Any]]:
    """Yield the path and value of each nested object that must be restored in place."""
    if _accessors(value) is not None or isinstance(value, defaultdict) or _is_plain_object(value):
        yield path, value
    if id(value) not in seen and len(path) < _DEPTH:
        seen.add(id(value))
        items = _items(value) if _is_short(value) else []
        for key, item in items:
            yield from _with_state(item, (*path, key), seen)


def _is_short(value: Any) -> bool:
    return type(value) in (*_DICTS.values(), *_SEQUENCES.values()) and len(value) <= _MOST_OBJECTS


def _encode(value: Any, path: _Path, built: Mapping[_Path, Any]) -> Any:
    """Encode `value` for a checkpoint, either as a plain value or as a type tag and content.

    Args:
        built: the stateful objects that `Model.build` creates, which also exist after a restart.
    """
    kind = type(value).__name__
    if (accessors := _accessors(value)) is not None:
        if type(built.get(path)) is not type(value):
            raise _UnsavableError(f"a {kind} that was not created in build()")
        return ["state", _encode(accessors[0](), (), {})]
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biuf":
        return ["numpy", value.dtype.str, torch.from_numpy(np.array(value)), value.ndim == 0]
    if value is None or type(value) in (bool, int, float, str):
        return value
    if isinstance(value, torch.Tensor) and value.layout == torch.strided:
        return ["tensor", value.detach(), value.is_cpu]
    if _is_plain_object(value) and built.get(path) is value:
        own = {name: item for name, item in vars(value).items() if not isinstance(item, _CODE)}
        return ["object", _encode(own, (), {})]
    if type(value) not in (*_DICTS.values(), *_SEQUENCES.values()):
        raise _UnsavableError(f"a {kind}, which has no state_dict")
    if isinstance(value, defaultdict) and not isinstance(built.get(path), defaultdict):
        raise _UnsavableError("a defaultdict that was not created in build()")
    items = [[_encode(k, (), {}), _encode(v, (*path, k), built)] for k, v in _items(value)]
    return [kind, items, getattr(value, "maxlen", None)]


def _decode(saved: Any, present: Any, device: torch.device) -> Any:
    """Decode a value from `_encode`, updating the object `present` in place if possible."""
    if not isinstance(saved, list):
        return saved
    kind, content, *more = saved
    if kind == "state":
        accessors = _accessors(present)
        if accessors is None:
            raise ValueError(
                f"it was saved with a state_dict, but is now a {type(present).__name__}"
            )
        accessors[1](_decode(content, None, device))
        return present
    if kind == "object":
        vars(present).update(_decode(content, None, device))
        return present
    if kind == "numpy":
        array = more[0].numpy().astype(content)
        return array[()] if more[1] else array
    if kind == "tensor":
        return content.to("cpu" if more[0] else device, copy=True)
    before = dict(_items(present))
    keys = [_decode(key, None, device) for key, _ in content]
    values = [_decode(v, before.get(k), device) for k, (_, v) in zip(keys, content, strict=True)]
    if kind == "tuple":
        return tuple(values)
    if type(present).__name__ != kind:
        present = deque(maxlen=more[0]) if kind == "deque" else (_DICTS | _SEQUENCES)[kind]()
    present.clear()
    if kind in _DICTS:
        present.update(dict(zip(keys, values, strict=True)))
    else:
        (present.update if kind == "set" else present.extend)(values)
    return present


class _Digest(pickle.Pickler):
    """Hashes a value by pickling it, ignoring objects whose IDs are in `shared`."""

    def __init__(self, shared: set[int]) -> None:
        self.hash, self.size, self._shared = xxhash.xxh3_64(), 0, shared
        super().__init__(self)

    def write(self, data: bytes) -> None:
        self.hash.update(data)
        self.size += len(data)

    def reducer_override(self, item: Any) -> Any:
        if item is str:
            return NotImplemented
        if id(item) in self._shared:
            return str, ()
        if isinstance(item, _OPAQUE):
            return str, (getattr(item, "__qualname__", ""),)
        if type(item).__module__ == "itertools":
            # These iterators cannot be pickled, so assume that they have advanced.
            return str, (uuid.uuid4().hex,)
        if isinstance(item, torch.Tensor) and item.layout == torch.strided:
            self.size += item.nbytes
            return str, (f"{item.shape} {_checksum(item)}",)
        if (accessors := _accessors(item)) is not None:
            return str, (type(item), accessors[0]())
        return NotImplemented


def _checksum(tensor: torch.Tensor) -> object:
    if tensor.is_cpu:
        return checksum_of([tensor])
    # Compute the checksum on the GPU, so that a frozen teacher is not copied for every checkpoint.
    values = real(tensor.detach()).double()
    return torch.stack([values.sum(), values.square().sum()]).tolist()


class Attributes:
    """Saves and restores changes to a model's attributes and to its layers' float attributes.

    Args:
        optimizer: returns the optimizer, which is saved elsewhere.
    """

    def __init__(self, model: Model, device: torch.device, optimizer: Callable[[], Any]) -> None:
        self._model, self._device, self._optimizer = model, device, optimizer
        self._floats: dict[tuple[str, str], float] = {}
        self._digests, self._floats = self.digests(), self._floats_of_layers()
        self._tensors = self._own_tensors()
        self._built: dict[_Path, Any] = {}
        self._note_built()

    def _note_built(self) -> None:
        """Record the stateful objects created by `build`, which a restart will create again."""
        for name, value in self._values().items():
            self._built.update(_with_state(value, (name,), set()))

    def _own_tensors(self) -> dict[str, torch.Tensor]:
        return {name: value for name, value in self._values().items() if torch.is_tensor(value)}

    def _state_of(self, values: dict[str, Any], tensors: Mapping[str, Any]) -> dict[str, Any]:
        """Return a state dict with the encoded attribute values and how to restore each value."""
        now = self._own_tensors()
        return {
            "values": values,
            "in_place": [name for name in values if name in now and now[name] is tensors.get(name)],
            "of_class": [name for name in values if name not in vars(self._model)],
        }

    def _values(self) -> dict[str, Any]:
        """Return the model's instance attributes and class attributes, such as `seen = []`."""
        found: dict[str, Any] = {}
        for kind in reversed(type(self._model).__mro__):
            own = vars(kind).items()
            found |= {n: v for n, v in own if not (n.startswith("_") or hasattr(v, "__get__"))}
        found |= vars(self._model)
        return {name: value for name, value in found.items() if name not in OURS}

    def _layers(self) -> dict[str, torch.nn.Module]:
        """Return the layers of every `nn.Module` attribute of the model, including loss modules."""
        modules = {n: v for n, v in vars(self._model).items() if isinstance(v, torch.nn.Module)}
        return {
            f"{owner}.{name}": layer
            for owner, module in modules.items()
            for name, layer in module.named_modules()
        }

    def _floats_of_layers(self) -> dict[tuple[str, str], float]:
        """Return the float attributes of all layers, such as dropout probabilities.

        Other attributes are skipped: they often describe a cache that is gone after a restart.
        """
        return {
            (name, key): float(value) if isinstance(value, float) else value
            for name, layer in self._layers().items()
            for key, value in vars(layer).items()
            if isinstance(value, float) or (type(value) is int and (name, key) in self._floats)
        }

    def digests(self) -> dict[str, tuple[int, int]]:
        """Return a hash and a size in bytes for each attribute, to detect changes later."""
        model, module = self._model, self._model.module
        elsewhere = (model, model.settings, model.dataset, self._optimizer())
        shared = set(map(id, (*elsewhere, *module.modules(), *module.parameters())))
        shared.update(map(id, module.buffers()))
        digests = {}
        for name, value in self._values().items():
            digest = _Digest(shared)
            # If a value such as a lock cannot be pickled, hash whatever was pickled before it.
            with suppress(Exception):
                digest.dump(value)
            digests[name] = digest.hash.intdigest(), digest.size
        return digests

    def changed_since(self, digests: Mapping[str, object]) -> list[str]:
        """Return the names of the attributes whose hashes differ from the earlier `digests`."""
        return [name for name, digest in self.digests().items() if digests.get(name) != digest]

    def state_dict(self) -> tuple[dict[str, Any], list[str]]:
        """Return the changed attributes, and a warning for each change that cannot be saved."""
        values, problems = self._encoded(self.changed_since(self._digests))
        floats = self._floats_of_layers().items()
        layers = {place: value for place, value in floats if self._floats.get(place) != value}
        return {**self._state_of(values, self._tensors), "layers": layers}, problems

    def _encoded(self, names: list[str]) -> tuple[dict[str, Any], list[str]]:
        values, encoded, problems = self._values(), {}, []
        for name in names:
            try:
                saved = _encode(values[name], (name,), self._built)
                pack(saved)
                encoded[name] = saved
            except (_UnsavableError, TypeError, RecursionError) as error:
                problems.append(
                    f"{type(self._model).__name__}.{name} changes during training but cannot be "
                    f"saved because it contains {error}. Its value will be lost when the run is "
                    "resumed or restarted. Use plain values and tensors, or an object that is "
                    "created in build() and has state_dict() and load_state_dict() methods."
                )
        return encoded, problems

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the attributes saved by `state_dict`.

        Raises:
            CheckpointError: a saved value does not match the model's current attribute.
        """
        for name, saved in state["values"].items():
            present: Any = getattr(self._model, name, None)
            try:
                value = _decode(saved, present, self._device)
            except (ValueError, RuntimeError, KeyError, TypeError) as error:
                reason = " ".join(str(error).split())
                raise CheckpointError(
                    f"the checkpoint does not match {type(self._model).__name__}.{name} "
                    f"({reason}). Make sure that build() creates this attribute in the same way as "
                    "in the original run."
                ) from None
            if name in state["in_place"] and _are_alike(present, value):
                # An optimizer or a loss function may refer to this tensor.
                present.detach().copy_(value)
            else:
                owner = type(self._model) if name in state["of_class"] else self._model
                setattr(owner, name, value)
        layers = self._layers()
        for (name, key), value in state["layers"].items():
            if name in layers:
                setattr(layers[name], key, value)

    def snapshot(self) -> Callable[[], None]:
        """Return a function that restores the model's attributes to their current values."""
        digests, floats, tensors = self.digests(), self._floats_of_layers(), self._own_tensors()
        # Do not copy large values that have never changed.
        is_new = {name: digest != self._digests.get(name) for name, digest in digests.items()}
        names = [name for name, (_, size) in digests.items() if is_new[name] or size < _SMALL_BYTES]
        module = self._model.module
        elsewhere = set(map(id, (self._optimizer(), *module.modules(), *module.parameters())))
        values = self._values()
        names = [name for name in names if id(values[name]) not in elsewhere]
        kept, had = copy.deepcopy(self._encoded(names)[0]), set(vars(self._model))

        def restore() -> None:
            for name in vars(self._model).keys() - had:
                value = vars(self._model)[name]
                # Keep values that we cannot save, such as open files, to avoid creating them twice.
                with suppress(_UnsavableError, RecursionError):
                    _encode(value, (name,), {})
                    delattr(self._model, name)
            changed = {name: kept[name] for name in self.changed_since(digests) if name in kept}
            self.load_state_dict({**self._state_of(changed, tensors), "layers": floats})

        return restore

    @contextmanager
    def unchanged(self) -> Iterator[None]:
        """Restore the model's attributes when the context exits."""
        restore = self.snapshot()
        yield
        restore()


def _are_alike(present: Any, value: torch.Tensor) -> bool:
    return isinstance(present, torch.Tensor) and present.shape == value.shape
