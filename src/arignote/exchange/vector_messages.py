"""Messages between two workers that carry vectors, optionally compressed by a codec."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from arignote.comm.base import Communicator
from arignote.comm.messages import Mailbox, PeerMessage
from arignote.exchange.base import Codec, host_zeros

type Array = npt.NDArray[Any]

_NO_STATE = host_zeros(0, 0)
_MOST_ARRIVING = _MOST_SENDING = 2
_ALIGN = 64
_STREAM = 160508325
"""A seed component that keeps `random_partners` independent of other random generators."""
_TAG = 3


class WireFormat:
    """Converts arrays to bytes and back. With a lossless codec, the bytes are the array itself.

    Args:
        elements: maximum length of an array.
        dtype: float32 or float64.
    """

    def __init__(self, codec: Codec, elements: int, dtype: torch.dtype) -> None:
        self.lossless = codec.lossless
        self._codec, self._dtype = codec, dtype
        kept = 0 if codec.lossless else elements
        self._narrow = torch.empty(kept, dtype=torch.float32, device="cpu")
        """Values in float32, the input of codecs."""
        self._values = (
            self._narrow if dtype == torch.float32 else self._narrow.new_empty(kept, dtype=dtype)
        ).numpy()

    def size(self, elements: int) -> int:
        """Return the encoded size in bytes of an array with `elements` values."""
        if self.lossless:
            return elements * self._dtype.itemsize
        return self._codec.wire_bytes(elements)

    # In both methods NumPy skips the copy of an array to itself.

    def encode(self, values: Array, wire: torch.Tensor) -> None:
        """Write `values` into `wire` (uint8)."""
        wire = wire[: self.size(len(values))]
        if self.lossless:
            np.copyto(wire.view(self._dtype).numpy(), values)
        else:
            narrow = self._narrow[: len(values)]
            np.copyto(narrow.numpy(), values, casting="same_kind")
            self._codec.encode(narrow, wire, _NO_STATE, 0)

    def decode(self, wire: torch.Tensor, elements: int) -> Array:
        """Decode `wire` into a writable array that is valid until the next call."""
        wire = wire[: self.size(elements)]
        if self.lossless:
            return wire.view(self._dtype).numpy()
        narrow, values = self._narrow[:elements], self._values[:elements]
        self._codec.decode(wire, narrow)
        np.copyto(values, narrow.numpy())
        return values


class VectorMailbox(Mailbox):
    """Sends and receives point-to-point messages that each contain several encoded vectors.

    All ranks must construct it together.

    Args:
        vectors: examples of the vectors to send: on the CPU, float32 or float64.
    """

    def __init__(self, comm: Communicator, codec: Codec, vectors: Sequence[torch.Tensor]) -> None:
        self.lossless = codec.lossless
        self._opened: torch.Tensor | None = None
        self._parts: list[tuple[WireFormat, slice, int]] = []
        """For each vector: its format, its slice of the payload, and its number of elements."""
        self.size = 0
        """Size of a payload in bytes."""
        for vector in vectors:
            codec_of = WireFormat(codec, vector.numel(), vector.dtype)
            end = self.size + codec_of.size(vector.numel())
            self._parts.append((codec_of, slice(self.size, end), vector.numel()))
            self.size = -(-end // _ALIGN) * _ALIGN
        super().__init__(
            comm.split(0),
            lambda source, numbers: self.size,
            most_arriving=_MOST_ARRIVING,
            background=comm.host_count > 1 and comm.thread_multiple,
        )

    @property
    def full(self) -> bool:
        """Whether too many messages are still being sent to start another."""
        return self.sending >= _MOST_SENDING

    def send_vectors(
        self, to: int, numbers: Sequence[float], vectors: Sequence[Array]
    ) -> list[Array]:
        """Send `vectors`, and return them as the receiver will decode them.

        The returned arrays are valid until the next message.
        """
        payload = self.buffer(self.size)
        for (codec, place, _), values in zip(self._parts, vectors, strict=True):
            codec.encode(values, payload[place])
        self.send(to, numbers, payload, recycle=True)
        return self._decode(payload)

    def open(self, message: PeerMessage) -> list[Array]:
        """Decode a message into writable arrays that are valid until the next call to `open`."""
        assert message.payload is not None
        self.recycle(self._opened)
        self._opened = message.payload
        return self._decode(message.payload)

    def _decode(self, payload: torch.Tensor) -> list[Array]:
        return [codec.decode(payload[place], elements) for codec, place, elements in self._parts]


def random_partners(workers: int, number: int, seed: int = 0) -> list[int]:
    """Pair up the workers at random for round `number`, and return each worker's partner.

    All workers compute the same pairs. With an odd number of workers, one is its own partner.
    """
    order = np.random.default_rng([_STREAM, seed, number]).permutation(workers).tolist()
    partners = list(range(workers))
    for a, b in zip(order[0::2], order[1::2], strict=False):
        partners[a], partners[b] = b, a
    return partners


def sendrecv(
    vector: torch.Tensor,
    to: int,
    comm: Communicator,
    codec: Codec,
    what: str,
    source: int | None = None,
) -> tuple[torch.Tensor, int]:
    """Send `vector` to rank `to` while receiving a vector from rank `source`.

    Args:
        source: defaults to `to`.
        codec: a stateless codec that sets `carries_weights`.
        what: names the operation in errors.

    Returns:
        The vector received, and the number of bytes that this worker sent.

    Raises:
        LostWorkerError: the vector did not arrive in time.
    """
    source = to if source is None else source
    if to == comm.rank or not vector.numel():
        return vector, 0
    as_it_is = vector.dtype == torch.float32 or (codec.lossless and vector.dtype == torch.float64)
    mine = vector.to("cpu", vector.dtype if as_it_is else torch.float32)
    theirs = torch.empty_like(mine)
    if codec.lossless:
        wire, arrived = mine, theirs
    else:
        wire, arrived = mine.new_empty(2, codec.wire_bytes(mine.numel()), dtype=torch.uint8)
        codec.encode(mine, wire, _NO_STATE, 0)
    comm.wait([comm.receive(arrived, source, _TAG), comm.send(wire, to, _TAG)], what)
    if not codec.lossless:
        codec.decode(arrived, theirs)
    return theirs.to(vector), wire.numel() * wire.element_size()
