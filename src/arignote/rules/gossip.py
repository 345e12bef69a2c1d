"""Base classes for decentralized rules, in which workers send their weights directly to peers.

`Gossip` is the base of rules whose workers step asynchronously (gosgd, adpsgd). The rule sgp, whose
workers run in lockstep, uses only `PeerToPeer`.

Workers wait for messages only when all of them synchronize: for validation, for a checkpoint and at
the end. They first receive all in-flight messages, so that a checkpoint contains none. Saving more
often therefore mixes some messages in earlier, which changes the training trajectory.

When a script replaces a worker's weights, that worker increments its *generation*, a counter that
every message includes. Weights from an older generation are ignored, and weights from a newer
generation overwrite the receiver's weights.
"""

from __future__ import annotations

import time
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from arignote.base.jit import jit, load
from arignote.rules import replaced
from arignote.rules.base import Rule, StepInput, StepResult, host_of, on_host

if TYPE_CHECKING:
    from arignote.comm.messages import PeerMessage
    from arignote.exchange.vector_messages import Array, VectorMailbox
    from arignote.replica.base import Replica

_STREAM = 0x6055
"""A seed component that keeps these rules' random numbers independent of other generators."""
_YIELD_SECONDS = 0.01
"""For this long, a waiting worker only yields its core. After that, it sleeps between polls."""
_NAP_SECONDS = 0.0005


@jit
def mix_(mine: Array, theirs: Array, part: float) -> None:
    """Move `mine` toward `theirs` in place by the fraction `part`.

    All arguments must share one dtype. This form of the formula leaves equal vectors unchanged.
    """
    for i in range(mine.size):
        mine[i] += part * (theirs[i] - mine[i])


@jit
def keep_rest_(mine: Array, arrives: Array) -> None:
    """Add the compression error of a sent message (`mine - arrives`) back to `mine` in place.

    The sender keeps one of two equal halves and sends the other. Adding the error to the half that
    it keeps preserves their sum.
    """
    for i in range(mine.size):
        mine[i] += mine[i] - arrives[i]


def mix(mine: Sequence[Array], theirs: Sequence[Array], part: float) -> None:
    """Move each vector in `mine` toward its counterpart in `theirs` by the fraction `part`."""
    for own, other in zip(mine, theirs, strict=True):
        mix_(own, other, own.dtype.type(part))


def keep_newer(mine: Sequence[Array], own: int, theirs: Sequence[Array], other: int) -> int:
    """Overwrite the older of two workers' weights with the newer, and return the newer generation.

    A worker's generation increases whenever its script replaces the weights.
    """
    for my_vector, their_vector in zip(mine, theirs, strict=True):
        if own < other:
            my_vector[:] = their_vector
        elif other < own:
            their_vector[:] = my_vector
    return max(own, other)


def own_stream(seed: int, rank: int, steps: int = 0) -> np.random.Generator:
    """Return a random generator that only this worker draws from.

    Args:
        seed: the seed of the run.
        steps: the step at which the generator begins.
    """
    words = np.random.SeedSequence((_STREAM, seed, rank, steps))
    return np.random.Generator(np.random.PCG64(words))


class PeerToPeer(Rule):
    """Base class for rules in which workers send their weights to individual peers."""

    name: ClassVar[str]
    """The rule's name, for warnings."""
    weights_are_local = True
    averages = False
    _restarts_alone = True
    loops: ClassVar[Sequence[Any]] = (mix_, keep_rest_)
    """The JIT-compiled functions that the rule uses, which `start` loads."""

    _box: VectorMailbox | None = None
    """The mailbox for messages to and from peers, or None if there is only one worker."""
    _generation = 0

    def start(self, replica: Replica) -> None:
        super().start(replica)
        self._replica = replica
        if self.comm.size == 1:
            self.warnings.append(
                f"{self.name} is equivalent to plain SGD when there is only one worker"
            )
            return
        from arignote.exchange.vector_messages import VectorMailbox

        hosts = [host_of(vector) for vector in replica.parameters]
        load(self.loops, [host.numpy().dtype for host in hosts])
        self._box = VectorMailbox(self.comm, self.exchange.codec, hosts)

    def send(
        self, box: VectorMailbox, to: int, numbers: Sequence[float], vectors: list[Array]
    ) -> list[Array]:
        """Send `numbers` and `vectors` to a peer; return the vectors as the peer decodes them."""
        arrives = box.send_vectors(to, [*numbers, self._generation], vectors)
        self.recorder.sent(box.size)
        return arrives

    def send_half(
        self, box: VectorMailbox, to: int, numbers: Sequence[float], mine: list[Array]
    ) -> None:
        """Send the weights to a peer, and add the compression error to the local weights."""
        arrives = self.send(box, to, numbers, mine)
        if not box.lossless:
            for own, other in zip(mine, arrives, strict=True):
                keep_rest_(own, other)

    def _restart_from(self, replica: Replica, starts: replaced.Values) -> None:
        self._generation += 1

    def _catch_up(self, what: str) -> None:
        """Copy the most recently replaced weights to outdated workers. All ranks must call this."""
        replica = self._replica
        generations = self.comm.allgather_object(self._generation, what)
        newest = max(generations)
        if min(generations) == newest:
            return
        own = {}
        if self._generation == newest:
            own = replaced.read(replica.parameters, replaced.parts_of(replica))
        means, _ = replaced.means_of(own, replica, self.comm)
        # A worker that contributes to the mean for the others keeps its own weights.
        replaced.write(replica.parameters, own or means)
        replica.publish_parameters()
        self._generation = newest


