"""Refuse an optimizer that divides its work among the workers, if their gradients differ.

Under DDP all workers have the same gradients, so each may compute a part of the update and send it
to the others, as distributed Muon and ZeRO do. If the gradients are not averaged, each weight then
learns from one worker's samples.

Other optimizers communicate rightly: they average the gradients themselves, or share a norm or a
preconditioner. So we look at what a step with collectives has done. It has divided its work if

1. some weights got the same update on all workers, although their gradients differed,
2. the collectives carried enough elements for that update, and
3. a worker has sent too little for its gradient of these weights to be part of it.

The workers compare that in a few of the steps in which they have waited for each other anyway.
Divisions that this misses, as within subgroups or in buffers of bytes, are left to `volume.py`.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import astuple, dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor

from arignote.base import internals
from arignote.base.checksums import checksum_of
from arignote.ddp.payloads import Payload, dense_values
from arignote.ddp.refusals import equal_weights_rule, refuse
from arignote.replica.base import real
from arignote.replica.probe import sample
from arignote.replica.views import gradient_of

if TYPE_CHECKING:
    from arignote.comm.base import Communicator
    from arignote.session.session import Session

# No measurement set these numbers. tests/ddp/user_scripts/communicating.py has scripts on both
# sides of them.
_FIRST_LOOKS = 4
"""We look at the first steps with collectives, since optimizers may take turns, and then at each
power of two. The very first one shows only afterward that it had any."""
_QUIET_STEPS = 16
"""After so many steps without a collective, we stop preparing for a look."""
_TOLERANCE = 1e-3
"""Updates are the same if they differ by less than this part of their norm."""
_SMALL_SUMS = 1 / 8
"""Sums with less than this part of the update's elements are norms or losses."""
_PADDED = 0.6
"""A worker that fills only its own part of a sum has at most half of its gradient's entries there.
One that sums its gradient has all, but for those that underflow in 16 bits."""
_INDICES = (torch.int16, torch.int32, torch.int64)


@dataclass
class Carried:
    """The elements in one worker's collectives."""

    summed: int = 0
    """Those of all sums since the backward pass began, because hooks may average gradients too."""
    filled: int = 0
    """How many of them were not zero on this worker."""
    handed: int = 0
    """Those of the other collectives within the update."""
    own: int = 0
    """How many of them came from this worker, and could be gradients."""
    has_indices: bool = False
    """Whether indices were among them, so that all gradients may have come in a sparse form."""


class Update(NamedTuple):
    """What a step has done to one tensor on one worker, judged by some of its elements."""

    elements: int
    nonzero_gradient: int
    gradient: int
    weights: int
    """The checksums of the gradient before the step, and of the weights after it."""
    change: list[float]
    """The norm of the change, and two weighted sums of it."""


class Report(NamedTuple):
    """One worker's step. Under FSDP a replica is a host, and each of its workers has a shard."""

    replica: int
    shard: int
    carried: Carried
    updates: list[Update]


def is_divided(reports: Sequence[Report]) -> bool:
    """Return whether the three conditions at the top of this file hold."""
    by_shard = defaultdict(list)
    for report in reports:
        by_shard[report.shard].append(report)
    common = 0
    gradient: dict[int, int] = defaultdict(int)
    for peers in by_shard.values():
        for updates in zip(*(peer.updates for peer in peers), strict=False):
            if _is_common(updates):
                common += updates[0].elements
                for peer, update in zip(peers, updates, strict=True):
                    gradient[peer.replica] += update.nonzero_gradient
    filled: dict[int, int] = defaultdict(int)
    own: dict[int, int] = defaultdict(int)
    for report in reports:
        filled[report.replica] += report.carried.filled
        own[report.replica] += report.carried.own
    carried = reports[0].carried
    if not common or carried.has_indices:
        return False
    # Parts may be padded, at worst with one tensor for each worker. If there is far more, the
    # collectives serve something else, and a few updates are equal by chance, as signs can be.
    most = 2 * len(reports) * common
    if carried.summed > _SMALL_SUMS * common:
        is_padded = any(filled[one] < _PADDED * gradient[one] for one in gradient)
        return common <= carried.summed <= most and is_padded
    return common <= carried.handed <= most and min(own.values()) < common


def _is_common(updates: Sequence[Update]) -> bool:
    """Return whether different gradients have led to the same update."""
    norm = updates[0].change[0]
    if not norm or len({update.gradient for update in updates}) == 1:
        return False
    if len({update.weights for update in updates}) == 1:
        return True
    return all(math.dist(one.change, updates[0].change) <= _TOLERANCE * norm for one in updates)


