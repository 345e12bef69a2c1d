"""The `asa` (all-to-all, sum, all-gather) route: an all-reduce that is pipelined in chunks.

Worker r owns the r-th of p slices. All workers send it their values of that slice (all-to-all). It
sums them in float32, in the order of ranks, and sends the mean to all workers (all-gather):

    sends 2 (p-1)/p * n values per worker, encoded: the minimum for any all-reduce

These are Theano-MPI's asa32 and asa16 (arXiv 1605.08325, section 3.2), for any p and n. While one
chunk is summed and sent back, the next ones are still arriving, so both directions stay busy.
With a CUDA-aware MPI, a vector on a GPU stays there (`asa_on_device`).
"""

from __future__ import annotations

import math

from arignote.base.devices import ACCELERATOR, CPU
from arignote.base.lazy import torch
from arignote.comm.base import Communicator, Request
from arignote.comm.cuda_aware import cuda_aware
from arignote.exchange.base import ALIGN, Codec, Route, State, cut, host_zeros
from arignote.exchange.codecs.fp32 import FP32
from arignote.exchange.routes.asa_on_device import RoundOnDevice

AHEAD = 4
"""Chunks to send before waiting for the first one."""
_SCATTER, _GATHER = 1, 2


class ASA(Route):
    """An all-reduce built from a reduce-scatter and an all-gather of point-to-point messages."""

    name = "asa"
    codecs = ("*",)
    splittable = True
    shards = True
    needs_sync = False

    def __init__(self, comm: Communicator) -> None:
        super().__init__(comm)
        self._buffers: dict[object, torch.Tensor] = {}

    def connect(self, device: torch.device) -> None:
        """Check whether MPI can read the memory of the workers' GPUs."""
        if device.type != CPU:
            self.device_reason = "MPI is not CUDA-aware"
            if self.comm.uses_gloo:
                self.device_reason = "Gloo sends data from CPU memory"
            elif all(self.comm.allgather_object(cuda_aware(), "the start of asa")):
                self.devices, self.device_reason = (CPU, ACCELERATOR), "MPI is CUDA-aware"

    def reads(self, vector: torch.Tensor, codec: Codec) -> bool:
        return (vector.is_cpu or codec.on_devices) and super().reads(vector, codec)

    def for_thread(self, comm: Communicator) -> Route:
        other = super().for_thread(comm)
        other.devices = self.devices
        return other

    def slices(self, elements: int, codec: Codec) -> tuple[slice, ...]:
        """Return the slice of the vector that each worker owns, aligned to the codec's blocks."""
        return cut(elements, self.comm.size, math.lcm(ALIGN, codec.block))

    def new_state(self, elements: int, codec: Codec) -> State:
        """Allocate codec state for the local vector and for this worker's slice of the mean."""
        own = self.slices(elements, codec)[self.comm.rank]
        return State(
            worker=host_zeros(codec.worker_rows, elements),
            owner=host_zeros(codec.owner_rows, own.stop - own.start),
        )

    def mean_(self, vector: torch.Tensor, codec: Codec, state: State, what: str) -> int:
        return self._round(vector, codec, state, what).run()

    def reduce_scatter_(self, vector: torch.Tensor, what: str) -> int:
        return self._round(vector, FP32(), State(), what).run(gather=False)

    def all_gather_(self, vector: torch.Tensor, what: str) -> int:
        return self._round(vector, FP32(), State(), what).run(scatter=False)

    def _round(
        self, vector: torch.Tensor, codec: Codec, state: State, what: str
    ) -> _Round | RoundOnDevice:
        if vector.is_cpu:
            return _Round(self, vector, codec, state, what)
        return RoundOnDevice(self.comm, vector, self.slices(len(vector), codec), codec, what)

    def buffer(self, size: int, dtype: torch.dtype, *key: object) -> torch.Tensor:
        """Return a CPU scratch buffer that is cached under `key` and reused between calls."""
        if (dtype, key) not in self._buffers or self._buffers[dtype, key].numel() < size:
            self._buffers[dtype, key] = torch.empty(size, dtype=dtype, device="cpu")
        return self._buffers[dtype, key][:size]


