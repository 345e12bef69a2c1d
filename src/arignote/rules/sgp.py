"""SGP (stochastic gradient push): in every step, each worker pushes its weights to one peer.

Step k of worker i of n, whose replica holds z_i = x_i / w_i, where its gradient is computed:

    x_i <- x_i + (what the optimizer changes at z_i)
    send (x_i / 2, w_i / 2) to (i + h) mod n,    keep the other half
    x_i <- x_i + x_r,    w_i <- w_i + w_r        from the message of step k - tau of (i - h') mod n
    z_i <- x_i / w_i

    z_i  the replica                                                  replica.parameters
    w_i  its push-sum weight; 1 at the start                          SGP.weight
    h    2^(k mod (floor(log2(n - 1)) + 1)); h' is that of k - tau    hop
    tau  steps by which messages are late                             options.overlap

    consensus: (1/n) sum_i x_i, with sum_i w_i = n, including messages in flight

Assran, Loizou, Ballas, Rabbat, arXiv 1811.10792: push-sum over the directed exponential graph with
one peer. x is not stored, because z and w determine it, and a message contains (z, w/2). Unlike in
the paper, a message is mixed in after exactly tau steps instead of at most tau, so the result does
not depend on worker speed. With tau = 0, all w_i are 1 at the end of every step. Gradients are not
weighted by sample count, unless `--shares` scales the steps. With a lossy codec, the sender keeps
the compression error.

At a checkpoint, in-flight messages are received and saved, but only mixed in when they are due, so
saving does not affect training. Each worker has up to tau + 1 vectors in flight.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import Field

from arignote.base.lazy import torch
from arignote.rules.base import RuleOptions, StepInput, on_host
from arignote.rules.consensus import restored
from arignote.rules.gossip import PeerToPeer, keep_newer, mix
from arignote.rules.periodic import Lockstep

if TYPE_CHECKING:
    from arignote.comm.messages import PeerMessage
    from arignote.exchange.vector_messages import Array
    from arignote.replica.base import Replica


def hop(step: int, workers: int) -> int:
    """Return the peer's rank offset for `step`, cycling through powers of two below `workers`."""
    distances = (workers - 1).bit_length()
    return 1 << (step % distances)


def stretch_(z: torch.Tensor, before: torch.Tensor, weight: float) -> None:
    """Divide the optimizer's update `z - before` by `weight` in place, overwriting `before`."""
    # `before` is overwritten with the change, so that no further vector is allocated.
    torch.sub(z, before, out=before)
    z.add_(before, alpha=1 / weight - 1)


@dataclass
class Flight:
    """An incoming message that is in flight, or has arrived but is not yet due to be mixed in."""

    step: int
    incoming: PeerMessage | None
    weight: float = 0.0
    vectors: Sequence[Array] = ()
    """The received vectors. They are copied if the message arrives before it is due."""
    generation: int = 0
    """The generation of its weights; see `gossip.py`."""


class SGPOptions(RuleOptions):
    """Options of the `sgp` rule (stochastic gradient push)."""

    overlap: Annotated[int, Field(ge=0, le=64)] = 0
    """The number of steps by which a message from another worker may be late (tau in the SGP
    paper). With 0, a worker waits for the message in every step."""