class DividedUpdates:
    """Follows the steps of all optimizers of a process.

    Args:
        comm: has all workers.
        sessions: returns those whose rules exchange weights, in the same order on all workers.
    """

    def __init__(self, comm: Communicator, sessions: Callable[[], list[Session]]) -> None:
        self._comm = comm
        self._sessions = sessions
        self._carried = Carried()
        self._has_updated = False
        self._place = ""
        """The largest collective of the running update, if it has one."""
        self._largest = 0
        self._steps = 0
        """The number of updates with collectives so far."""
        self._looks_for = 0
        """For how many further updates we take samples."""
        self._weights: list[Tensor] = []
        self._gradients: list[tuple[int, int]] = []

    def on_pass(self) -> None:
        """A backward pass begins."""
        if self._has_updated:
            self._has_updated = False
            self._carried = Carried()

    def after_backward(self) -> None:
        """A backward pass has ended. If a closure has made it, the real update begins only now."""
        if self._place:
            self._forget_update()
        if self._weights:
            self._read_gradients()

    def before_update(self) -> None:
        """An optimizer's step begins."""
        if self._looks_for and not self._is_updating():
            self._weights = self._read_weights()
            self._read_gradients()

    def note(self, name: str, payload: Payload, place: Callable[[], str]) -> None:
        """A collective of all workers begins."""
        carried = self._carried
        is_updating = self._is_updating()
        if payload.is_sum:
            carried.summed += payload.elements
            carried.filled += sum(map(_nonzero if self._looks_for else torch.numel, payload.given))
        elif is_updating:
            tensors = payload.given or payload.written
            if any(one.is_floating_point() for one in tensors):
                carried.handed += payload.elements
                if self._weights and not self._are_weights(payload.written):
                    # A worker that has no part in this turn often sends zeros.
                    carried.own += sum(one.numel() for one in payload.given if _nonzero(one))
            elif any(one.dtype in _INDICES and one.numel() > 1 for one in tensors):
                carried.has_indices = True
        # All workers must count the same steps, and only these calls have one size on all.
        is_alike = name.startswith(("all_reduce", "all_gather", "broadcast"))
        if is_updating and is_alike and payload.elements > max(self._largest, self._comm.size):
            self._largest = payload.elements
            self._place = place()

    def after_update(self, optimizer: torch.optim.Optimizer) -> None:
        """An optimizer has changed the weights; collective if it has called a collective itself.

        Raises:
            UserError: it divides its work.
        """
        self._has_updated = True
        if not (self._place or self._looks_for) or self._is_updating():
            return
        place = self._place
        is_refused = False
        if place:
            self._steps += 1
            is_refused = _is_due(self._steps) and self._compare()
            self._looks_for = _QUIET_STEPS * _is_due(self._steps + 1)
        else:
            self._looks_for -= 1
        self._weights = []
        self._forget_update()
        if is_refused:
            refuse(
                f"an optimizer that divides its work among the workers, as "
                f"{type(optimizer).__name__} does with {place}, since each weight would learn from "
                "only some of the samples",
                f"use {equal_weights_rule()}, which averages the gradients first",
            )

    def _forget_update(self) -> None:
        self._place = ""
        self._largest = 0
        self._carried = Carried(self._carried.summed, self._carried.filled)

    def _is_updating(self) -> bool:
        return any(session.is_updating for session in self._sessions())

    def _trained(self) -> list[Tensor]:
        return [one for session in self._sessions() for one in session.replica.trained]

    def _are_weights(self, tensors: Sequence[Tensor]) -> bool:
        """Return whether one of them is a weight, or a part of one."""
        return not _storages(self._trained()).isdisjoint(_storages(tensors))

    def _read_weights(self) -> list[Tensor]:
        return [_sample(one) for one in self._trained()]

    def _read_gradients(self) -> None:
        self._gradients = []
        for gradient in map(gradient_of, self._trained()):
            values = torch.zeros(0, device="cpu") if gradient is None else dense_values(gradient)
            self._gradients.append((_nonzero(values), checksum_of([_sample(values)])))

    def _compare(self) -> bool:
        """Return whether this step has divided its work; collective."""
        comm = self._sessions()[0].comm
        own = [comm.rank, comm.peers[0].rank, astuple(self._carried), self._updates()]
        everyone: list[Any] = self._comm.allgather_object(own, "the comparison of the updates")
        reports = [
            Report(replica, shard, Carried(*carried), [Update(*one) for one in updates])
            for replica, shard, carried, updates in everyone
        ]
        # A worker that has skipped steps may have stopped taking samples at another time.
        return all(report.updates for report in reports) and is_divided(reports)

    def _updates(self) -> list[Update]:
        trained = self._trained()
        if len(trained) != len(self._weights):
            return []
        updates = []
        for tensor, before, gradient in zip(trained, self._weights, self._gradients, strict=True):
            after = _sample(tensor)
            change = (after - before).nan_to_num(0, 0, 0)
            angles = torch.arange(len(change), dtype=change.dtype, device=change.device)
            sums = [change.norm(), change @ angles.cos(), change @ angles.sin()]
            summary = [float(one) for one in sums]
            updates.append(Update(tensor.numel(), *gradient, checksum_of([after]), summary))
        return updates


def _is_due(step: int) -> bool:
    return step > 1 and (step <= _FIRST_LOOKS or step.bit_count() == 1)


def _nonzero(tensor: Tensor) -> int:
    return int((tensor != 0).sum())


def _storages(tensors: Sequence[Tensor]) -> set[int]:
    parts = (part for tensor in tensors for part in internals.plain_parts(tensor))
    return {part.untyped_storage().data_ptr() for part in parts if part.numel()}


def _sample(tensor: Tensor) -> Tensor:
    return sample(real(tensor.detach())).to("cpu", torch.float64, copy=True)
