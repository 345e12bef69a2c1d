"""The `ring` route: a ring all-reduce, in which each worker passes partial sums to the next rank.

    slice s  <-  (x_s + x_(s+1) + ... + x_(s-1)) * (1/p)
    sends 2 (p-1)/p * n values per worker, as asa does

A ring uses a slow network better than `asa`, in which several workers send to the same peer at once
(see `comm.ring`). With three or more workers, its rounding differs from `asa` and depends on the
bucket boundaries. A lossy codec re-encodes the sum at every hop, so its error grows with the number
of workers.
"""

from __future__ import annotations

from arignote.base.lazy import torch
from arignote.comm.ring import (
    Pieces,
    circulate,
    message_bytes,
    plain_bytes,
    ring_allreduce_,
    ring_wins,
)
from arignote.exchange.base import Codec, State
from arignote.exchange.routes.asa import ASA


class Ring(ASA):
    """A ring all-reduce in host memory, with optional compression by a stateless codec."""

    name = "ring"
    codecs = ("fp32", "fp16", "bf16", "int8", "powersgd")  # type: ignore[assignment]
    why_not = "a ring all-reduce re-encodes partial sums, which only works with stateless codecs"
    splittable = False
    shards = False
    follows_link = True

    def connect(self, device: torch.device) -> None:
        """Do nothing, because the ring sends many small messages and always uses host memory."""

    def mean_(self, vector: torch.Tensor, codec: Codec, state: State, what: str) -> int:
        if not codec.lossless:
            return self._encoded_mean_(vector, codec, state, what)
        scale = 1 / self.comm.size
        return ring_allreduce_(
            self.comm,
            vector,
            self.link.mbit,
            what,
            add_=torch.Tensor.add_,
            finish_=lambda total: total.mul_(scale),
        )

    def _encoded_mean_(self, vector: torch.Tensor, codec: Codec, state: State, what: str) -> int:
        comm, last = self.comm, self.comm.size - 2
        ratio = 4 * codec.chunk // codec.wire_bytes(codec.chunk)
        most_bytes = message_bytes(self.link.mbit)
        if codec.block == 1:
            # This codec rounds each element independently, so message size cannot affect results.
            most_bytes = plain_bytes(comm, self.link.mbit, vector.nbytes // ratio // comm.size)
        pieces = Pieces(comm, vector.tensor_split(comm.size), ratio * most_bytes)

        def inbox(hop: int, piece: int) -> torch.Tensor:
            size = codec.wire_bytes(pieces.arriving(hop, piece).numel())
            return vector.new_empty(size, dtype=torch.uint8)

        def encoded(hop: int, piece: int) -> torch.Tensor:
            values = pieces.leaving(hop, piece)
            wire = inbox(hop - 1, piece)
            # Random rounding needs another seed for every round, piece and worker.
            seed = (state.rounds * 1_000_003 + int(values.storage_offset())) * 1_000_003 + comm.rank
            if values.numel():
                codec.encode(values, wire, values.new_empty(0, len(values)), seed & (2**63 - 1))
            return wire

        def arrived(hop: int, piece: int, wire: torch.Tensor) -> torch.Tensor:
            own = pieces.arriving(hop, piece)
            if not own.numel():
                return wire
            if hop <= last:
                theirs = self.buffer(len(own), own.dtype, "decoded")
                codec.decode(wire, theirs)
                own.add_(theirs)
                if hop == last:
                    own.mul_(1 / comm.size)
                wire = encoded(hop + 1, piece)
            if hop >= last:
                # The worker that encoded the mean also decodes it, so that all workers match
                # exactly.
                codec.decode(wire, own)
            return wire

        def first(piece: int) -> torch.Tensor:
            return encoded(0, piece)

        hops = 2 * (comm.size - 1)
        return circulate(comm, hops, pieces.count, what, first=first, inbox=inbox, arrived=arrived)


class RingOrASA(Ring):
    """Uses a ring for large uncompressed vectors, and reduce-scatter plus all-gather otherwise.

    `auto` and `hier` use this route between hosts.
    """

    shards = True

    @property
    def name(self) -> str:  # type: ignore[override]
        """The name of the all-reduce algorithm that is used for large vectors."""
        return Ring.name if self.link.mbit else ASA.name

    def mean_(self, vector: torch.Tensor, codec: Codec, state: State, what: str) -> int:
        wins = self.link.mbit and codec.lossless and ring_wins(vector.nbytes, self.comm.size)
        return (Ring if wins else ASA).mean_(self, vector, codec, state, what)
