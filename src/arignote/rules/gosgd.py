"""GoSGD: gossip SGD, in which each worker occasionally pushes its weights to a random peer.

After each step, a worker applies the first line to every message (x_r, w_r) that has arrived, and
then runs the second line with probability p:

    x_i <- (w_i x_i + w_r x_r) / (w_i + w_r),    w_i <- w_i + w_r
    w_i <- w_i / 2,    send (x_i, w_i) to a uniformly random j != i

    x_i  a worker's weights                                       replica.parameters
    w_i  its gossip weight in the consensus; 1/n at the start     GOSGD.weight
    p    probability of a push after a step                       options.p

    consensus: sum_i w_i x_i, with sum_i w_i = 1 at all times, including messages in flight

Blot, Picard, Cord, Thome, arXiv 1611.09726; Blot, Picard, Thome, Cord, arXiv 1804.01852.
Unlike in the papers, a push is skipped (and counted) if two earlier messages are still being sent,
or if w_i is below 1e-30, since repeated halving would underflow. With a lossy codec, the sender
keeps the compression error, which preserves sum_i w_i x_i. Workers that have finished training
receive no more messages.

The default p is 0.2, because small runs hardly mix with Theano-MPI's 0.01. Theano-MPI's workers
also drew the same random numbers, and could hang when two pushed to each other. Here each worker
has a separate generator and never waits for a peer.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from arignote.config.spec import Probability
from arignote.rules.base import RuleOptions, on_host
from arignote.rules.gossip import Gossip, mix

if TYPE_CHECKING:
    from arignote.comm.messages import PeerMessage
    from arignote.exchange.vector_messages import Array, VectorMailbox
    from arignote.replica.base import Replica

LEAST_WEIGHT = 1e-30


def mixed_in(weight: float, theirs: float) -> tuple[float, float]:
    """Return the fraction by which to move toward a peer's model, and the summed gossip weight."""
    return theirs / (weight + theirs), weight + theirs


class GOSGDOptions(RuleOptions):
    """Options of the `gosgd` rule (gossip SGD)."""

    asynchronous = True

    p: Probability = 0.2
    """The probability that a worker sends its weights to another worker after a step."""

    @property
    def steps_apart(self) -> float:
        return 1 / self.p


class GOSGD(Gossip):
    """Gossip SGD, in which workers push their weights to random peers without waiting."""

    name = "gosgd"
    options_type = GOSGDOptions
    options: GOSGDOptions

    weight = 1.0
    """This worker's gossip weight (w_i), which is its share of the averaged model."""

    def start(self, replica: Replica) -> None:
        super().start(replica)
        self.weight = 1 / self.comm.size

    def receive(
        self, box: VectorMailbox, message: PeerMessage, theirs: list[Array], mine: list[Array]
    ) -> None:
        """Mix a peer's weights into this worker's weights, and record the message's staleness."""
        weight, steps, *_ = message.numbers
        part, self.weight = mixed_in(self.weight, weight)
        mix(mine, theirs, part)
        self.recorder.note("staleness", abs(self.steps - steps))

    def send_due(self, box: VectorMailbox) -> None:
        if self._random.random() >= self.options.p:
            return
        to = self.pick(box)
        if to is None:
            return
        skipped = box.full or self.weight < LEAST_WEIGHT
        self.recorder.note("skipped_pushes", float(skipped))
        if skipped:
            return
        with on_host(self._replica.parameters) as mine:
            self.send_half(box, to, [self.weight / 2, self.steps], mine)
        self.weight /= 2
        self.recorder.exchanges += 1

    def share(self) -> float:
        # `Rule.average` expects weights whose mean over the workers is 1.
        (total,) = self.comm.allreduce_scalars(
            [self.weight], "the sum of the workers' gossip weights"
        )
        return float(self.weight * self.comm.size / total)

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "weight": self.weight}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self.weight = float(state["weight"])

    def merge_state_dicts(self, states: Sequence[dict[str, Any]]) -> None:
        super().merge_state_dicts(states)
        # The number of workers has changed, and all of them start from the consensus.
        self.weight = 1 / self.comm.size
