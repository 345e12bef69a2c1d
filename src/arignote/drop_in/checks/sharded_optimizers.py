"""Reject optimizers that shard their update across workers when gradients are not averaged.

Under DDP all workers have the same gradients, so each may compute a part of the update and send it
to the others, as distributed Muon and ZeRO do. If the gradients are not averaged, each weight then
learns from one worker's samples.

Other optimizers communicate safely: they average the gradients themselves, or share a norm or a
preconditioner. So we inspect the effect of a step that calls collectives. The update is sharded if

1. some weights got the same update on all workers, although their gradients differed,
2. the collectives carried enough elements for that update, and
3. some worker sent too little data for its gradients to have contributed to that update.

Compressed gradients can look the same. So if the step also sent indices or raw bytes, or used
point-to-point transfers, subgroups or masked sums, we only warn.

The workers run this check in a few of the steps in which they already wait for each other. Sharding
that uses no gather, broadcast or all-reduce over all workers is left to `volume.py`.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import astuple, dataclass, field, replace
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor

from arignote.base import internals
from arignote.base.checksums import checksum_of
from arignote.base.log import logger
from arignote.drop_in.checks.payloads import Payload, dense_values
from arignote.drop_in.unsupported import equal_weights_rule, refuse
from arignote.replica.base import real
from arignote.replica.probe import sample
from arignote.replica.views import gradient_of
from arignote.session import schedule

if TYPE_CHECKING:
    from arignote.comm.base import Communicator
    from arignote.session.session import Session

# These thresholds are heuristics. tests/drop_in/ddp/user_scripts/communicating.py has scripts on
# both sides of them.
_QUIET_STEPS = 16
"""After this many steps without a collective, we stop sampling weights for a comparison."""
_TOLERANCE = 1e-3
"""Updates are the same if they differ by less than this fraction of their norm."""
_SMALL = 1 / 8
"""Traffic below this fraction of the update's size is assumed to be norms, losses or shapes."""
_BY_CHANCE = 1 / 64
"""This fraction of the updates may match by chance, as the signs of a short tensor can."""
_DESCRIPTION = 32
"""The most integers or bytes that a worker needs to describe a tensor's shape and owner."""
_WHOLE = 0.9
"""A worker that all-reduces its gradient sends this fraction of it; the rest may underflow."""
_COVERED = 0.7
_SHARED = 1 / 16
"""If each worker fills its own part of a summed tensor, at least `_COVERED` of the positions are
nonzero, and at most `_SHARED` of those on several workers. Equally dense sparsity masks overlap
more.
"""
_MARKS = 256
"""The number of positions that are compared in each summed tensor."""


class Verdict(Enum):
    """Whether an optimizer step sharded its update across the workers."""

    NO = auto()
    MAYBE = auto()
    YES = auto()


@dataclass
class Carried:
    """Counts of the tensor elements that one worker passed to collectives during a step."""

    summed: int = 0
    """Elements of all reductions since the backward pass began, as hooks may average gradients."""
    filled: int = 0
    """How many of the `summed` elements were nonzero on this worker."""
    marks: list[tuple[int, str]] = field(default_factory=list)
    """For each summed tensor, a stride, and a 1 for each nonzero element at that stride."""
    hidden: int = 0
    """Elements that could conceal gradients: indices, bytes, sends, and calls on subgroups."""
    handed: int = 0
    """Floating-point elements of the non-reducing collectives within the update."""
    own: int = 0
    """How many of the `handed` elements came from this worker and could be gradients."""


class Update(NamedTuple):
    """A summary of how an optimizer step changed one parameter on one worker."""

    elements: int
    nonzero_gradient: int
    gradient: int
    weights: int
    """The checksums of the gradient before the step, and of the weights after it."""
    change: list[float]
    """The norm of the change, and two weighted sums of it."""


class UpdateReport(NamedTuple):
    """One worker's collective traffic and parameter updates during an optimizer step.

    Under FSDP, a replica is a host, and each worker of that host has one shard.
    """

    replica: int
    shard: int
    carried: Carried
    updates: list[Update]