class SGP(Lockstep, PeerToPeer):
    """Stochastic gradient push."""

    name = "sgp"
    options_type = SGPOptions
    options: SGPOptions

    weight = 1.0
    """The push-sum weight w_i."""

    def start(self, replica: Replica) -> None:
        super().start(replica)
        self._flights: deque[Flight] = deque()

    def update(self, replica: Replica, step_input: StepInput) -> None:
        """Run a local optimizer step, and rescale the update by the inverse push-sum weight."""
        divisor = self.weight / (self._own_weight or 1)
        if divisor == 1:
            # Then z is x, and the optimizer's step needs no scaling.
            self.local_step(replica, step_input)
            return
        before = [vector.clone() for vector in replica.parameters]
        self.local_step(replica, step_input)
        for vector, old in zip(replica.parameters, before, strict=True):
            stretch_(vector, old, divisor)

    def settle(self, replica: Replica) -> None:
        """Push the weights to this step's peer, and mix in the incoming message that is due."""
        if self._box is None:
            return
        box = self._box
        step = self.steps - 1
        workers = self.comm.size
        rank = self.comm.rank
        far = hop(step, workers)
        incoming = box.expect((rank - far) % workers, box.buffer(box.size))
        self._flights.append(Flight(step, incoming))
        with on_host(replica.parameters) as mine:
            what = f"the message of step {self.steps}"
            box.wait_until_sent(what, except_last=self.options.overlap + 1)
            self.recorder.end("sync")
            self.send_half(box, (rank + far) % workers, [self.weight / 2], mine)
            self.weight /= 2
            self.recorder.end("comm")
            while self._flights and self._flights[0].step <= step - self.options.overlap:
                flight = self._flights.popleft()
                self._arrive(flight)
                self.recorder.end("sync")
                self._mix(flight, mine)
        self.recorder.exchanges += 1
        self.recorder.end("comm")

    def _arrive(self, flight: Flight) -> None:
        """Wait for an incoming message. Its vectors stay valid until the next message arrives."""
        if flight.incoming is not None:
            assert self._box is not None
            message = self._box.wait(flight.incoming, f"step {flight.step + 1}")
            flight.weight = message.numbers[0]
            flight.generation = int(message.numbers[1])
            flight.vectors = self._box.open(message)
            flight.incoming = None

    def _mix(self, flight: Flight, mine: list[Array]) -> None:
        self._generation = keep_newer(mine, self._generation, flight.vectors, flight.generation)
        self.weight += flight.weight
        mix(mine, flight.vectors, flight.weight / self.weight)

    def deliver(self) -> None:
        """Receive all messages that are in flight; they are mixed in when they are due."""
        if self._box is None:
            return
        for flight in self._flights:
            if flight.incoming is not None:
                self._arrive(flight)
                # The next message that arrives may overwrite these vectors.
                flight.vectors = [vector.copy() for vector in flight.vectors]
        self._box.wait_until_sent("the last messages")

    def _leave_one_generation(self) -> None:
        """Receive all messages and propagate any replaced weights. All ranks must call this."""
        self.deliver()
        self._catch_up("the last messages")
        newest = self._generation
        for flight in self._flights:
            if flight.generation == newest:
                continue
            with on_host(self._replica.parameters) as mine:
                flight.generation = keep_newer(mine, newest, flight.vectors, flight.generation)

    @contextmanager
    def consensus(self, replica: Replica) -> Iterator[None]:
        """Temporarily load the workers' average weights, including messages not yet mixed in."""
        self._leave_one_generation()
        weight = self.weight
        with restored(replica, replica.parameters):
            with on_host(replica.parameters) as mine:
                for flight in self._flights:
                    self._mix(flight, mine)
            share = self.weight
            # Restore the weight, because these messages will be mixed in again when they are due.
            self.weight = weight
            with self._worker_means.mean(replica, replica.parameters, share):
                yield

    def finish(self, replica: Replica) -> None:
        """Receive all remaining messages and end training.

        Messages that are not yet due remain part of the consensus.
        """
        if self._box is not None:
            self._box.say_goodbye()
            self.deliver()
            self._box.close("the delivery of pending messages at the end of the run")
            self._box = None
        super().finish(replica)

    def state_dict(self) -> dict[str, Any]:
        self._leave_one_generation()
        flights = [
            [flight.step, flight.weight, [torch.from_numpy(v) for v in flight.vectors]]
            for flight in self._flights
        ]
        return {**super().state_dict(), "weight": self.weight, "flights": flights}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self.weight = float(state["weight"])
        self._generation = 0
        self._flights = deque(
            Flight(int(step), None, float(weight), [vector.numpy() for vector in vectors])
            for step, weight, vectors in state["flights"]
        )

    def merge_state_dicts(self, states: Sequence[dict[str, Any]]) -> None:
        super().merge_state_dicts(states)
        self.weight = 1.0
        self._flights.clear()
