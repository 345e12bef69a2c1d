"""Exchange gradients in buckets, in a background thread, while backward is still running.

Backward computes the gradients of the last layers first. The vector is split into buckets at
parameter boundaries. A thread exchanges the last bucket as soon as all its gradients are ready,
then the one before it, and so on. All workers must use this order, because otherwise they would sum
different buckets. So a bucket that is not ready (such as that of a layer that this batch did not
use) blocks the following ones until `start_rest` is called.

On a GPU, the thread has its own stream, on which a bucket only waits for its own gradients. Work
queued after `Overlap.wait` runs after these exchanges, without blocking the host. With NCCL, the
buckets wait for the end of backward unless `base/nccl_order.py` allows the overlap.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, TimeoutError
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from weakref import WeakKeyDictionary

from arignote.base import accelerator, nccl_order
from arignote.base.accelerator import Mark, SideStream
from arignote.base.errors import LostWorkerError, UserError
from arignote.base.lazy import torch
from arignote.comm.jobs import JobThread
from arignote.exchange.base import weight_of
from arignote.exchange.by_link import bucket_elements, nap_seconds
from arignote.exchange.exchange import Exchange, Shapes
from arignote.exchange.factors import Factors


@dataclass
class Bucket:
    """A gradient bucket: a contiguous range of a flat vector that contains whole parameters."""

    vector: int
    start: int
    stop: int
    members: frozenset[int]
    """Start index of each of its parameters."""
    arrived: set[int] = field(default_factory=set)

    @property
    def part(self) -> slice:
        """The slice of the flat vector that this bucket covers."""
        return slice(self.start, self.stop)


def buckets_of(shapes: Shapes, least: int = 0) -> list[Bucket]:
    """Split the flat vectors into buckets, in the order in which the backward pass fills them."""
    found: list[Bucket] = []
    least = least or bucket_elements(0)
    for vector, members in enumerate(shapes):
        starts = [0]
        # An empty parameter starts where the next one does, and must not be taken for it.
        for shape in (shape for shape in members if shape.numel()):
            starts.append(starts[-1] + shape.numel())
        stop = starts.pop()
        while starts:
            taken = [starts.pop()]
            while starts and stop - taken[-1] < least:
                taken.append(starts.pop())
            found.append(Bucket(vector, taken[-1], stop, frozenset(taken)))
            stop = taken[-1]
    return found


class BackgroundExchange:
    """Runs communication jobs on a background thread, in the order in which they are submitted.

    It has its own communicator, so its messages never mix with messages from other threads. All
    ranks must construct it together.

    Args:
        vectors: the vectors to exchange. On a GPU, a job runs after the work that was queued before
            `start`, and before the work that is queued after `wait`.
    """

    def __init__(self, exchange: Exchange, vectors: Sequence[torch.Tensor] = ()) -> None:
        self._device = next((v.device for v in vectors if not v.is_cpu), torch.device("cpu"))
        self._stream = SideStream(self._device)
        self.is_queued = exchange.route.is_queued and accelerator.is_gpu(self._device)
        """Whether jobs only launch NCCL collectives, which all ranks must launch in the same order.
        """
        self._ends: WeakKeyDictionary[Future[int], Mark] = WeakKeyDictionary()
        self._main, exchange.has_thread = exchange.route.comm, True
        self._comm = self._main.split(0)
        self._comm.yield_when_idle = True
        self._nap_seconds = nap_seconds(exchange.link.mbit if exchange.route.follows_link else 0)
        self._comm.nap_seconds = self._nap_seconds
        self._exchange = exchange.for_thread(self._comm)
        self._thread = JobThread("exchange", ends_after_error=True)

    def start(self, job: Callable[[Exchange], int]) -> Future[int]:
        """Run `job` on the background thread, and return a future for the bytes that it sent.

        If a job fails, the thread ends, and later jobs do not run. With NCCL, this returns when the
        job has launched its collectives, so that the caller's next launch comes after them.
        """
        future = self.submit(job)
        if self.is_queued and nccl_order.has_unseen_group():
            self.wait(future)
        elif self.is_queued:
            self._result(future)
            nccl_order.running_exchanges[self] = self._ends[future].precede
        return future

    def submit(self, job: Callable[[Exchange], int]) -> Future[int]:
        """Queue `job` and return immediately. Do not launch other NCCL calls before `wait`."""
        future: Future[int] = Future()
        if self.is_queued:
            nccl_order.follow_all()
        if accelerator.is_gpu(self._device):
            job = partial(self._on_stream, job, Mark(self._device), future)
        self._thread.submit(partial(self._run, job), future)
        return future

    def _run(self, job: Callable[[Exchange], int]) -> int:
        self._comm.timeout_seconds = self._main.timeout_seconds
        return job(self._exchange)

    def _on_stream(
        self, job: Callable[[Exchange], int], begin: Mark, future: Future[int], exchange: Exchange
    ) -> int:
        # A new thread starts on GPU 0, and would take memory there.
        accelerator.use(self._device)
        with self._stream.inside():
            begin.precede()
            sent = job(exchange)
            self._ends[future] = Mark(self._device)
        return sent

    def wait(self, future: Future[int]) -> int:
        """Wait for a job, and return its result.

        Raises:
            LostWorkerError: a worker did not respond.
        """
        sent = self._result(future)
        if future in self._ends:
            self._ends[future].precede()
        return sent

    def _result(self, future: Future[int]) -> int:
        try:
            with self.hurried():
                # The job has its own timeouts, so this timeout only catches a dead thread.
                return future.result(timeout=2 * self._main.longest_wait_seconds + 60)
        except TimeoutError:
            raise LostWorkerError(
                "timed out waiting for a background gradient exchange to finish"
            ) from None

    @contextmanager
    def hurried(self) -> Iterator[None]:
        """Make the background thread poll more often while the caller is waiting for it.

        At other times, frequent polling would interrupt computation.
        """
        self._comm.nap_seconds = 0.0
        try:
            yield
        finally:
            self._comm.nap_seconds = self._nap_seconds

    def close(self) -> None:
        """Stop the thread after its last job. All ranks must call this."""
        self._thread.stop()
        self._thread.join()
        self._exchange.route.close()
        self._comm.close()


class Overlap:
    """Averages gradient buckets in the background as the backward pass produces them.

    Args:
        exchange: prepared for `vectors`; its state is shared.
        buckets: see `buckets_of`.
        what: names the current step's exchange in errors.
        factors: the layers that may be sent as factors; they are closed with this object.
    """

    def __init__(
        self,
        exchange: Exchange,
        vectors: Sequence[torch.Tensor],
        buckets: Sequence[Bucket],
        what: Callable[[], str],
        factors: Factors | None = None,
    ) -> None:
        self._what, self._factors = what, factors
        self._background = BackgroundExchange(exchange, vectors)
        self._vectors = vectors
        self._buckets = buckets
        self._by_member = {(b.vector, start): b for b in self._buckets for start in b.members}
        self._begun: float | None = None
        self._weight: float | None = None
        self._rounds: list[Future[int]] = []
        """The jobs started in this step: the sum of the sample counts, then the buckets in order.
        """
        self._starts_early = True
        self._starting = threading.Lock()
        """Needed because autograd runs one thread per device."""
        if self._background.is_queued:
            nccl_order.overlaps.add(self)

    def begin(self, samples: float) -> None:
        """Start a step with `samples` local samples. Call this before the step's last backward.

        Raises:
            UserError: `begin` was already called in this step.
        """
        if self._begun is not None:
            raise UserError(
                "begin(samples) was called twice in one step. Call it once, before the last "
                "backward pass."
            )
        self._begun = samples
        self._starts_early = not self._background.is_queued or nccl_order.may_overlap()
        if self._factors is not None:
            self._factors.begin()
        self._rounds = [self._background.submit(partial(self._weigh, samples, self._what()))]

    def ready(self, vector: int, start: int) -> None:
        """Mark a parameter's gradient as ready, and start averaging the buckets that are complete.

        Raises:
            UserError: this gradient was already ready, and may already have been sent.
        """
        bucket = self._by_member[vector, start]
        if start in bucket.arrived:
            raise UserError(
                "backward() ran twice after begin(samples). Call begin only before the last "
                "backward pass of a step."
            )
        bucket.arrived.add(start)
        if not self._starts_early:
            return
        with self._starting:
            for following in self._buckets[len(self._rounds) - 1 :]:
                if following.arrived != following.members:
                    break
                self._start(following)

    def _start(self, bucket: Bucket) -> None:
        job = partial(self._average, bucket, self._what())
        self._rounds.append(self._background.submit(job))

    @contextmanager
    def meanwhile(self) -> Iterator[None]:
        """Compute gradients from the factors received so far, then poll faster inside the block."""
        for future, bucket in zip(self._rounds[1:], self._buckets, strict=False):
            if self._factors is None or not future.done() or future.exception() is not None:
                break
            self._factors.multiply(bucket.vector, bucket.part)
        with self._background.hurried():
            yield

    def start_rest(self, samples: float) -> None:
        """After backward, start the exchange of the buckets that have not started yet.

        Raises:
            UserError: `begin` was called with another number of samples.
        """
        if self._begun is None:
            self.begin(samples)
        elif self._begun != samples:
            raise UserError(
                f"step() was called with samples={samples:g}, but begin() was called with "
                f"samples={self._begun:g}. Pass the same number to both."
            )
        for bucket in self._buckets[len(self._rounds) - 1 :]:
            self._start(bucket)
        for bucket in self._buckets:
            bucket.arrived.clear()
        self._begun = None

    def wait(self) -> int:
        """Wait until all buckets that were started are exchanged.

        Returns:
            The number of bytes that this worker sent since the last call.

        Raises:
            LostWorkerError: a worker did not respond.
        """
        rounds, self._rounds = self._rounds, []
        wire_bytes = 0
        for future, bucket in zip(rounds, (None, *self._buckets), strict=False):
            wire_bytes += self._background.wait(future)
            if self._factors is not None and bucket is not None:
                # Multiply the factors here while the background thread exchanges later buckets.
                self._factors.multiply(bucket.vector, bucket.part)
        if self._factors is not None:
            self._factors.end(self._what)
        return wire_bytes

    def close(self) -> None:
        """Stop the thread, after the last exchange."""
        if self._factors is not None:
            self._factors.close()
        nccl_order.overlaps.discard(self)
        self._background.close()

    def _weigh(self, samples: float, what: str, exchange: Exchange) -> int:
        """Compute this worker's weight in the gradient average from all workers' sample counts."""
        comm = exchange.route.comm
        total, squares = comm.allreduce_scalars([samples, samples**2], what).tolist()
        self._weight = weight_of(samples, total, squares, comm.size)
        return 0

    def _average(self, bucket: Bucket, what: str, exchange: Exchange) -> int:
        sent, parts = 0, [bucket.part]
        if self._factors is not None:
            sent, parts = self._factors.exchange(
                bucket.vector, bucket.part, self._weight, exchange, what
            )
        if exchange.route.needs_sync:
            exchange.route.comm.synchronize(what)
        vector = self._vectors[bucket.vector]
        for part in parts:
            sent += exchange.mean_(vector[part], weight=self._weight, what=what, synchronized=True)
        return sent