class Gossip(PeerToPeer):
    """Base class for rules in which workers step asynchronously and send messages to peers."""

    answered: ClassVar[bool] = False
    """Whether the receiver of a message sends a reply."""

    @abstractmethod
    def send_due(self, box: VectorMailbox) -> None:
        """Send a message to a peer if one is due. Called in each step, after receiving messages."""

    @abstractmethod
    def receive(
        self, box: VectorMailbox, message: PeerMessage, theirs: list[Array], mine: list[Array]
    ) -> None:
        """Apply a peer's message to this worker's weights.

        Args:
            theirs: the vectors in the message, which may be overwritten.
            mine: this worker's weights, to be changed in place.
        """

    def has_weights(self, message: PeerMessage) -> bool:
        """Return whether a message holds its sender's weights, rather than a change."""
        return True

    def share(self) -> float | None:
        """Return this worker's relative weight in the averaged model, or None for a weight of 1."""
        return None

    def start(self, replica: Replica) -> None:
        super().start(replica)
        self._random = own_stream(self.seed, self.comm.rank)

    def step(self, replica: Replica, step_input: StepInput) -> StepResult:
        self.local_step(replica, step_input)
        if self._box is not None:
            self._receive_all(self._box)
            self.send_due(self._box)
            self.recorder.end("comm")
        replica.publish_parameters()
        self.recorder.end("calc")
        return step_input.alone()

    def pick(self, box: VectorMailbox) -> int | None:
        """Return the rank of a random peer that is still training, or None if there is none."""
        rank = self.comm.rank
        others = [r for r in range(self.comm.size) if r != rank and r not in box.gone]
        if not others:
            return None
        return others[self._random.integers(len(others))]

    def _receive_all(self, box: VectorMailbox) -> None:
        # Leave further requests for the next step if too many replies are still being sent.
        while not (self.answered and box.full):
            message = box.next()
            if message is None:
                break
            self._receive(message)

    def _receive(self, message: PeerMessage) -> None:
        assert self._box is not None
        theirs = self._box.open(message)
        generation = int(message.numbers[2])
        with on_host(self._replica.parameters) as mine:
            if self.has_weights(message):
                self._generation = keep_newer(mine, self._generation, theirs, generation)
            elif generation != self._generation:
                # This change was computed for other weights, so it must not move these.
                theirs = [np.zeros_like(change) for change in theirs]
            self.receive(self._box, message, theirs, mine)

    def drain(self, what: str, *, leaving: bool = False) -> None:
        """Receive all in-flight messages. All ranks must call this."""
        box = self._box
        if box is None:
            return
        signals = self._send_signals(StepInput(samples=0), leaving=leaving)
        begun = time.monotonic()
        # Others may still train, so this worker goes on receiving and answering while it waits.
        while not signals.request.done():
            self._receive_all(box)
            waited = time.monotonic() - begun
            if waited > self.comm.longest_wait_seconds:
                break  # The wait below reports who is missing.
            self.comm.still_waiting(what, begun)
            time.sleep(0 if waited < _YIELD_SECONDS else _NAP_SECONDS)
        signals.wait(what)
        self._catch_up(what)
        # Receiving a request sends an answer, which takes a second round.
        box.drain(self._receive, what, rounds=2 if self.answered else 1)
        self._replica.publish_parameters()

    @contextmanager
    def consensus(self, replica: Replica) -> Iterator[None]:
        """Receive all in-flight messages, and then load the averaged model for the block."""
        self.drain("the delivery of pending messages before averaging")
        with self._worker_means.mean(replica, replica.parameters, self.share()):
            yield

    def finish(self, replica: Replica) -> None:
        """End training: tell the peers to stop sending, and receive their remaining messages."""
        if self._box is not None:
            what = "the delivery of pending messages at the end of the run"
            self._box.say_goodbye()
            self.drain(what, leaving=True)
            self._box.close(what)
            self._box = None
        super().finish(replica)

    def state_dict(self) -> dict[str, Any]:
        self.drain("the delivery of pending messages before a checkpoint")
        return {**super().state_dict(), "random": self._random.bit_generator.state}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        self._random.bit_generator.state = state["random"]

    def merge_state_dicts(self, states: Sequence[dict[str, Any]]) -> None:
        super().merge_state_dicts(states)
        self._random = own_stream(self.seed, self.comm.rank, self.steps)
