"""The base class for synchronization rules, which decide when and how workers exchange updates.

A rule defines `step`, in which `replica.parameters` are this worker's weights as flat vectors.
It has four methods to work with:

    self.local_step(replica, input)  updates the weights with this worker's own gradient
    self.synchronize(input)          all-reduces the samples, losses and control flags
    self.average(vectors)            replaces vectors by their means over all workers
    self.sendrecv(vector, partner)   sends a vector to one worker, and returns the one it sends back

Most rules take local steps between synchronization rounds. They subclass `rules.periodic.Periodic`
and only define `round`. A stateful rule also overrides methods from `rules.lifecycle`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from arignote.base.lazy import torch
from arignote.base.step_numbers import step_name
from arignote.config.rule_spec import RuleOptions
from arignote.rules.lifecycle import Lifecycle
from arignote.rules.signals import StepInput, StepResult, not_a_number

if TYPE_CHECKING:
    from arignote.exchange.vector_messages import Array
    from arignote.replica.base import Replica

__all__ = ["Rule", "RuleOptions", "StepInput", "StepResult", "host_of", "on_host"]


class Rule(Lifecycle, ABC):
    """Base class for synchronization strategies, which define how workers share their updates."""

    @abstractmethod
    def step(self, replica: Replica, step_input: StepInput) -> StepResult:
        """Update the weights after a backward pass, and communicate if an exchange is due.

        If it raises, the weights may already have changed, because rules with local steps update
        first and wait for the others afterward.

        Raises:
            LostWorkerError: a worker did not respond before the deadline.
            NotANumberError: the loss of a worker is NaN or infinite.
            UserError: a worker left its training loop while others are still training.
        """

    def local_step(self, replica: Replica, step_input: StepInput) -> None:
        """Update this worker's weights from its own gradient, without any communication.

        An empty batch skips the update, which would apply momentum even with a zero gradient.

        Raises:
            NotANumberError: this worker's loss is NaN or infinite; nothing has changed.
        """
        if self.stop_on_nan and step_input.is_nan:
            peer = self.comm.peers[self.comm.rank]
            raise not_a_number(f"worker {peer.rank}", step_name(self.steps + 1))
        if step_input.samples:
            replica.collect_gradients()
            replica.update()
        replica.collect_parameters()
        self.steps += 1
        self.recorder.end("calc")

    def synchronize(self, step_input: StepInput) -> StepResult:
        """Wait for all workers, and combine their samples, losses and requests to stop.

        Call it before `local_step`, and return its result from `step`.
        """
        return self._send_signals(step_input).wait(step_name(self.steps + 1))

    def average(self, vectors: Sequence[torch.Tensor], weight: float | None = None) -> None:
        """Average each vector in place across all workers. All ranks must call this.

        Args:
            weight: this worker's weight in the mean. The weights average to 1, and None means 1.
        """
        what = f"the round of step {self.steps}"
        for vector in vectors:
            self.recorder.sent(self.exchange.mean_(vector, weight=weight, what=what))

    def sendrecv(
        self, vector: torch.Tensor, partner: int, source: int | None = None
    ) -> torch.Tensor:
        """Send `vector` to worker `partner`, and return the one received from `source`.

        As with MPI_Sendrecv, the receiver must make a matching call. `vector` is not modified. A
        worker that passes its own rank as `partner` gets its own vector back.

        Args:
            source: the sender's rank. It defaults to `partner`, so that two workers swap vectors.

        Raises:
            LostWorkerError: nothing arrived before the deadline.
        """
        from arignote.exchange.vector_messages import sendrecv

        codec = self.exchange.codec
        what = f"the round of step {self.steps}"
        received, sent = sendrecv(vector, partner, self.comm, codec, what, source)
        self.recorder.sent(sent)
        return received


def host_of(vector: torch.Tensor) -> torch.Tensor:
    """Return `vector` on the CPU as float32 or float64, copying it only if necessary."""
    dtype = vector.dtype
    if dtype not in (torch.float32, torch.float64):
        # NumPy has no bfloat16, and our compiled loops have no float16.
        dtype = torch.float32
    return vector.detach().to("cpu", dtype)


@contextmanager
def on_host(vectors: Sequence[torch.Tensor]) -> Iterator[list[Array]]:
    """Yield `vectors` as NumPy arrays on the CPU, and copy any changes back afterward."""
    hosts = [host_of(vector) for vector in vectors]
    yield [host.numpy() for host in hosts]
    for host, vector in zip(hosts, vectors, strict=True):
        if host.data_ptr() != vector.data_ptr():
            vector.copy_(host)
