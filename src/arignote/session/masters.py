"""Find an optimizer's master weights and keep them in sync when a rule changes the model weights.

A master is a floating-point tensor, or a slice of a flat tensor, that overwrites a parameter in
each step. Unless it is updated too, it undoes every exchange. There are two kinds:

- A *kept* master is stored in the optimizer's state. It equals the parameter after the update.
- A *stepped* master is optimized in place of the parameter, and the script copies it to the model
  afterward. It equals the parameter before the update.

"Equal" means bitwise equal after casting the master to the parameter's dtype. Equality alone proves
nothing: zero momentum equals a zero bias, and a copy of the module starts with the same values. A
pair is *proven* once the weights have moved from nonzero values and the tensor still equals them.
Other equal tensors at the same *place* (an access path such as `state[...]['master']`) are accepted
*on trial*: their weights may not move for a long time, but must still receive the other workers'
updates.

Each step verifies a few elements of every proven pair, and all elements of every pair on trial. The
search for masters runs at the steps in `schedule.py`, when the optimizer's state grows or is
replaced, and when a verification fails. Between searches, an optimizer without masters incurs no
tensor operations.
"""

from __future__ import annotations

from bisect import bisect
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import torch
from torch import Tensor, nn
from torch.optim import ASGD, SGD, Adam, AdamW, Optimizer

from arignote.replica.probe import sample
from arignote.replica.views import local, optimized
from arignote.session import schedule
from arignote.session.optimizer_steps import parameters_of

# These thresholds are heuristics. `test_masters.py` has the warmups that they must outlast.
_PATIENT_STEPS = 64
"""Up to this step, we search in every step while a copy equals weights that have not moved."""
_VERIFIED_ELEMENTS = 32
_PIECE_ELEMENTS = 1 << 20
"""The maximum number of elements in a temporary tensor."""
_TRIES = 8
"""A tensor is compared with at most this many parameters that begin with the same value."""
_DEPTH = 6
"""The maximum nesting depth of the containers that are searched."""
_STEPPED = "param_groups[...]['params']"
_OF_TORCH = {
    f"optimizer.state[...][{key!r}]"
    for key in ("step", "exp_avg", "exp_avg_sq", "max_exp_avg_sq", "momentum_buffer")
}
"""State entries in which PyTorch's SGD, Adam and AdamW never store master weights."""
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class OptimizerTensor(NamedTuple):
    """A tensor stored by an optimizer, which may turn out to be a master copy of the weights."""

    place: str
    """The tensor's access path without indices, shared by the same state of other parameters."""
    tensor: Tensor
    owner: Tensor | None
    """The parameter under which it is stored, if any."""


class _Pair(NamedTuple):
    place: str
    parameter: Tensor
    source: Tensor
    """The master, or the flat vector that contains it."""
    offset: int = 0

    @property
    def key(self) -> tuple[str, int]:
        """An identifier that stays the same when `load_state_dict` replaces the master tensor."""
        return self.place, id(self.parameter)

    @property
    def master(self) -> Tensor:
        source = self.source.data
        if source.shape == self.parameter.shape:
            return source
        stop = self.offset + self.parameter.numel()
        return source.view(-1)[self.offset : stop].view(self.parameter.shape)


@dataclass
class _Record:
    """The state of the search for master weights in one optimizer."""

    steps: int = 0
    is_scheduled: bool = False
    """Whether `schedule.py` selects this step for a search."""
    search_until: int = schedule.FIRST_STEPS
    layout: tuple[int, ...] = ()
    kept: list[_Pair] = field(default_factory=list)
    stepped: list[_Pair] = field(default_factory=list)
    proven: set[tuple[str, int]] = field(default_factory=set)
    before_update: dict[int, Tensor] = field(default_factory=dict)
    """The checksums of the weights before this update, if a search is to follow it."""
    at_last_search: dict[int, Tensor] = field(default_factory=dict)
    """The checksums of the weights at the last search for stepped masters."""
    rivals: WeakSet[Optimizer] = field(default_factory=WeakSet)
    """The optimizers that have stepped since the last search for stepped masters."""

    @property
    def is_due(self) -> bool:
        return self.steps <= self.search_until or self.is_scheduled

    def search_again(self) -> None:
        self.search_until = self.steps + schedule.FIRST_STEPS - 1

    def accept(self, pairs: Sequence[_Pair], earlier: Mapping[int, Tensor]) -> list[_Pair]:
        """Return the candidate `pairs` that come from optimizer state known to hold master weights.

        A state entry is known to hold masters once one of its pairs is proven: the weights have
        changed since the `earlier` checksums, and the candidate still equals them.
        """
        for pair in pairs:
            old = earlier.get(id(pair.parameter))
            if old is None or pair.key in self.proven:
                continue
            # Weights that were zero now equal their last step, which an optimizer may store.
            if old.item() not in (0, _checksum(pair.parameter).item()):
                self.proven.add(pair.key)
        places = {place for place, _ in self.proven}
        waiting = (pair for pair in pairs if pair.place not in places)
        if self.steps < _PATIENT_STEPS and any(pair.parameter.any() for pair in waiting):
            self.search_until = max(self.search_until, self.steps + 1)
        return [pair for pair in pairs if pair.place in places]

    def verified(self, pairs: Sequence[_Pair]) -> list[_Pair]:
        """Return the pairs whose master equals the parameter. A mismatch triggers a new search."""
        flags = [_differs(pair, is_sampled=pair.key in self.proven) for pair in pairs]
        equal = [pair for pair, differs in zip(pairs, _read(flags), strict=True) if not differs]
        if len(equal) < len(pairs):
            self.search_again()
        return equal


