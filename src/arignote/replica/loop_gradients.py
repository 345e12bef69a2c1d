"""Flat gradient vectors for a user's own loop, with `.grad` tensors that behave like torch's.

Each gradient is copied to its place in a flat vector while it is still in the cache, and is
averaged there. Usually `.grad` is then a view of that memory, which saves a copy. Three kinds of
gradient get a tensor of their own instead:

- a sparse one, which gets the indices that any worker has used,
- one with a graph (`create_graph=True`), which keeps the graph of this worker,
- one whose place still holds an earlier gradient that the script has kept.
"""

from __future__ import annotations

import ctypes
import weakref
from collections.abc import MutableMapping, Sequence

import torch
from torch import nn

from arignote.comm.base import Communicator
from arignote.replica.base import Allocate, GradientListener, Place, lay_out, real
from arignote.replica.factors import DenseFactors

_LARGE = 1 << 16
"""With at least this many elements, memmove copies a gradient faster than torch."""
_WHAT = "the gradients of a step"


class _Slot:
    """The place of one parameter's gradient."""

    def __init__(self, place: Place) -> None:
        self.parameter, self.vector, self.start = place.tensor, place.vector, place.start
        # This tensor has a storage object of its own, whose users torch counts for us.
        view = torch.from_dlpack(place.view)  # type: ignore[attr-defined]
        self.view: torch.Tensor = torch.view_as_complex(view) if place.tensor.is_complex() else view
        self._storage, self._address = view.untyped_storage(), view.data_ptr()
        self._strides = self.view.stride()
        del view
        self._own_users = self._users()
        self._kept: torch.Tensor | None = None
        """The earlier gradient, which is put back after the exchange."""
        self.is_filled = self.is_shown = False
        self.has_second = False
        """Whether `.grad` holds only what has arrived since the exchange of this place began."""
        self.published: torch.Tensor | None = None
        """The last mean, if it has memory of its own."""

    def _users(self) -> int:
        return torch._C._storage_Use_Count(self._storage._cdata)

    def holds(self, gradient: torch.Tensor) -> bool:
        """Return whether `gradient` is a view of this place."""
        return (
            not gradient.is_sparse
            and gradient.data_ptr() == self._address
            and gradient.stride() == self._strides
        )

    def fill(self, *, is_blank: bool = False) -> None:
        """Copy the parameter's gradient here; a missing gradient counts as zero.

        Args:
            is_blank: there is no gradient yet, and the exchange will write it from its factors.
        """
        gradient, view = self.parameter.grad, self.view
        self.is_filled, self.published = True, None
        self.is_shown = gradient is not None and self.holds(gradient)
        if self.is_shown:
            return
        if self._kept is None and self._users() > self._own_users:
            self._kept = view.clone()
        if is_blank:
            self.is_shown = self._kept is None
            self.parameter.grad = view.detach() if self.is_shown else torch.empty_like(view)
        elif gradient is None:
            view.data.zero_()
        elif gradient.is_sparse:
            view.data.zero_().add_(gradient.detach())
        else:
            self._copy(gradient)
            if self._kept is None and not gradient.requires_grad:
                self.parameter.grad, self.is_shown = view.detach(), True

    def _copy(self, gradient: torch.Tensor) -> None:
        view = self.view
        large = view.numel() >= _LARGE and view.is_cpu and not view.is_complex()
        if large and gradient.stride() == self._strides and gradient.dtype == view.dtype:
            # Torch's copy first reads the memory that it overwrites.
            ctypes.memmove(self._address, gradient.data_ptr(), view.nbytes)
        else:
            view.data.copy_(gradient.detach())

    def show(self, *, used: bool = True, indices: torch.Tensor | None = None) -> None:
        """Make the mean the parameter's gradient.

        Args:
            used: whether any worker has a gradient. If not, `.grad` is None, which optimizers skip.
            indices: the indices of a sparse gradient, of shape (sparse dimensions, entries).
        """
        own, view = self.parameter.grad, self.view
        if not used:
            mean = None
        elif indices is not None:
            values = view[tuple(indices)]
            mean = torch.sparse_coo_tensor(
                indices, values, view.shape, is_coalesced=True, check_invariants=False
            )
        elif own is not None and own.requires_grad and not own.is_sparse:
            with torch.enable_grad():
                mean = view + (own - own.detach())
        else:
            mean = view.detach() if self._kept is None else view.clone()
        self.parameter.grad = mean
        self.published = None if mean is None or self.holds(mean) else mean
        if self._kept is not None:
            view.data.copy_(self._kept)
            self._kept = None


