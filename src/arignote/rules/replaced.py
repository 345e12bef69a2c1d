"""Synchronize weights that the script replaced between steps, such as by loading a checkpoint.

A rule would otherwise mistake loaded weights for a training update. The entry point therefore
reports the replaced tensors (`Driver.note_replaced`), and the rule resets its state for them. If
only some workers replaced a tensor, it is copied to the other workers. If workers replaced it with
different values, those values are averaged.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from arignote.base.lazy import torch
from arignote.base.log import session_logger
from arignote.rules import bulk

if TYPE_CHECKING:
    from arignote.comm.base import Communicator
    from arignote.exchange.vector_messages import Array
    from arignote.replica.base import Replica

_WHAT = "the synchronization of weights that the script replaced"
# Chosen for the Lookahead optimizer in `test_replaced.py`, not tuned by measurement.
_ALIKE = 8
"""Changes count as similar in size if the largest is less than this many times the smallest."""


class Part(NamedTuple):
    """The location of one tensor within the flat vectors of `replica.parameters`."""

    vector: int
    start: int
    stop: int

    def of(self, vectors: Sequence[torch.Tensor]) -> torch.Tensor:
        """Return a view of this part of `vectors`."""
        return vectors[self.vector][self.start : self.stop]


type Values = "dict[Part, torch.Tensor]"


class Replacements(dict[Part, "torch.Tensor"]):
    """The new values of tensors that this worker's script replaced, pending synchronization."""

    edit_size = 0.0
    """The size of the largest change that the script has lately made between two steps, whether or
    not that counted as a replacement. It is infinite if the weights did not stay similar."""


def parts_of(replica: Replica) -> list[Part]:
    """Return each trained tensor's location in the flat vectors, in `replica.shapes` order."""
    parts: list[Part] = []
    for number, shapes in enumerate(replica.shapes):
        ends = accumulate((shape.numel() for shape in shapes), initial=0)
        parts += [Part(number, start, stop) for start, stop in pairwise(ends)]
    return parts


def read(vectors: Sequence[torch.Tensor], parts: Iterable[Part]) -> Values:
    """Return copies of the given slices of the flat `vectors`."""
    return {part: part.of(vectors).clone() for part in parts}


def current(replica: Replica, parts: Iterable[Part], *, lasting: bool) -> Values:
    """Return the current values of the given parameters, avoiding GPU copies where possible.

    Args:
        lasting: whether to return copies. Otherwise, the values may be views of the weights.
    """
    if not replica._is_in_place:
        return read(replica.parameters, parts)
    tensors = _tensors_of(replica)
    values = {}
    for part in parts:
        tensor = tensors[part].detach()
        if lasting or not tensor.is_contiguous():
            tensor = tensor.to("cpu", copy=True, memory_format=torch.contiguous_format)
        values[part] = tensor.view(-1)
    return values


def _tensors_of(replica: Replica) -> Values:
    return dict(zip(parts_of(replica), replica._tensors(), strict=True))


def write(vectors: Sequence[torch.Tensor], values: Values) -> None:
    """Copy each tensor in `values` into its slice of the flat `vectors`."""
    for part, value in values.items():
        part.of(vectors).copy_(value)


def means_of(
    own: Values, replica: Replica, comm: Communicator, room: Values | None = None
) -> tuple[Values, list[Part]]:
    """Average each tensor over the workers that provide a value for it. All ranks must call this.

    Args:
        room: existing tensors in which to store the means, which saves memory.

    Returns:
        The means, and the parts for which at least one worker provided no value.
    """
    from arignote.base.checksums import checksum_of

    # Checksums show who has which part, and whether the values are equal, without sending them.
    checksums = [[*part, checksum_of([value])] for part, value in own.items()]
    holders: dict[Part, dict[int, int]] = {}
    for rank, theirs in enumerate(comm.allgather_object(checksums, _WHAT)):
        for *place, checksum in theirs:
            holders.setdefault(Part(*place), {})[rank] = checksum
    means: Values = {}
    terms = []
    for part in sorted(holders):
        senders = list(holders[part])
        if len(set(holders[part].values())) == 1:
            if len(senders) == comm.size:
                means[part] = own[part]
                continue
            # Averaging equal values could round them, so only one worker contributes.
            senders = [min(senders)]
        means[part] = room[part] if room else torch.empty_like(part.of(replica.parameters))
        added = own[part] if comm.rank in senders else None
        terms.append(bulk.Term(added, len(senders), means[part]))
    bulk.average_(terms, comm, _WHAT)
    lacking = [part for part in means if len(holders[part]) < comm.size]
    return means, lacking


def share(
    starts: Replacements, replica: Replica, comm: Communicator, into: Sequence[torch.Tensor] = ()
) -> Values:
    """Agree on common starting values for the replaced tensors. All ranks must call this.

    Workers that did not replace a tensor receive its current value from the workers that did.

    Args:
        starts: the new values of the tensors that this worker has replaced.
        into: vectors whose parts may be overwritten with the result.
    """
    _drop_borderline_edits(starts, comm)
    room = {part: part.of(into) for part in parts_of(replica) if into}
    agreed, lacking = means_of(starts, replica, comm, room)
    if lacking:
        _hand_on(lacking, starts, replica, comm)
        if comm.rank == 0:
            session_logger.warning(
                "only some workers loaded or replaced their weights, so Arignote copied the "
                "trainable parameters to the other workers. To replace frozen parameters and "
                "buffers too, load the weights on all workers."
            )
    return agreed


def _hand_on(parts: Sequence[Part], starts: Values, replica: Replica, comm: Communicator) -> None:
    """Send the mean weights of the workers that replaced `parts` to all other workers.

    All ranks must call this.
    """
    from arignote.replica.base import overwrite

    weights = current(replica, parts, lasting=False)
    trained = {part: values for part, values in weights.items() if part in starts}
    means, _ = means_of(trained, replica, comm, weights)
    tensors = _tensors_of(replica)
    for part, mean in means.items():
        overwrite(tensors[part], mean.view(tensors[part].shape))
    replica.publish_parameters()


def _drop_borderline_edits(starts: Replacements, comm: Communicator) -> None:
    """Ignore replacements that only some workers detected, if all made edits of similar size.

    The same edit, such as a Lookahead step, can be just above the detection threshold on one worker
    and just below it on another. Treating it as a checkpoint load would discard the second worker's
    progress.
    """
    sizes, parts = zip(*comm.allgather_object([starts.edit_size, list(starts)], _WHAT), strict=True)
    if not 0 < max(sizes) < _ALIKE * min(sizes):
        return
    of_all = set.intersection(*({Part(*place) for place in theirs} for theirs in parts))
    for part in starts.keys() - of_all:
        del starts[part]


def is_clipping(old: Array, new: Array) -> bool:
    """Return whether `new` is `old`, clipped to a lower bound, an upper bound, or both."""
    raised = new[new > old]
    lowered = new[new < old]
    # Clipping raises values only to the lower bound, and lowers them only to the upper one.
    low = raised.min() if len(raised) else -np.inf
    high = lowered.max() if len(lowered) else np.inf
    return bool(low < high and np.ptp(new) > 0 and np.array_equal(old.clip(low, high), new))
