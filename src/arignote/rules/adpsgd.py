"""AD-PSGD: each worker asynchronously averages its weights with a random peer while it trains.

After every H-th step, worker i picks a peer j, unless its last request is still unanswered:

    i sends s = x_i, its current weights, which j handles in its next step
    j:  d = (s - x_j) / 2,    x_j <- x_j + d,    sends d
    i:  x_i <- x_i - d, when it arrives

    x_i  a worker's weights                            replica.parameters
    H    local steps between requests                  options.period

Lian, Zhang, Zhang, Liu, arXiv 1710.06952. In the paper, both workers average atomically, and a
bipartite graph prevents deadlocks. Here no worker waits, so any worker may ask any other: i keeps
training and answering requests between sending s and receiving d. Both workers still move by the
same d, so the sum of all workers' weights is preserved, even with a lossy codec (d is then the
decoded value). If x_i does not change in the meantime, both workers end at the mean.

Requests can cross. If i and j ask each other and both answer, they reach the mean, and the answers
then move them just as far again. They would have swapped their weights without getting any closer.
To prevent this, only the lower rank's request counts. Both workers can detect the case, because
messages between two ranks arrive in order: each receives a request from the peer whose answer it is
waiting for.

The consensus model, which is validated and saved, is the unweighted mean.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from arignote.base.jit import jit
from arignote.config.spec import Period
from arignote.rules.base import RuleOptions, on_host
from arignote.rules.gossip import Gossip

if TYPE_CHECKING:
    from arignote.comm.messages import PeerMessage
    from arignote.exchange.vector_messages import Array, VectorMailbox

_REQUEST = 0.0
_ANSWER = 1.0


@jit
def half_difference_(theirs: Array, mine: Array, half: float) -> None:
    """Replace `theirs` in place with `half * (theirs - mine)`. All arguments share one dtype."""
    for i in range(theirs.size):
        theirs[i] = half * (theirs[i] - mine[i])


class ADPSGDOptions(RuleOptions):
    """Options of the `adpsgd` rule (asynchronous pairwise weight averaging)."""

    asynchronous = True

    period: Period = 1
    """The number of steps that a worker takes before it starts the next weight averaging with
    another worker."""


class ADPSGD(Gossip):
    """Asynchronous decentralized SGD, in which a worker asks a random peer to average weights."""

    name = "adpsgd"
    options_type = ADPSGDOptions
    options: ADPSGDOptions
    answered = True
    loops = (half_difference_,)

    asked: int | None = None
    """The rank of the peer that has not yet answered this worker's request, if any."""

    def send_due(self, box: VectorMailbox) -> None:
        """Send an averaging request to a random peer if one is due and no answer is pending."""
        if self.steps % self.options.period:
            return
        to = self.pick(box)
        if to is None:
            return
        skipped = self.asked is not None or box.full
        self.recorder.note("skipped_pushes", float(skipped))
        if not skipped:
            self.asked = to
            with on_host(self._replica.parameters) as mine:
                self.send(box, to, [_REQUEST, self.steps], mine)

    def has_weights(self, message: PeerMessage) -> bool:
        return bool(message.numbers[0] == _REQUEST)

    def receive(
        self, box: VectorMailbox, message: PeerMessage, theirs: list[Array], mine: list[Array]
    ) -> None:
        """Answer a peer's averaging request, or apply the answer to this worker's request."""
        kind, steps, *_ = message.numbers
        if kind == _ANSWER:
            self.asked = None
            for own, change in zip(mine, theirs, strict=True):
                own -= change
            self.recorder.note("staleness", self.steps - steps)
            self.recorder.exchanges += 1
            return
        if self.asked == message.source:
            # The two requests have crossed, and only the lower rank's request counts.
            if self.comm.rank < message.source:
                return
            self.asked = None
        for other, own in zip(theirs, mine, strict=True):
            half_difference_(other, own, own.dtype.type(0.5))
        # Both workers must move by the same d, so apply d as the peer will decode it.
        changes = self.send(box, message.source, [_ANSWER, steps], theirs)
        for own, change in zip(mine, changes, strict=True):
            own += change

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self.asked = None