class LoopGradients:
    """Flat gradient vectors of `parameters`, one for each real dtype."""

    def __init__(self, parameters: Sequence[nn.Parameter], allocate: Allocate) -> None:
        self.listener: GradientListener | None = None
        self.factors: MutableMapping[int, DenseFactors] = weakref.WeakValueDictionary()
        """The objects that record the factors of gradients, by the id of the parameter."""
        self.vectors, places = lay_out(parameters, allocate, keep_strides=True)
        self.places = {id(place.tensor): place for place in places}
        self._slots = {key: _Slot(place) for key, place in self.places.items()}

    def holds(self, parameter: torch.Tensor) -> bool:
        """Return whether the parameter's `.grad` is one that `publish` has set, or None."""
        slot, gradient = self._slots.get(id(parameter)), parameter.grad
        return (
            slot is None or gradient is None or gradient is slot.published or slot.holds(gradient)
        )

    def begin(self) -> None:
        """Call this before the first gradient of a backward pass that ends in an exchange."""
        if self.listener is not None:
            self.listener.begin(1)

    def arriving(self, parameter: torch.Tensor) -> None:
        """Call this before backward adds to a gradient whose exchange may have begun already.

        That happens if reentrant checkpoints share a weight.
        """
        slot = self._slots.get(id(parameter)) if self.listener is not None else None
        if slot is not None and slot.is_filled and not slot.has_second:
            parameter.grad, slot.has_second = None, True

    def arrived(self, parameter: torch.Tensor) -> None:
        """Copy a gradient that backward has just computed."""
        slot = self._slots.get(id(parameter))
        if slot is None or not parameter.numel():
            return
        if self.listener is None:
            slot.fill()
        # A later hook of the user's may still change the gradient; then `collect` takes it.
        elif not slot.is_filled and len(parameter._post_accumulate_grad_hooks or ()) == 1:
            self._fill(slot)
            self.listener.ready(slot.vector, slot.start)

    def _fill(self, slot: _Slot) -> None:
        factors = self.factors.get(id(slot.parameter))
        slot.fill(is_blank=factors is not None and factors.seal().is_blank)

    def some_values(self, parameter: torch.Tensor) -> torch.Tensor:
        """Return a few values of this worker's gradient or factors. Call this before `arrived`."""
        factors, gradient = self.factors.get(id(parameter)), parameter.grad
        if factors is not None and factors.deferred is not None:
            return factors.deferred.missing[-1][0]
        if gradient is None or gradient.is_sparse:
            return torch.zeros(0)
        return gradient.detach().flatten()[:64]

    def collect(self) -> None:
        """Copy the gradients that this backward pass has not computed."""
        for slot in self._slots.values():
            if not slot.is_filled:
                self._fill(slot)

    def is_incomplete(self) -> bool:
        """Return whether a gradient is missing, sparse or late, so `publish` must communicate."""
        return any(
            slot.has_second or slot.parameter.grad is None or slot.parameter.grad.is_sparse
            for slot in self._slots.values()
        )

    def publish(self, comm: Communicator | None) -> None:
        """Set each `.grad` to the mean.

        Args:
            comm: pass it if `is_incomplete` was true on any worker. The call is then collective.
        """
        slots = list(self._slots.values())
        if comm is None:
            for slot in slots:
                if not slot.is_shown:
                    slot.show()
        else:
            own = [slot.parameter.grad for slot in slots]
            flags: list[float] = [g is not None for g in own]
            flags += [g.sparse_dim() if g is not None and g.is_sparse else 0 for g in own]
            flags += [g is not None and g.is_sparse for g in own]
            flags += [slot.has_second for slot in slots]
            sums = comm.allreduce_scalars(flags, _WHAT).reshape(4, -1).T.tolist()
            for slot, (workers, dimensions, sparse, second) in zip(slots, sums, strict=True):
                if second:
                    _add_second_gradients(slot, comm)
                elif 0 < workers == sparse:
                    slot.show(indices=_used_indices(slot, int(dimensions / sparse), comm))
                elif not slot.is_shown:
                    slot.show(used=workers > 0)
        for slot in slots:
            slot.is_filled = slot.has_second = False


def _add_second_gradients(slot: _Slot, comm: Communicator) -> None:
    """Add the mean of the gradients that arrived after the exchange had begun; collective."""
    own = slot.parameter.grad if slot.has_second else None
    wide = torch.promote_types(slot.view.dtype, torch.float32)
    total = torch.zeros(slot.view.shape, dtype=wide, device="cpu")
    if own is not None:
        total.copy_(own.detach().to_dense())
    comm.allreduce_(real(total).view(-1), _WHAT)
    slot.view.data.add_(total.div_(comm.size).to(slot.view))
    slot.show()


def _used_indices(slot: _Slot, dimensions: int, comm: Communicator) -> torch.Tensor:
    """Return the indices that the sparse gradient of any worker has; collective."""
    used = torch.zeros(slot.view.shape[:dimensions])
    if slot.parameter.grad is not None:
        used[tuple(slot.parameter.grad._indices().cpu())] = 1
    comm.allreduce_(used.view(-1), _WHAT)
    return used.nonzero().T.to(slot.view.device)