class MasterWeights:
    """Finds and updates the master copies that optimizers keep of a module's trained parameters."""

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        self._parameters = [p for p in parameters if p.is_floating_point() and p.numel()]
        self._records: WeakKeyDictionary[Optimizer, _Record] = WeakKeyDictionary()
        """The keys are weak, because a script may build an optimizer for each batch."""

    def _record(self, optimizer: Optimizer) -> _Record:
        record = self._records.get(optimizer)
        if record is None:
            record = self._records[optimizer] = _Record()
        return record

    def is_updated_through_copies(self, optimizer: Optimizer) -> bool:
        """Return whether the script copies the parameters of `optimizer` to the module.

        Call this between the optimizer's steps. The first call only records the weights, because a
        match counts only after the weights have changed.
        """
        record = self._record(optimizer)
        record.steps += 1
        record.is_scheduled = schedule.is_due(record.steps)
        if record.is_due:
            self._search_stepped(optimizer)
        return bool(record.stepped)

    def before_update(self, optimizer: Optimizer) -> None:
        """Verify or find the master weights that `optimizer` updates in place of the parameters."""
        # This runs in every step, so avoid the extra function call if the record exists.
        record = self._records.get(optimizer) or self._record(optimizer)
        record.steps += 1
        record.is_scheduled = schedule.is_due(record.steps)
        for other in self._records.values():
            other.rivals.add(optimizer)
        if record.stepped:
            record.stepped = record.verified(record.stepped)
        if record.is_due:
            self._search_stepped(optimizer)
            record.before_update = _checksums(self._parameters_in(optimizer))

    def after_update(self, optimizer: Optimizer) -> None:
        """Verify or find master weights after an update, and copy them to the model if needed."""
        record = self._records.get(optimizer) or self._record(optimizer)
        if record.stepped:
            self._copy_stepped(record)
        if record.kept:
            record.kept = record.verified(record.kept)
        state = vars(optimizer).get("state", ())  # A wrapper may have none of its own.
        layout = (id(state), len(state), len(optimizer.param_groups))
        if layout != record.layout:
            record.layout = layout
            record.search_again()
        if record.is_due:
            tensors = self._kept_by(optimizer)
            if type(optimizer) in (SGD, Adam, AdamW):
                # A comparison would wait for the GPU.
                tensors = [kept for kept in tensors if kept.place not in _OF_TORCH]
            pairs = _equal_pairs(tensors, self._parameters_in(optimizer))
            record.kept = record.accept(pairs, record.before_update)
        record.before_update = {}

    def follow_weights(self) -> None:
        """Apply the rule's weight changes to the master weights, keeping their extra precision."""
        for record in self._records.values():
            for pair in (*record.kept, *record.stepped):
                for master, weights in _pieces(pair.master, pair.parameter.data):
                    _follow(master, weights.to(master.device))

    def unexplained(self, optimizer: Optimizer) -> list[OptimizerTensor]:
        """Return the tensors stored in `optimizer` that are not known to be master weights."""
        places = {pair.place for pair in self._record(optimizer).kept}
        return [kept for kept in self._kept_by(optimizer) if kept.place not in places]

    def _parameters_in(self, optimizer: Optimizer) -> list[Tensor]:
        own = set(map(id, parameters_of(optimizer)))
        return [p for p in self._parameters if id(p) in own]

    def _kept_by(self, optimizer: Optimizer) -> list[OptimizerTensor]:
        own = parameters_of(optimizer)
        seen = set(map(id, own))
        found = list(_walk(optimizer, "optimizer", None, seen, _DEPTH))
        for parameter in self._parameters_in(optimizer):
            for name, value in vars(optimized(parameter)).items():
                found += _walk(value, f"parameter.{name}", parameter, seen, _DEPTH)
        # A view of the weights changes with them anyway.
        memory = {p.untyped_storage().data_ptr() for p in self._parameters if _is_plain(p)}
        return [kept for kept in found if kept.tensor.untyped_storage().data_ptr() not in memory]

    def _search_stepped(self, optimizer: Optimizer) -> None:
        record = self._record(optimizer)
        known = set(map(id, self._parameters))
        foreign = [p for p in parameters_of(optimizer) if id(p) not in known and _is_plain(p)]
        if not foreign:
            record.stepped = []
            return
        # If an optimizer updates a parameter itself, an equal tensor is merely a copy, not a
        # master.
        taken = {id(p) for one in (optimizer, *record.rivals) for p in parameters_of(one)}
        for rival in set(record.rivals) - {optimizer}:
            other = self._record(rival)
            taken.update(id(pair.parameter) for pair in other.stepped if pair.key in other.proven)
        free = [p for p in self._parameters if id(p) not in taken]
        pairs = _equal_pairs([OptimizerTensor(_STEPPED, tensor, None) for tensor in foreign], free)
        record.stepped = record.accept(pairs, record.at_last_search)
        record.at_last_search = _checksums(free)
        record.rivals.clear()

    def _copy_stepped(self, record: _Record) -> None:
        proven = [pair for pair in record.stepped if pair.key in record.proven]
        for pair in proven:
            pair.parameter.data.copy_(pair.master)
        # Copying would make a wrong pair look right. So if a master on trial has changed, do not
        # copy it; the next search shows whether the script did.
        on_trial = [pair for pair in record.stepped if pair.key not in record.proven]
        record.stepped = proven + record.verified(on_trial)


