"""Flat gradient vectors, similar to DDP's buckets, which are filled during the backward pass.

If `.grad` were a view of the vector during backward, it would have to be zeroed first, and then
read and added to: two extra passes over all gradients. So `.grad` is None before a step.

Each gradient is copied to its bucket view (its slice of a flat vector) while it is still in the
cache, and is averaged there. `.grad` then usually becomes that view, which saves a copy. To match
PyTorch's behavior in user scripts, three kinds of gradient get a separate tensor instead:

- a sparse one, which gets the indices that any worker has used,
- one with a graph (`create_graph=True`), which keeps the graph of this worker,
- one whose bucket view still holds an earlier gradient that the script has kept.
"""

from __future__ import annotations

import ctypes
import weakref
from collections.abc import MutableMapping, Sequence

import torch
from torch import nn

from arignote.base import accelerator, internals
from arignote.base.errors import UserError
from arignote.comm.base import Communicator
from arignote.replica.base import Allocate, GradientListener, Place, lay_out, real
from arignote.replica.gradients.factors import DenseFactors

_LARGE = 1 << 16
"""With at least this many elements, memmove copies a gradient faster than torch."""
_WHAT = "the gradients of a step"


def _layout_of(tensor: torch.Tensor) -> tuple[object, ...]:
    return tensor.device, tensor.dtype, tensor.shape, tensor.stride()


def _with_own_storage(view: torch.Tensor) -> torch.Tensor:
    """Return an alias of `view` with a separate storage object, so references can be counted."""
    # Torch only exports tensors of the current device.
    with accelerator.using(view.device):
        return torch.from_dlpack(view)  # type: ignore[attr-defined]


class _Slot:
    """Tracks one parameter's bucket view (its slice of the flat gradient vector) during a step."""

    def __init__(self, place: Place, *, may_be_kept: bool) -> None:
        self.parameter = place.tensor
        self.vector = place.vector
        self.start = place.start
        self._place = place
        self._may_be_kept = may_be_kept
        self.take_view()
        self._kept: torch.Tensor | None = None
        """The earlier gradient, which is put back after the exchange."""
        self.is_filled = False
        """Whether the view holds this step's gradient."""
        self.is_shown = False
        """Whether `.grad` is the view, so that the script will see the mean without a copy."""
        self.has_second = False
        """Whether `.grad` holds only what has arrived since the exchange of this view began."""
        self.published: torch.Tensor | None = None
        """The last averaged gradient, if it is a separate tensor instead of the bucket view."""

    def take_view(self) -> None:
        """Create the bucket view from the flat vector, and record its address."""
        view = self._place.view
        if self._may_be_kept:
            view = _with_own_storage(view)
        self._storage = view.untyped_storage()
        self._address = view.data_ptr()
        if self.parameter.is_complex():
            view = torch.view_as_complex(view)
        self.view: torch.Tensor = view
        self._strides = view.stride()
        self._own_users: int | None = None
        """The storage's reference count without the script's references, or None if unknown."""
        if self._may_be_kept and internals.works("users of a storage"):
            self._own_users = internals.users_of(self._storage)

    @property
    def has_moved(self) -> bool:
        """Whether `share_memory_` has moved the storage of the bucket view to other memory."""
        return self.view.data_ptr() != self._address

    def _is_kept(self) -> bool:
        """Return whether the script may still hold a reference to the previous gradient."""
        if self._own_users is None:
            return self._may_be_kept
        return internals.users_of(self._storage) > self._own_users

    def holds(self, gradient: torch.Tensor) -> bool:
        """Return whether `gradient` has the memory and the strides of this bucket view."""
        return (
            not gradient.is_sparse
            and gradient.data_ptr() == self._address
            and gradient.stride() == self._strides
        )

    def fill(self, *, is_blank: bool = False) -> None:
        """Copy the parameter's gradient into its bucket view, treating a missing gradient as zero.

        Args:
            is_blank: there is no gradient yet, and the exchange will write it from its factors.
        """
        gradient = self.parameter.grad
        view = self.view
        self.is_filled = True
        self.published = None
        self.is_shown = gradient is not None and self.holds(gradient)
        if self.is_shown:
            return
        if self._kept is None and self._is_kept():
            # The script's old gradient lives in this memory, so `show` must restore it.
            self._kept = view.clone()
        if is_blank:
            self.is_shown = self._kept is None
            if self.is_shown:
                self.parameter.grad = view.detach()
            else:
                self.parameter.grad = torch.empty_like(view)
        elif gradient is None:
            view.data.zero_()
        elif gradient.is_sparse:
            view.data.zero_().add_(gradient.detach())
        else:
            self._copy(gradient)
            if self._kept is None and not gradient.requires_grad:
                self.parameter.grad = view.detach()
                self.is_shown = True

    def _copy(self, gradient: torch.Tensor) -> None:
        view = self.view
        large = view.numel() >= _LARGE and view.is_cpu and not view.is_complex()
        if large:
            gradient = internals.materialized(gradient)
        if large and _layout_of(gradient) == _layout_of(view):
            # Torch's copy first reads the memory that it overwrites.
            ctypes.memmove(self._address, gradient.data_ptr(), view.nbytes)
        else:
            view.data.copy_(gradient.detach())

    def show(self, *, used: bool = True, indices: torch.Tensor | None = None) -> None:
        """Set the parameter's `.grad` to the averaged gradient in the bucket view.

        Args:
            used: whether any worker has a gradient. If not, `.grad` is None, which optimizers skip.
            indices: the indices of a sparse gradient, of shape (sparse dimensions, entries).
        """
        own = self.parameter.grad
        view = self.view
        if not used:
            mean = None
        elif indices is not None:
            values = view[tuple(indices)]
            mean = torch.sparse_coo_tensor(
                indices, values, view.shape, is_coalesced=True, check_invariants=False
            )
        elif own is not None and own.requires_grad and not own.is_sparse:
            # The difference is zero, so the result has the mean's values and this worker's graph.
            with torch.enable_grad():
                mean = view + (own - own.detach())
        else:
            mean = view.detach() if self._kept is None else view.clone()
        self.parameter.grad = mean
        if mean is None or self.holds(mean):
            self.published = None
        else:
            self.published = mean
        if self._kept is not None:
            view.data.copy_(self._kept)
            self._kept = None