class _Round:
    """One pipelined all-reduce of a vector. Every worker processes the chunks in the same order.

    With a lossless codec, the vector's own memory is sent.
    """

    def __init__(
        self, route: ASA, vector: torch.Tensor, codec: Codec, state: State, what: str
    ) -> None:
        self.route, self.comm = route, route.comm
        self.vector, self.what = vector, what
        self.codec, self.state = codec, state
        self.slices = route.slices(vector.numel(), codec)
        self.others = self.comm.others
        self.sent: dict[int, list[Request]] = {}
        self.scattered: dict[int, list[Request]] = {}
        self.gathered: dict[int, list[Request]] = {}
        self.wire_bytes: int = 0

    def run(self, *, scatter: bool = True, gather: bool = True) -> int:
        """Run the pipelined reduce-scatter and all-gather, and return the number of bytes sent.

        Iteration t scatters chunk t, sums chunk t - AHEAD, and finishes chunk t - 2 AHEAD.
        """
        try:
            return self._turns(scatter=scatter, gather=gather)
        except BaseException:
            self.comm.abandon(self)
            raise

    def _turns(self, *, scatter: bool, gather: bool) -> int:
        chunks = max(-(-(part.stop - part.start) // self.codec.chunk) for part in self.slices)
        for turn in range(chunks + 2 * AHEAD):
            if scatter and turn < chunks:
                self._scatter(turn)
            if 0 <= turn - AHEAD < chunks:
                if scatter:
                    self._sum(turn - AHEAD)
                if gather:
                    self._gather(turn - AHEAD)
            if gather and turn >= 2 * AHEAD:
                self._finish(turn - 2 * AHEAD)
        self.comm.wait([r for requests in self.sent.values() for r in requests], self.what)
        return self.wire_bytes

    def _chunk(self, owner: int, number: int) -> slice:
        part = self.slices[owner]
        start = min(part.start + number * self.codec.chunk, part.stop)
        return slice(start, min(start + self.codec.chunk, part.stop))

    def _owners(self, number: int) -> list[int]:
        """Return the other ranks whose slice is long enough to have a chunk with this index."""
        chunks = [(rank, self._chunk(rank, number)) for rank in self.others]
        return [rank for rank, chunk in chunks if chunk.stop > chunk.start]

    def _buffer(self, kind: str, rank: int, number: int, size: int) -> torch.Tensor:
        """Return a reusable buffer for sending or receiving one chunk."""
        dtype = self.vector.dtype if self.codec.lossless else torch.uint8
        return self.route.buffer(size, dtype, kind, rank, number % (2 * AHEAD + 1))

    def _send(self, wire: torch.Tensor, to: int, tag: int, number: int) -> None:
        self.sent.setdefault(number, []).append(self.comm.send(wire, to, tag))
        self.wire_bytes += wire.numel() * wire.element_size()

    def _seed(self, chunk: slice, stage: int) -> int:
        """Return a stochastic rounding seed that differs for every round, chunk, rank and stage."""
        mixed: int = (self.state.rounds * 1_000_003 + chunk.start) * 1_000_003 + self.comm.rank
        return (2 * mixed + stage) & (2**63 - 1)

    def _scatter(self, number: int) -> None:
        """Send chunk `number` of every slice to its owner, and receive this worker's chunk."""
        own = self._chunk(self.comm.rank, number)
        if own.stop > own.start:
            self.scattered[number] = [
                self.comm.receive(self._arriving(rank, number), rank, _SCATTER)
                for rank in self.others
            ]
        for rank in self._owners(number):
            self._send(self._encoded(rank, number), rank, _SCATTER, number)

    def _arriving(self, rank: int, number: int) -> torch.Tensor:
        """Return the receive buffer for `rank`'s contribution to a chunk that this worker owns."""
        own = self._chunk(self.comm.rank, number)
        size = own.stop - own.start
        if not self.codec.lossless:
            size = self.codec.wire_bytes(size)
        return self._buffer("in", rank, number, size)

    def _encoded(self, rank: int, number: int) -> torch.Tensor:
        """Encode this worker's contribution to a chunk that `rank` owns."""
        chunk = self._chunk(rank, number)
        if self.codec.lossless:
            return self.vector[chunk]
        wire = self._buffer("out", rank, number, self.codec.wire_bytes(chunk.stop - chunk.start))
        state = self.state.worker[:, chunk]
        self.codec.encode(self.vector[chunk], wire, state, self._seed(chunk, 0))
        return wire

    def _sum(self, number: int) -> None:
        """Replace this worker's chunk by the mean, summed in the order of ranks."""
        own = self._chunk(self.comm.rank, number)
        size = own.stop - own.start
        if not size:
            return
        self.comm.wait(self.scattered.pop(number), self.what)
        total = self.route.buffer(size, self.vector.dtype, "total")
        total.copy_(self._values(0, number))
        for rank in range(1, self.comm.size):
            total.add_(self._values(rank, number))
        torch.mul(total, 1 / self.comm.size, out=self.vector[own])

    def _values(self, rank: int, number: int) -> torch.Tensor:
        """Return `rank`'s decoded contribution to a chunk that this worker owns."""
        own = self._chunk(self.comm.rank, number)
        if rank != self.comm.rank:
            wire = self._arriving(rank, number)
        elif self.codec.worker_rows:
            # Error feedback: this worker's own values must pass through the codec too.
            wire = self._encoded(rank, number)
        else:
            return self.vector[own]
        if self.codec.lossless:
            return wire
        values = self.route.buffer(own.stop - own.start, torch.float32, "decoded")
        self.codec.decode(wire, values)
        return values

    def _gather(self, number: int) -> None:
        """Send this worker's averaged chunk to all workers, and start receiving their chunks."""
        # MPI forbids receiving into memory that is still being sent.
        self.comm.wait(self.sent.pop(number, []), self.what)
        own = self._chunk(self.comm.rank, number)
        if own.stop > own.start:
            wire = self._mean_wire(self.comm.rank, number)
            if not self.codec.lossless:
                begin = number * self.codec.chunk
                state = self.state.owner[:, begin : begin + own.stop - own.start]
                self.codec.encode(self.vector[own], wire, state, self._seed(own, 1))
                # All workers must continue with the same values, so use what the others decode.
                self.codec.decode(wire, self.vector[own])
            for rank in self.others:
                self._send(wire, rank, _GATHER, number)
        self.gathered[number] = [
            self.comm.receive(self._mean_wire(rank, number), rank, _GATHER)
            for rank in self._owners(number)
        ]

    def _mean_wire(self, rank: int, number: int) -> torch.Tensor:
        """Return the buffer for sending or receiving the averaged chunk that `rank` owns."""
        chunk = self._chunk(rank, number)
        if self.codec.lossless:
            return self.vector[chunk]
        size = self.codec.mean_wire_bytes(chunk.stop - chunk.start, self.comm.size)
        return self._buffer("mean", rank, number, size)

    def _finish(self, number: int) -> None:
        """Wait for the averaged chunks from the other workers, and decode them."""
        self.comm.wait(self.gathered.pop(number), self.what)
        if self.codec.lossless:
            return  # The means have arrived in the vector itself.
        for rank in self._owners(number):
            self.codec.decode(self._mean_wire(rank, number), self.vector[self._chunk(rank, number)])