def _is_plain(tensor: Tensor) -> bool:
    """Return whether `tensor` is a non-empty, dense floating-point tensor with real storage."""
    if type(tensor) not in (Tensor, nn.Parameter) or tensor.layout != torch.strided:
        return False
    return tensor.is_floating_point() and tensor.numel() > 0 and not tensor.is_meta


def _walk(
    value: object, place: str, owner: Tensor | None, seen: set[int], depth: int
) -> Iterator[OptimizerTensor]:
    """Yield the tensors in nested containers and optimizers, each once."""
    if isinstance(value, Tensor):
        value = local(value)
    if id(value) in seen or depth < 0:
        return
    if isinstance(value, Tensor):
        seen.add(id(value))
        if _is_plain(value):
            yield OptimizerTensor(place, value, owner)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _walk(item, f"{place}[...]", owner, seen, depth - 1)
    elif isinstance(value, dict):
        for key, item in value.items():
            if isinstance(key, Tensor):
                yield from _walk(item, f"{place}[...]", local(key), seen, depth - 1)
            elif isinstance(key, str) and "." not in key:  # With a dot, it names a parameter.
                yield from _walk(item, f"{place}[{key!r}]", owner, seen, depth - 1)
            else:
                yield from _walk(item, f"{place}[...]", owner, seen, depth - 1)
    elif isinstance(value, Optimizer) or "param_groups" in getattr(value, "__dict__", ()):
        seen.add(id(value))
        if isinstance(value, ASGD):
            # ASGD's average equals the weights until averaging begins, but is never copied back.
            seen.update(id(local(one["ax"])) for one in value.state.values() if "ax" in one)
        for name, item in vars(value).items():
            yield from _walk(item, f"{place}.{name}", owner, seen, depth - 1)


def _equal_pairs(tensors: Sequence[OptimizerTensor], parameters: Sequence[Tensor]) -> list[_Pair]:
    """Match each parameter with the tensors or slices that equal it after a cast to its dtype."""
    if not tensors or not parameters:
        return []
    index = _Index(parameters)
    firsts = _read([sample(kept.tensor, 1) for kept in tensors])
    return [pair for both in zip(tensors, firsts, strict=True) for pair in index.pairs(*both)]


