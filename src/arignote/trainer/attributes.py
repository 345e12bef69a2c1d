"""The state that a `Model` keeps in its own attributes, such as an EMA or a patience counter.

Only what has changed since the model was built is saved. So a large constant costs no space, and
a value that the user edits in the file before a resume takes effect. Nothing is stored as a pickle.
"""

from __future__ import annotations

import copy
import io
import pickle
import random
import types
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np
import torch
import xxhash

from arignote.base.errors import CheckpointError
from arignote.engine.checkpoints import pack
from arignote.models.base import OURS, Model
from arignote.replica.base import checksum_of

_Path = tuple[Any, ...]
"""The name of an attribute, followed by the keys of an item in it."""
_DICTS = {kind.__name__: kind for kind in (dict, OrderedDict, Counter, defaultdict)}
_SEQUENCES = {kind.__name__: kind for kind in (list, tuple, set, deque)}
_OPAQUE = (type, types.FunctionType, types.ModuleType, io.IOBase)


class _UnsavableError(Exception):
    """Its text says what the value is."""


def _accessors(value: Any) -> tuple[Callable[[], Any], Callable[[Any], object]] | None:
    """Return how the state of an object is read and written, if it has one."""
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


def _with_state(value: Any, path: _Path) -> Iterator[tuple[_Path, type]]:
    """Yield the path and the class of each object in `value` that has a state."""
    if _accessors(value) is not None:
        yield path, type(value)
    for key, item in _items(value):
        yield from _with_state(item, (*path, key))


def _encode(value: Any, path: _Path, built: Mapping[_Path, type]) -> Any:
    """Return `value` as a checkpoint holds it: a plain value, or its kind and its content.

    Args:
        built: the objects with a state that a restarted model has too.
    """
    kind = type(value).__name__
    if (accessors := _accessors(value)) is not None:
        if built.get(path) is not type(value):
            raise _UnsavableError(f"a {kind} that build() has not created")
        return ["state", _encode(accessors[0](), (), {})]
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biuf":
        return ["numpy", value.dtype.str, torch.from_numpy(np.array(value)), value.ndim == 0]
    if value is None or type(value) in (bool, int, float, str):
        return value
    if isinstance(value, torch.Tensor) and value.layout == torch.strided:
        return ["tensor", value.detach(), value.is_cpu]
    if type(value) not in (*_DICTS.values(), *_SEQUENCES.values()):
        raise _UnsavableError(f"a {kind}, which has no state_dict")
    if isinstance(value, defaultdict) and built.get(path) is not defaultdict:
        raise _UnsavableError("a defaultdict that build() has not created")
    items = [[_encode(k, (), {}), _encode(v, (*path, k), built)] for k, v in _items(value)]
    return [kind, items, getattr(value, "maxlen", None)]


def _decode(saved: Any, present: Any, device: torch.device) -> Any:
    """Invert `_encode`. Where it can, it changes `present`, to which others may refer."""
    if not isinstance(saved, list):
        return saved
    kind, content, *more = saved
    if kind == "state":
        accessors = _accessors(present)
        if accessors is None:
            raise ValueError(f"it had a state, and is a {type(present).__name__} now")
        accessors[1](_decode(content, None, device))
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
    """Hashes a value by pickling it; objects whose ids are in `shared` count as unchanged."""

    def __init__(self, shared: set[int]) -> None:
        self.hash, self._shared = xxhash.xxh3_64(), shared
        super().__init__(types.SimpleNamespace(write=self.hash.update))

    def persistent_id(self, item: Any) -> object:
        if id(item) in self._shared or isinstance(item, _OPAQUE):
            return "the same"
        if isinstance(item, torch.Tensor) and item.layout == torch.strided:
            return tuple(item.shape), checksum_of([item])
        return None


