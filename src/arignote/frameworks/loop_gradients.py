"""The flat gradient vectors of a user's own loop, behind `.grad` tensors that behave like torch's.

Each gradient is copied to its place in a flat vector while it is still in the cache, and is
averaged there. Usually `.grad` then shows that memory, which saves a copy. Three kinds of gradient
get a tensor of their own instead:

- a sparse one, which gets the indices that any worker has used,
- one with a graph (`create_graph=True`), which keeps the graph of this worker,
- one whose place still holds an earlier gradient that the script has kept.
"""

from __future__ import annotations

import ctypes
from collections.abc import Sequence

import torch
from torch import nn

from arignote.comm.base import Communicator
from arignote.errors import UserError
from arignote.frameworks.base import Allocate, GradientListener, Place, lay_out

_LARGE = 1 << 16
"""From so many elements on, memmove copies a gradient faster than torch."""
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
        self.published: torch.Tensor | None = None
        """The last mean, if it has memory of its own."""

    def _users(self) -> int:
        return torch._C._storage_Use_Count(self._storage._cdata)

    def holds(self, gradient: torch.Tensor) -> bool:
        """Return whether `gradient` shows this place."""
        return (
            not gradient.is_sparse
            and gradient.data_ptr() == self._address
            and gradient.stride() == self._strides
        )

    def fill(self) -> None:
        """Copy the parameter's gradient here; a missing gradient counts as zero."""
        gradient, view = self.parameter.grad, self.view
        self.is_filled, self.published = True, None
        self.is_shown = gradient is not None and self.holds(gradient)
        if self.is_shown:
            return
        if self._kept is None and self._users() > self._own_users:
            self._kept = view.clone()
        if gradient is None:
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
            used: whether any worker has a gradient. Optimizers leave other parameters alone.
            indices: those of a sparse gradient, of shape (sparse dimensions, entries).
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
        self.vectors, places = lay_out(parameters, allocate, keep_strides=True)
        self._slots = {id(place.tensor): _Slot(place) for place in places}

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

    def arrived(self, parameter: torch.Tensor) -> None:
        """Copy a gradient that backward has just computed."""
        slot = self._slots.get(id(parameter))
        if slot is not None:
            if slot.is_filled and self.listener is not None:
                raise UserError(
                    "one backward pass gives a parameter a second gradient, but its first is being "
                    "exchanged already: use checkpoint(..., use_reentrant=False), or attach with "
                    "rule='bsp:overlap=off'"
                )
            slot.fill()
            if self.listener is not None:
                self.listener.ready(slot.vector, slot.start)

    def collect(self) -> None:
        """Copy the gradients that this backward pass has not computed."""
        for slot in self._slots.values():
            if not slot.is_filled:
                slot.fill()

    def is_incomplete(self) -> bool:
        """Return whether a gradient is missing or sparse, so that `publish` must ask the others."""
        gradients = (slot.parameter.grad for slot in self._slots.values())
        return any(gradient is None or gradient.is_sparse for gradient in gradients)

    def publish(self, comm: Communicator | None) -> None:
        """Set each `.grad` to the mean.

        Args:
            comm: the workers, if `is_incomplete` was true on any of them; then it is collective.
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
            sums = comm.allreduce_scalars(flags, _WHAT).reshape(3, -1).T.tolist()
            for slot, (workers, dimensions, sparse) in zip(slots, sums, strict=True):
                if 0 < workers == sparse:
                    slot.show(indices=_used_indices(slot, int(dimensions / sparse), comm))
                elif not slot.is_shown:
                    slot.show(used=workers > 0)
        for slot in slots:
            slot.is_filled = False


def _used_indices(slot: _Slot, dimensions: int, comm: Communicator) -> torch.Tensor:
    """Return the indices that the sparse gradient of any worker has; collective."""
    used = torch.zeros(slot.view.shape[:dimensions])
    if slot.parameter.grad is not None:
        used[tuple(slot.parameter.grad._indices().cpu())] = 1
    comm.allreduce_(used.view(-1), _WHAT)
    return used.nonzero().T.to(slot.view.device)