class _Index:
    """Finds parameters by their first element, so that few tensors are compared in full."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._dtypes = list(dict.fromkeys(p.dtype for p in parameters))
        self._numbers: defaultdict[tuple[object, ...], list[int]] = defaultdict(list)
        self._last: dict[str, int] = {}
        """For each place, the number of the parameter that was matched last."""
        self._matched: set[tuple[str, int]] = set()
        firsts = _read([sample(p, 1) for p in parameters])
        for number, (parameter, first) in enumerate(zip(parameters, firsts, strict=True)):
            for condition in (id(parameter), parameter.shape, None):
                self._numbers[parameter.dtype, first, condition].append(number)

    def pairs(self, kept: OptimizerTensor, first: float) -> Iterator[_Pair]:
        """Yield the parameters that equal an optimizer tensor, or consecutive slices of it."""
        tensor = kept.tensor
        if kept.owner is not None:
            pair = self._match(kept, 0, first, id(kept.owner))
        else:
            pair = self._match(kept, 0, first, tensor.shape) or self._match(kept, 0, first, None)
        while pair is not None:
            yield pair
            offset = pair.offset + pair.parameter.numel()
            if offset == tensor.numel() or kept.owner is not None:
                return
            pair = self._match(kept, offset, tensor.detach().view(-1)[offset].item(), None)

    def _match(
        self, kept: OptimizerTensor, offset: int, first: float, condition: object
    ) -> _Pair | None:
        for number in islice(self._options(kept, first, condition), _TRIES):
            pair = _Pair(kept.place, self._parameters[number], kept.tensor, offset)
            if _fits(pair) and not _differs(pair, is_sampled=False):
                self._last[kept.place] = number
                self._matched.add((kept.place, number))
                return pair
        return None

    def _options(self, kept: OptimizerTensor, first: float, condition: object) -> Iterator[int]:
        for dtype in self._dtypes:
            if dtype != kept.tensor.dtype and dtype.itemsize >= kept.tensor.dtype.itemsize:
                continue
            cast = torch.tensor(first, dtype=dtype, device="cpu").item()
            numbers = self._numbers.get((dtype, cast, condition), [])
            # Norm layers and biases start with equal values, so try them in module order, which
            # their masters usually follow.
            start = bisect(numbers, self._last.get(kept.place, -1))
            for position in range(start, start + len(numbers)):
                number = numbers[position % len(numbers)]
                if (kept.place, number) not in self._matched:
                    yield number


def _fits(pair: _Pair) -> bool:
    source = pair.source
    if source.shape == pair.parameter.shape:
        return pair.offset == 0
    is_flat = source.is_contiguous() and source.numel() in source.shape
    return is_flat and pair.offset + pair.parameter.numel() <= source.numel()


def _read(scalars: Sequence[Tensor]) -> list[float]:
    """Return the values of one-element tensors, synchronizing once per device and dtype."""
    groups = defaultdict(list)
    for number, scalar in enumerate(scalars):
        groups[scalar.device, scalar.dtype].append(number)
    values: dict[int, float] = {}
    for numbers in groups.values():
        joined = torch.stack([scalars[number] for number in numbers])
        values.update(zip(numbers, joined.flatten().tolist(), strict=True))
    return [values[number] for number in range(len(scalars))]


def _bits(tensor: Tensor) -> Tensor:
    return tensor.detach().view(_INTEGERS[tensor.element_size()])


def _checksum(tensor: Tensor) -> Tensor:
    """Return a checksum of the tensor's bits, computed as a wrapping sum without a copy."""
    bits = _bits(tensor)
    return bits.sum(dtype=bits.dtype)


def _checksums(tensors: Sequence[Tensor]) -> dict[int, Tensor]:
    return {id(tensor): _checksum(tensor) for tensor in tensors}


def _differs(pair: _Pair, *, is_sampled: bool) -> Tensor:
    """Return a bool tensor that is true if the master weights differ from the parameter.

    The master is cast to the parameter's dtype. This does not synchronize with the GPU.
    """
    master = pair.master
    weights = pair.parameter.data
    if is_sampled:
        master = sample(master, _VERIFIED_ELEMENTS)
        weights = sample(weights, _VERIFIED_ELEMENTS)
    flags = [(_bits(wide.to(own)) != _bits(own)).any() for wide, own in _pieces(master, weights)]
    return torch.stack(flags).any()


def _pieces(master: Tensor, weights: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    """Split two same-shaped tensors into matching views that are small enough to copy."""
    if master.numel() <= _PIECE_ELEMENTS:
        yield master, weights
        return
    longest = master.shape.index(max(master.shape))
    for halves in zip(master.chunk(2, longest), weights.chunk(2, longest), strict=True):
        yield from _pieces(*halves)


def _follow(master: Tensor, weights: Tensor) -> None:
    if master.dtype == weights.dtype:
        master.copy_(weights)
        return
    cast = master.to(weights.dtype)
    moved = (master - cast).add_(weights)
    # The low-order bits kept from a large value may change how a smaller value rounds.
    is_right = _bits(moved.to(weights.dtype)) == _bits(weights)
    moved = torch.where(is_right, moved, weights)
    master.copy_(torch.where(_bits(cast) == _bits(weights), master, moved))