class FlatGradients:
    """Stores the gradients of `parameters` in flat vectors, with one vector per dtype.

    Args:
        as_in_torch: whether `.grad` must behave as in PyTorch, because a user script sees it.
            Otherwise, every `.grad` is its bucket view after `collect`, a missing gradient is zero,
            and `publish` is not needed.
    """

    def __init__(
        self, parameters: Sequence[nn.Parameter], allocate: Allocate, *, as_in_torch: bool
    ) -> None:
        self.listener: GradientListener | None = None
        self.factors: MutableMapping[int, DenseFactors] = weakref.WeakValueDictionary()
        """The objects that record the factors of gradients, by the id of the parameter."""
        self.copies = True
        """Whether gradients are copied into the vectors, which only an exchange of them needs."""
        self._as_in_torch = as_in_torch
        self.vectors, places = lay_out(parameters, allocate, keep_strides=as_in_torch)
        self.places = {id(place.tensor): place for place in places}
        self._slots = {key: _Slot(p, may_be_kept=as_in_torch) for key, p in self.places.items()}
        if not as_in_torch:
            for place in places:
                place.tensor.grad = place.view

    def zero(self) -> None:
        """Set all gradients to None, so that the next backward overwrites them."""
        for slot in self._slots.values():
            slot.parameter.grad = None

    def holds(self, parameter: torch.Tensor) -> bool:
        """Return whether `parameter.grad` is None or is still the tensor set by `publish`."""
        slot = self._slots.get(id(parameter))
        gradient = parameter.grad
        return (
            slot is None or gradient is None or gradient is slot.published or slot.holds(gradient)
        )

    def begin(self, samples: float) -> None:
        """Notify the listener that a backward pass with gradient synchronization is starting."""
        if self.listener is not None:
            self.listener.begin(samples)

    def arriving(self, parameter: torch.Tensor) -> None:
        """Prevent backward from accumulating into a gradient that may already be in flight.

        Call this before each accumulation. It matters if reentrant checkpoints share a weight.
        """
        if self.listener is None:
            return
        slot = self._slots.get(id(parameter))
        if slot is not None and slot.is_filled and not slot.has_second:
            # Backward must not add to memory that is in flight, so it starts a new gradient.
            parameter.grad = None
            slot.has_second = True

    def arrived(self, parameter: torch.Tensor, *, is_last: bool = True) -> None:
        """Copy a newly computed gradient into the flat vector while it is still in the CPU cache.

        Args:
            is_last: whether `begin` was called for this pass.
        """
        slot = self._slots.get(id(parameter))
        if slot is None or not parameter.numel():
            return
        if not self._as_in_torch:
            _refuse_sparse(parameter.grad)
        if self.listener is None or not is_last:
            self._follow_move(slot)
            slot.fill()
            # The model's code may still replace the gradient, so `collect` checks it again.
            slot.is_filled = self._as_in_torch
        elif slot.is_filled and self._as_in_torch:
            pass  # See `arriving`.
        # If a later user hook may still change the gradient, leave it for `collect`.
        elif not internals.has_later_hooks(parameter):
            self._fill(slot)
            self.listener.ready(slot.vector, slot.start)

    def _fill(self, slot: _Slot) -> None:
        is_blank = False
        if self.factors:
            factors = self.factors.get(id(slot.parameter))
            is_blank = factors is not None and factors.seal().is_blank
        self._follow_move(slot)
        slot.fill(is_blank=is_blank)

    def _follow_move(self, slot: _Slot) -> None:
        if not slot.has_moved:
            return
        # A script's `.grad` has its own storage object. Otherwise, the whole vector has moved, and
        # the exchange may still read its former memory.
        if self.copies and not self._as_in_torch:
            raise UserError(
                "the gradients were moved to shared memory during training, which `arignote train` "
                "does not support. Call share_memory() on a copy of the model instead."
            )
        slot.take_view()

    def some_values(self, parameter: torch.Tensor) -> torch.Tensor:
        """Return a small sample of a parameter's local gradient. Call this before `arrived`."""
        factors = self.factors.get(id(parameter))
        gradient = parameter.grad
        if factors is not None and factors.deferred is not None:
            return factors.deferred.missing[-1][0]
        if gradient is None or gradient.is_sparse:
            return torch.zeros(0, device="cpu")
        return gradient.detach().flatten()[:64]

    def collect(self) -> None:
        """Copy any remaining gradients, such as manually assigned ones, into the flat vectors.

        Raises:
            UserError: a gradient is sparse, which is only supported with `as_in_torch`.
        """
        for slot in self._slots.values():
            if self._as_in_torch:
                if not slot.is_filled:
                    self._fill(slot)
                continue
            gradient = slot.parameter.grad
            _refuse_sparse(gradient)
            if not slot.is_filled and (self.copies or gradient is None):
                self._fill(slot)
                if not slot.is_shown:
                    slot.parameter.grad = slot.view
            slot.is_filled = False

    def is_incomplete(self) -> bool:
        """Return whether any gradient is missing, sparse, or arrived after its exchange began.

        In that case, `publish` must communicate.
        """
        return any(
            slot.has_second or slot.parameter.grad is None or slot.parameter.grad.is_sparse
            for slot in self._slots.values()
        )

    def publish(self, comm: Communicator | None) -> None:
        """Set each parameter's `.grad` to the averaged gradient.

        Args:
            comm: pass it if `is_incomplete` was true on any worker. All ranks must then call this.
        """
        slots = list(self._slots.values())
        if comm is None:
            for slot in slots:
                if not slot.is_shown:
                    slot.show()
        else:
            _publish_incomplete(slots, comm)
        for slot in slots:
            slot.is_filled = slot.has_second = False