class Attributes:
    """The attributes of a model that has just been built, and the floats in those of its layers.

    Args:
        optimizer: returns the optimizer, which is saved elsewhere.
    """

    def __init__(self, model: Model, device: torch.device, optimizer: Callable[[], Any]) -> None:
        self._model, self._device, self._optimizer = model, device, optimizer
        self._digests, self._floats = self.digests(), self._floats_of_layers()
        self._built: dict[_Path, type] = {}
        self._tensors = self._own_tensors()
        for name, value in self._values().items():
            self._built.update(_with_state(value, (name,)))
            if isinstance(value, defaultdict):
                self._built[(name,)] = defaultdict

    def _own_tensors(self) -> dict[str, torch.Tensor]:
        return {name: value for name, value in self._values().items() if torch.is_tensor(value)}

    def _state_of(self, values: dict[str, Any], tensors: Mapping[str, Any]) -> dict[str, Any]:
        """Add to encoded `values` where they belong, given the `tensors` that were there before."""
        now = self._own_tensors()
        return {
            "values": values,
            "in_place": [name for name in values if name in now and now[name] is tensors.get(name)],
            "of_class": [name for name in values if name not in vars(self._model)],
        }

    def _values(self) -> dict[str, Any]:
        """Return the attributes of the instance, and those of its class, such as `seen = []`."""
        found: dict[str, Any] = {}
        for kind in reversed(type(self._model).__mro__):
            own = vars(kind).items()
            found |= {n: v for n, v in own if not (n.startswith("_") or hasattr(v, "__get__"))}
        found |= vars(self._model)
        return {name: value for name, value in found.items() if name not in OURS}

    def _floats_of_layers(self) -> dict[tuple[str, str], float]:
        """Other attributes of layers often describe a cache, which a restarted layer lacks."""
        return {
            (name, key): float(value)
            for name, layer in self._model.module.named_modules()
            for key, value in vars(layer).items()
            if isinstance(value, float)
        }

    def digests(self) -> dict[str, int]:
        """Return a number for each attribute, which changes if the attribute does."""
        model, module = self._model, self._model.module
        elsewhere = (model, model.settings, model.dataset, self._optimizer())
        shared = set(map(id, (*elsewhere, *module.modules(), *module.parameters())))
        shared.update(map(id, module.buffers()))
        digests = {}
        for name, value in self._values().items():
            digest, accessors = _Digest(shared), _accessors(value)
            has_own_state = accessors is not None and id(value) not in shared
            # A value that cannot be pickled, such as a lock, counts up to that point.
            with suppress(Exception):
                digest.dump(accessors[0]() if accessors and has_own_state else value)
            digests[name] = digest.hash.intdigest()
        return digests

    def changed_since(self, digests: Mapping[str, int]) -> list[str]:
        """Return the names of the attributes that have changed since `digests`."""
        return [name for name, digest in self.digests().items() if digests.get(name) != digest]

    def state_dict(self) -> tuple[dict[str, Any], list[str]]:
        """Return what has changed, and a warning for each change that cannot be saved."""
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
                    f"{type(self._model).__name__}.{name} changes during the training, but cannot "
                    f"be saved, so a resumed or restarted run loses it: it holds {error}; use "
                    "plain values and tensors, or create an object with state_dict and "
                    "load_state_dict in build()"
                )
        return encoded, problems

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore what `state_dict` has returned.

        Raises:
            CheckpointError: an object does not take its state.
        """
        for name, saved in state["values"].items():
            present: Any = getattr(self._model, name, None)
            try:
                value = _decode(saved, present, self._device)
            except (ValueError, RuntimeError, KeyError, TypeError) as error:
                reason = " ".join(str(error).split())
                raise CheckpointError(
                    f"the checkpoint does not fit {type(self._model).__name__}.{name} ({reason}): "
                    "let build() create it as in the run that was saved"
                ) from None
            if name in state["in_place"] and _are_alike(present, value):
                # An optimizer or a loss function may refer to this tensor.
                present.detach().copy_(value)
            else:
                owner = type(self._model) if name in state["of_class"] else self._model
                setattr(owner, name, value)
        layers = dict(self._model.module.named_modules())
        for (name, key), value in state["layers"].items():
            if name in layers:
                setattr(layers[name], key, value)

    def snapshot(self) -> Callable[[], None]:
        """Return a function that gives the attributes their present values back."""
        module = self._model.module
        elsewhere = set(map(id, (self._optimizer(), *module.modules(), *module.parameters())))
        names = [name for name, value in self._values().items() if id(value) not in elsewhere]
        digests, floats, tensors = self.digests(), self._floats_of_layers(), self._own_tensors()
        kept, had = copy.deepcopy(self._encoded(names)[0]), set(vars(self._model))

        def restore() -> None:
            for name in vars(self._model).keys() - had:
                value = vars(self._model)[name]
                # What we cannot save, such as an open file, is better not created twice.
                with suppress(_UnsavableError):
                    _encode(value, (name,), {})
                    delattr(self._model, name)
            changed = {name: kept[name] for name in self.changed_since(digests) if name in kept}
            self.load_state_dict({**self._state_of(changed, tensors), "layers": floats})

        return restore

    @contextmanager
    def unchanged(self) -> Iterator[None]:
        """Undo what the block does to the attributes."""
        restore = self.snapshot()
        yield
        restore()


def _are_alike(present: Any, value: torch.Tensor) -> bool:
    return isinstance(present, torch.Tensor) and present.shape == value.shape
