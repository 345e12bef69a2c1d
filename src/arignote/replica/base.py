"""The base class for replicas, which expose one worker's copy of the model as flat vectors."""

# ruff: noqa: B027 (methods that do nothing by default may be overridden)
from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

import torch

from arignote.replica.groups import Groups

if TYPE_CHECKING:
    from arignote.comm.base import Communicator
    from arignote.comm.shared_memory import CommonVector

type Allocate = Callable[[int, torch.dtype, torch.device], torch.Tensor]
"""Returns a zeroed vector for (elements, dtype, device), as a route's `allocate` does."""
_NO_GROUPS = Groups((), ())


class GradientListener(Protocol):
    """A callback interface that is notified as each gradient becomes ready during backward."""

    def begin(self, samples: float) -> None:
        """Called before the last backward of a step, with the number of samples in the batch."""

    def ready(self, vector: int, start: int) -> None:
        """Called when the gradient at offset `start` of flat vector number `vector` is ready."""


class Shards(NamedTuple):
    """Describes how the optimizer update is sharded across workers, for each flat vector."""

    slices: Sequence[slice]
    """The slices that this worker updates."""
    common: Sequence[CommonVector]
    """Shared-memory vectors that replace the parameter vectors; empty if each worker keeps its
    own."""
    rows: Sequence[Any]
    """All workers' gradients, of shape (workers, elements); empty without shared memory."""
    gather: Callable[[torch.Tensor], object]
    """Waits for all workers, then all-gathers their slices of a gradient vector, in place."""
    allreduce: Callable[[float], float]
    """Sums a number over the workers."""