def verdict_of(reports: Sequence[UpdateReport]) -> Verdict:
    """Decide from all workers' reports whether the optimizer sharded its update."""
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
    if not common:
        return Verdict.NO
    summed, handed = reports[0].carried.summed, reports[0].carried.handed
    hidden = max(report.carried.hidden for report in reports)
    sent_all = all(
        filled[replica] + own[replica] >= _WHOLE * gradient[replica] for replica in gradient
    )
    descriptions = _DESCRIPTION * len(reports) * len(reports[0].updates)
    may_be_hidden = hidden > min(_SMALL * common, descriptions) or (hidden and sent_all)
    # Shards may be padded, at worst by one tensor per worker. If there is far more data, the
    # collectives have another purpose, and a few updates match by chance, as signs can.
    padding = 2 * len(reports)
    if summed >= common:
        has_gaps = any(filled[replica] < _WHOLE * gradient[replica] for replica in gradient)
        is_suspect = summed <= padding * common and has_gaps
        total = sum(filled.values())
        is_sure = total >= _COVERED * common and _filled_twice(reports) <= _SHARED * total
    else:
        # Muon may average the gradients of the embeddings, and shard only the other weights.
        rest = common - summed
        is_enough = any(rest <= count <= padding * rest for count in (handed, hidden))
        is_suspect = is_enough and min(own.values()) < rest
        # If all weights are sent, large sums may have carried their gradients in compressed form.
        may_be_summed = summed > _SMALL * common and handed >= common
        is_sure = _BY_CHANCE * common < rest <= handed and not may_be_summed
    if not is_suspect:
        return Verdict.NO
    return Verdict.YES if is_sure and not may_be_hidden else Verdict.MAYBE


def _filled_twice(reports: Sequence[UpdateReport]) -> int:
    """Estimate how many positions of the summed tensors were nonzero on more than one worker."""
    total = 0
    for marks in zip(*(report.carried.marks for report in reports), strict=False):
        places = zip(*(text for _, text in marks), strict=False)
        total += marks[0][0] * sum(1 for place in places if place.count("1") > 1)
    return total


def _is_common(updates: Sequence[Update]) -> bool:
    """Return whether all workers got the same update although their gradients differed."""
    norm = updates[0].change[0]
    if not norm or len({update.gradient for update in updates}) == 1:
        return False
    if len({update.weights for update in updates}) == 1:
        return True
    return all(
        math.dist(update.change, updates[0].change) <= _TOLERANCE * norm for update in updates
    )