def _publish_incomplete(slots: Sequence[_Slot], comm: Communicator) -> None:
    """Set each `.grad` to the average when some gradients are missing, sparse or late.

    All ranks must call this.
    """
    # One all-reduce tells every worker which kind of gradient the others have for each parameter.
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
            # As in torch, a sum of gradients is only sparse if all of them are.
            sparse_dim = int(dimensions / sparse)
            slot.show(indices=_used_indices(slot, sparse_dim, comm))
        elif not slot.is_shown:
            slot.show(used=workers > 0)


def _refuse_sparse(gradient: torch.Tensor | None) -> None:
    if gradient is not None and gradient.is_sparse:
        raise UserError(
            f"sparse gradients are not supported, but a gradient of shape {tuple(gradient.shape)} "
            "is sparse. Create its layer with sparse=False."
        )


def _add_second_gradients(slot: _Slot, comm: Communicator) -> None:
    """Average and add the gradients that arrived after the exchange began.

    All ranks must call this.
    """
    own = slot.parameter.grad
    wide = torch.promote_types(slot.view.dtype, torch.float32)
    total = torch.zeros(slot.view.shape, dtype=wide, device="cpu")
    if slot.has_second and own is not None:
        total.copy_(own.detach().to_dense())
    comm.allreduce_(real(total).view(-1), _WHAT)
    slot.view.data.add_(total.div_(comm.size).to(slot.view))
    slot.show()


def _used_indices(slot: _Slot, dimensions: int, comm: Communicator) -> torch.Tensor:
    """Return the union of all workers' sparse gradient indices. All ranks must call this."""
    used = torch.zeros(slot.view.shape[:dimensions], device="cpu")
    if slot.parameter.grad is not None:
        indices = internals.sparse_parts(slot.parameter.grad)[0]
        used[tuple(indices.cpu())] = 1
    comm.allreduce_(used.view(-1), _WHAT)
    return used.nonzero().T.to(slot.view.device)