class Replica(ABC):
    """One worker's copy of a model, exposed to synchronization rules as flat vectors.

    There is one vector per dtype, so most models have tuples of length 1.
    """

    parameters: tuple[torch.Tensor, ...]
    """All trained parameters, one flat vector per dtype."""
    gradients: tuple[torch.Tensor, ...] = ()
    """Their gradients, in the same layout; empty if the framework does not expose them."""
    buffers: tuple[torch.Tensor, ...] = ()
    """Persistent floating-point state other than parameters, such as batch-norm statistics."""
    counters: tuple[torch.Tensor, ...] = ()
    """Integer state, such as `num_batches_tracked`; never averaged."""
    constants: tuple[torch.Tensor, ...] = ()
    """Frozen parameters, which are only synchronized at the start."""
    _kept_at_start: Set[int] = frozenset()
    """The ids of the buffers and frozen parameters that the initial broadcast skips."""
    averaged_in_backward: bool = False
    """Whether `Rule.average_gradients` runs at the end of each backward (`arignote.attach`)."""
    gradient_comm: Communicator | None = None
    """The workers whose gradients are averaged before each update, if any; the rule sets it."""
    _is_in_place: bool = False
    """Whether `_tensors` returns the model's own tensors, bypassing the flat `parameters`."""
    clip_norm: float = 0.0
    """The 2-norm to which `update` clips the gradient; 0 if it does not."""
    shapes: tuple[tuple[torch.Size, ...], ...]
    """The shapes of the tensors in each of `parameters` (and `gradients`), in order."""

    @property
    def learning_rate(self) -> float:
        """The learning rate of the next update; NaN if the model does not expose it."""
        return math.nan

    def named_buffers(self) -> dict[str, torch.Tensor]:
        """Return the buffers that are averaged, by name, in the same order on all workers."""
        return {str(number): vector for number, vector in enumerate(self.buffers)}

    def buffer_state(self) -> dict[str, torch.Tensor]:
        """Return all of this worker's buffers and counters, by name."""
        return {str(number): one for number, one in enumerate((*self.buffers, *self.counters))}

    def load_buffer_state(self, state: Mapping[str, torch.Tensor] | Sequence[torch.Tensor]) -> None:
        """Load some or all buffers from a `buffer_state` dict or a legacy checkpoint's list."""
        own = self.buffer_state()
        if not isinstance(state, Mapping):
            state = dict(zip(own, state, strict=True))
        for name, saved in state.items():
            own[name].copy_(saved)

    def fit_buffers(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Resize the buffers to match the shapes in `tensors`, since training may resize them."""

    def collect_gradients(self) -> None:
        """Copy the model's gradients into the flat `gradients` vectors."""

    def collect_parameters(self) -> None:
        """Refresh the flat `parameters` vectors from the model's weights."""

    def prepare_parameters(self) -> None:
        """Refresh the flat `parameters` vectors now, instead of lazily on their next use."""
        _ = self.parameters  # Replicas that copy do so on first use.

    def publish_parameters(self) -> None:
        """Copy the flat `parameters` and `buffers` back into the model, unless they are stale."""

    @contextmanager
    def editing(self, vector: int, part: slice) -> Iterator[torch.Tensor]:
        """Yield a slice of a flat parameter vector, covering whole tensors, for in-place editing.

        Call `publish_parameters` afterwards.
        """
        yield self.parameters[vector][part]

    def _tensors(self) -> list[torch.Tensor]:
        """Return the trained parameters as separate tensors whose `.data` may be modified in place.

        This can avoid flat copies. Call `publish_parameters` before and after.
        """
        tensors = []
        for vector, shapes in zip(self.parameters, self.shapes, strict=True):
            parts = vector.split_with_sizes([shape.numel() for shape in shapes])
            tensors += [part.view(shape) for part, shape in zip(parts, shapes, strict=True)]
        return tensors

    def _groups(self, *, is_in_step: bool = False) -> Groups:
        """Return the optimizer parameter groups for `_tensors` (empty without a torch optimizer).

        Args:
            is_in_step: this was already called in this step, so only check for new optimizers.
        """
        return _NO_GROUPS

    def free_copies(self) -> None:
        """Free the flat parameter copies until their next use, if steps do not need them."""

    @property
    def normalizes_steps(self) -> bool:
        """Whether the optimizer normalizes updates by the gradient magnitude, as Adam does."""
        groups = self._groups(is_in_step=True)
        return groups is not _NO_GROUPS and groups.normalizes_steps

    def update(self) -> None:
        """Run one optimizer step with `gradients`."""

    def disable_flat_gradients(self) -> None:
        """Stop copying gradients into flat vectors, for rules that never read them."""

    def listen(self, listener: GradientListener | None) -> None:
        """Notify `listener` of gradients as backward computes them.

        Frameworks without gradient hooks ignore this; their gradients arrive in
        `collect_gradients`.
        """

    def layer_places(self, *, by_class: bool = False) -> tuple[list[Place], list[Place]]:
        """Return the flat-vector locations of the weight matrices and of the embedding tables.

        Args:
            by_class: include only weights used exclusively by linear layers or by embeddings.
        """
        return [], []

    def record_factors(self, weight: torch.Tensor, most_rows: float) -> Any:
        """Start recording a weight's gradient as low-rank factors of at most `most_rows` rows."""
        raise NotImplementedError

    @property
    def update_averages(self) -> bool:
        """Whether `update` itself averages the workers' gradients, from `Shards.rows`."""
        return False

    def reason_not_to_shard(self) -> str:
        """Return why `update` cannot be sharded over the workers, or an empty string if it can."""
        return "the model updates its own weights"

    @property
    def has_synchronized_layers(self) -> bool:
        """Whether forward and backward make collective calls for batch norm."""
        return False

    def shard(self, shards: Shards) -> None:
        """Restrict `update` to this worker's slices of the parameter vectors from now on."""
        raise NotImplementedError

    @abstractmethod
    def named_tensors(self) -> dict[str, torch.Tensor]:
        """Return the weights and buffers by name, as checkpoints store them."""

    @abstractmethod
    def load_named_tensors(self, tensors: dict[str, torch.Tensor]) -> None:
        """Copy `tensors`, as returned by `named_tensors`, into the model."""

    @abstractmethod
    def optimizer_state(self) -> dict[str, Any]:
        """Return the optimizer's state, as a nested structure of tensors and plain values."""

    @abstractmethod
    def load_optimizer_state(self, state: dict[str, Any]) -> None:
        """Restore the optimizer from a state returned by `optimizer_state`."""


class Place(NamedTuple):
    """The location of a tensor in the flat vectors, with a view similar to DDP's bucket views."""

    tensor: torch.Tensor
    view: torch.Tensor
    """The part of the vector, shaped like the tensor."""
    vector: int
    start: int


def real(tensor: torch.Tensor) -> torch.Tensor:
    """Return `tensor`, or a view of its real and imaginary parts if it is complex."""
    if tensor.is_complex():
        return torch.view_as_real(tensor.detach())
    return tensor


def by_dtype(tensors: Iterable[torch.Tensor]) -> list[list[torch.Tensor]]:
    """Group the tensors by real dtype and device, in order of first appearance."""
    groups: dict[tuple[torch.dtype, torch.device], list[torch.Tensor]] = {}
    for tensor in tensors:
        groups.setdefault((real(tensor).dtype, tensor.device), []).append(tensor)
    return list(groups.values())


def shapes_of(tensors: Iterable[torch.Tensor]) -> tuple[tuple[torch.Size, ...], ...]:
    """Return the shapes of the tensors, grouped by dtype and device like the flat vectors."""
    return tuple(tuple(real(tensor).shape for tensor in group) for group in by_dtype(tensors))


def lay_out(
    tensors: Iterable[torch.Tensor], allocate: Allocate, *, keep_strides: bool = False
) -> tuple[tuple[torch.Tensor, ...], list[Place]]:
    """Allocate one zeroed flat vector per dtype, and return the vectors and each tensor's location.

    Args:
        keep_strides: the views also have the memory format of their tensors (channels_last).
    """
    vectors = []
    places = []
    for number, group in enumerate(by_dtype(tensors)):
        parts = [real(tensor) for tensor in group]
        elements = sum(part.numel() for part in parts)
        vector = allocate(elements, parts[0].dtype, parts[0].device)
        start = 0
        vectors.append(vector)
        for tensor, part in zip(group, parts, strict=True):
            view = vector[start : start + part.numel()]
            if keep_strides:
                # A meta tensor has the dense strides of that format, and takes no memory.
                strides = real(torch.empty_like(tensor, device="meta")).stride()
                view = view.as_strided(part.shape, strides)
            else:
                view = view.view(part.shape)
            places.append(Place(tensor, view, number, start))
            start += part.numel()
    return tuple(vectors), places


class FlatCopies:
    """Flattened copies of a list of tensors, with one vector per dtype, refreshed lazily."""

    def __init__(self, tensors: Iterable[torch.Tensor], allocate: Allocate) -> None:
        self._tensors = list(tensors)
        self._allocate = allocate
        self._vectors, self._places = lay_out(self._tensors, allocate)
        self.is_current = False
        """Set it to False when the tensors have changed, to copy them again on the next use."""

    @property
    def vectors(self) -> tuple[torch.Tensor, ...]:
        """The flat vectors, refreshed from the original tensors if they are out of date."""
        if not self.is_current:
            if not self._vectors:
                self._vectors, self._places = lay_out(self._tensors, self._allocate)
            self.is_current = True
            with torch.no_grad():
                for place in self._places:
                    place.view.copy_(real(place.tensor))
        return self._vectors

    def free(self) -> None:
        """Free the flat copies until their next use. Call `publish` first to keep any changes."""
        self._vectors = ()
        self._places = []
        self.is_current = False

    def publish(self) -> None:
        """Copy the flat vectors back into the original tensors, unless the vectors are stale."""
        if self.is_current:
            for place in self._places:
                overwrite(real(place.tensor), place.view)


def overwrite(tensor: torch.Tensor, values: torch.Tensor) -> None:
    """Copy `values` into `tensor`, skipping expanded (read-only) tensors that already match."""
    is_expanded = 0 in tensor.stride()
    if not is_expanded or not torch.equal(tensor, values.to(tensor.device)):
        # With `.data`, autograd does not complain if it has saved this buffer for a later backward
        # pass, which does not use its values.
        tensor.data.copy_(values)