class DividedUpdates:
    """Watches all optimizers of a process and detects updates that are sharded across workers.

    Args:
        comm: a communicator that includes all workers.
        sessions: returns the sessions whose rules exchange weights, in the same order on all ranks.
    """

    def __init__(self, comm: Communicator, sessions: Callable[[], list[Session]]) -> None:
        self._comm = comm
        self._sessions = sessions
        self._carried = Carried()
        self._has_updated = False
        self._has_warned = False
        self._place = ""
        """The call site of the collective that most likely shards the current update, if any."""
        self._largest = False, 0
        self._steps = 0
        """The number of updates with collectives so far."""
        self._looks_for = 0
        """The number of upcoming updates for which to sample the weights."""
        self._weights: list[Tensor] = []
        self._gradients: list[tuple[int, int]] = []

    def on_pass(self) -> None:
        """Reset the traffic counts at the start of the first backward pass after an update."""
        if self._has_updated:
            self._has_updated = False
            self._carried = Carried()

    def after_backward(self) -> None:
        """Reset the statistics of the current optimizer step if its closure ran a backward pass."""
        if self._place:
            self._forget_update()
        if self._weights:
            self._read_gradients()

    def before_update(self) -> None:
        """Sample the weights and gradients before an optimizer step, if a comparison is due."""
        if self._looks_for and not self._is_updating():
            self._weights = self._read_weights()
            self._read_gradients()

    def note(self, name: str, payload: Payload, place: Callable[[], str]) -> None:
        """Count the tensor elements in a collective that involves all workers."""
        carried = self._carried
        is_updating = self._is_updating()
        if payload.is_sum:
            carried.summed += payload.elements
            carried.filled += sum(map(_nonzero if self._looks_for else torch.numel, payload.given))
            if self._looks_for:
                carried.marks += map(_marks, payload.given)
        elif is_updating:
            tensors = payload.given or payload.written
            if any(tensor.is_floating_point() for tensor in tensors):
                carried.handed += payload.elements
                if self._weights and not self._are_weights(payload.written):
                    # A worker that has nothing to contribute to this call often sends zeros.
                    carried.own += sum(
                        tensor.numel() for tensor in payload.given if _nonzero(tensor)
                    )
            else:
                carried.hidden += payload.elements
        # All workers must count the same steps, and only these calls have the same size on all.
        is_alike = name.startswith(("all_reduce", "all_gather", "broadcast"))
        # If a sum averages some of the gradients, the sharding is in the other collective.
        weight = not payload.is_sum and payload.elements > _DESCRIPTION, payload.elements
        if (
            is_updating
            and is_alike
            and payload.elements > self._comm.size
            and weight > self._largest
        ):
            self._largest = weight
            self._place = place()

    def note_among_some(self, payload: Payload) -> None:
        """Count the tensor elements in a point-to-point send or a collective on a subgroup."""
        self._carried.hidden += payload.elements

    def after_update(self, optimizer: torch.optim.Optimizer) -> None:
        """Check whether the optimizer step that just ended sharded its update across workers.

        All ranks must call this if the step called a collective.

        Raises:
            UserError: the optimizer shards its update.
        """
        self._has_updated = True
        if not (self._place or self._looks_for) or self._is_updating():
            return
        place = self._place
        verdict = Verdict.NO
        if place:
            self._steps += 1
            if _is_due(self._steps):
                verdict = self._compare()
            self._looks_for = _QUIET_STEPS if _is_due(self._steps + 1) else 0
        else:
            self._looks_for -= 1
        self._weights = []
        self._forget_update()
        if verdict is Verdict.YES:
            refuse(
                f"an optimizer that shards its update across workers ({type(optimizer).__name__} "
                f"calls {place}), because each weight would learn from only some of the samples",
                f"Use {equal_weights_rule()} instead, which averages the gradients before the "
                "update.",
            )
        if verdict is Verdict.MAYBE and self._comm.rank == 0 and not self._has_warned:
            self._has_warned = True
            logger.warning(
                f"{type(optimizer).__name__} calls {place}, so it may be sharding its update "
                "across workers. Unless it averages the gradients itself, each weight learns from "
                f"only some of the samples. Use {equal_weights_rule()} to average the gradients "
                "before the update."
            )

    def _forget_update(self) -> None:
        self._place = ""
        self._largest = False, 0
        self._carried = replace(self._carried, handed=0, own=0)

    def _is_updating(self) -> bool:
        return any(session.is_updating for session in self._sessions())

    def _trained(self) -> list[Tensor]:
        return [parameter for session in self._sessions() for parameter in session.replica.trained]

    def _are_weights(self, tensors: Sequence[Tensor]) -> bool:
        """Return whether any of `tensors` shares its storage with a trainable parameter."""
        return not _storages(self._trained()).isdisjoint(_storages(tensors))

    def _read_weights(self) -> list[Tensor]:
        return [_sample(parameter) for parameter in self._trained()]

    def _read_gradients(self) -> None:
        self._gradients = []
        for gradient in map(gradient_of, self._trained()):
            values = torch.zeros(0, device="cpu") if gradient is None else dense_values(gradient)
            self._gradients.append((_nonzero(values), checksum_of([_sample(values)])))

    def _compare(self) -> Verdict:
        """Decide from all workers' reports if this step was sharded. All ranks must call this."""
        comm = self._sessions()[0].comm
        own = [comm.rank, comm.peers[0].rank, astuple(self._carried), self._updates()]
        everyone: list[Any] = self._comm.allgather_object(own, "the comparison of the updates")
        reports = [
            UpdateReport(replica, shard, Carried(*carried), [Update(*fields) for fields in updates])
            for replica, shard, carried, updates in everyone
        ]
        # A worker that has skipped steps may have stopped taking samples at another time.
        return verdict_of(reports) if all(report.updates for report in reports) else Verdict.NO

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
            summary = [float(total) for total in sums]
            updates.append(Update(tensor.numel(), *gradient, checksum_of([after]), summary))
        return updates


def _is_due(step: int) -> bool:
    """Return whether this step should be checked for sharding. The first step never is."""
    return step > 1 and schedule.is_due(step)


def _nonzero(tensor: Tensor) -> int:
    return int((tensor != 0).sum())


def _marks(tensor: Tensor) -> tuple[int, str]:
    stride = tensor.numel() // _MARKS | 1  # An even stride could hit only a few columns.
    is_filled = tensor.detach().reshape(-1)[::stride] != 0
    return stride, "".join("1" if flag else "0" for flag in is_filled.tolist())


def _storages(tensors: Sequence[Tensor]) -> set[int]:
    parts = (part for tensor in tensors for part in internals.plain_parts(tensor))
    return {part.untyped_storage().data_ptr() for part in parts if part.numel()}


def _sample(tensor: Tensor) -> Tensor:
    return sample(real(tensor.detach())).to("cpu", torch.float64, copy=True)
