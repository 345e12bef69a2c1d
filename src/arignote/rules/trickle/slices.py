"""Average `trickle`'s messages with a reduce-scatter and an all-gather, to scale to many senders.

Each sender owns a slice of the blocks, and receives only that slice of the others' messages. It
compresses their mean again, with a separate error feedback buffer:

    v     <- v + mean_j q_j                     the remainder, which only the owner has
    p     <- Q(v)                               sent to all, who use it in place of that mean
    v     <- v - p

Each of n senders thus sends 2 (n - 1) / n messages instead of n - 1. If all q_j are equal, p = q_j.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from arignote.base.accelerator import SideStream
from arignote.base.jit import Floats, jit
from arignote.base.lazy import torch
from arignote.rules.trickle.codec import COLUMNS, Shape, SparseCodec, _add, _encode_block

if TYPE_CHECKING:
    from arignote.comm.base import Communicator

MEANS_TAG = 2
"""The means need a separate tag, because a departing sender sends its header before them."""
_MOVE_TAG = 3


class Slices:
    """Splits messages into one slice per sender, and averages the slice that this sender owns.

    The *remainder* is the error feedback buffer for that slice. Element indices run across all
    vectors of the codec.

    Args:
        lengths: the number of elements in each vector.
        comm: the communicator that connects the senders.
    """

    def __init__(self, code: SparseCodec, lengths: Sequence[int], comm: Communicator) -> None:
        self._code = code
        self._comm = comm
        vectors = pairwise(accumulate(lengths, initial=0))
        starts = [np.arange(start, stop, code.height * COLUMNS) for start, stop in vectors]
        bounds = np.concatenate([*starts, [sum(lengths)]])
        # Equal numbers of elements give nearly the same slices for every height of the blocks.
        even = np.arange(comm.size + 1) * sum(lengths) // comm.size
        self._blocks = [range(*ends) for ends in pairwise(np.searchsorted(bounds, even).tolist())]
        own = self._blocks[comm.rank]
        self._first = int(bounds[own.start])
        self._bounds = bounds[own.start : own.stop + 1] - self._first
        """The start of each owned block in the remainder, followed by the end of the last block."""
        self.remainder = torch.zeros(int(self._bounds[-1]), dtype=torch.float32, device="cpu")
        self._on_gpu: tuple[Callable[..., None], torch.device, SideStream] | None = None

    def has(self, code: SparseCodec) -> bool:
        """Return whether these slices were built for the same block layout as `code`."""
        return (code.height, code.rows) == (self._code.height, self._code.rows)

    def use_kernel(self, kernel: Callable[..., None], device: torch.device) -> None:
        """Make `reduce` run `kernel` on the GPU `device` instead of using the CPU."""
        self._on_gpu = kernel, device, _stream_of(device)

    def of(self, row: torch.Tensor, owner: int) -> list[torch.Tensor]:
        """Return views of the bytes that hold the scales and the codes of a sender's slice."""
        return [part.view(torch.uint8) for part in self._parts(row, owner)]

    def _parts(self, rows: torch.Tensor, owner: int) -> tuple[torch.Tensor, torch.Tensor]:
        blocks = self._blocks[owner]
        scales_at, codes_at = self._code.starts[0]
        scales = slice(scales_at + blocks.start, scales_at + blocks.stop)
        codes = slice(codes_at + blocks.start * COLUMNS, codes_at + blocks.stop * COLUMNS)
        return rows.view(torch.float32)[..., scales], rows.view(self._code.dtype)[..., codes]

    def reduce(self, rows: torch.Tensor, shares: Sequence[float]) -> None:
        """Average this sender's slice of the messages, and encode the result in the last row."""
        if self._on_gpu is None or not len(self.remainder):
            self._add_and_encode(rows, shares)
            return
        kernel, device, stream = self._on_gpu
        scales, codes = self._parts(rows, self._comm.rank)
        # On the training stream, the second hop would have to wait for the backward pass.
        with stream.inside():
            self.remainder = self.remainder.to(device)
            kernel(self.remainder, self._bounds, scales, codes, shares, self._code)

    def _on_host(self) -> torch.Tensor:
        self.remainder = self.remainder.cpu()
        return self.remainder

    def undo(self, rows: torch.Tensor, shares: Sequence[float]) -> None:
        """Revert the effect of `reduce` on the error feedback buffer when messages are dropped."""
        self._add_and_encode(rows, [*(-share for share in shares), 1.0])

    def _add_and_encode(self, rows: torch.Tensor, factors: Sequence[float]) -> None:
        code = self._code
        first_block = self._blocks[self._comm.rank].start
        scales_at, codes_at = code.starts[0]
        _owners_pass(
            self._on_host().numpy(),
            self._bounds,
            rows.view(torch.float32).numpy(),
            rows.view(code.dtype).numpy(),
            (scales_at + first_block, codes_at + first_block * COLUMNS),
            np.array(factors, np.float32),
            code.shape,
        )

    def part(self, start: int, stop: int) -> torch.Tensor:
        """Return a view of this sender's error feedback for the elements `start` to `stop`."""
        return _between(self._on_host(), self._first, start, stop)

    def move_remainder(self, target: torch.Tensor, start: int) -> None:
        """Add this sender's error feedback to `target`, which begins at element `start`.

        The added elements are then reset to zero.
        """
        own = self.part(start, start + len(target))
        _between(target, start, self._first, self._first + len(self.remainder)).add_(own.to(target))
        own.zero_()

    def state_dict(self) -> dict[str, Any]:
        """Return this sender's error feedback buffer and the index of its first element."""
        return {"first": self._first, "values": self.remainder}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the error feedback, moving it to its new owners. All senders must call this."""
        comm = self._comm
        what = "the redistribution of trickle's slices"
        first = int(state["first"])
        values = state["values"].cpu()
        had = first, first + len(values)
        has = self._first, self._first + len(self.remainder)
        # If the block height changed, less than one block at each end of a slice changes owner.
        requests = []
        for other, (other_had, other_has) in enumerate(comm.allgather_object([had, has], what)):
            leaving = _between(values, first, *other_has)
            coming = self.part(*other_had)
            if other == comm.rank:
                coming.copy_(leaving)
                continue
            if len(leaving):
                requests.append(comm.send(leaving, other, _MOVE_TAG))
            if len(coming):
                requests.append(comm.receive(coming, other, _MOVE_TAG))
        comm.wait(requests, what)


@cache
def _stream_of(device: torch.device) -> SideStream:
    # PyTorch reuses freed memory only on the same stream. With a new stream for each amount, every
    # change would leave the memory of one more remainder reserved.
    return SideStream(device)


def _between(values: torch.Tensor, first: int, start: int, stop: int) -> torch.Tensor:
    """Slice `values` by the global indices `start:stop`, where `values[0]` has index `first`."""
    return values[max(start - first, 0) : max(stop - first, 0)]


@jit
def _owners_pass(
    remainder: Floats,
    bounds: npt.NDArray[Any],
    scales: Floats,
    codes: npt.NDArray[Any],
    starts: tuple[int, int],
    factors: Floats,
    shape: Shape,
) -> None:
    """Add weighted messages to the error feedback buffer `remainder`, and encode the result.

    The encoding goes into the last row, and is skipped if `factors` covers that row too.

    Args:
        scales: the rows as float32, and `codes` the same memory as uint8 or int16.
        starts: the indexes of the slice's first scale and first code in a row.
    """
    padded = np.zeros(shape.height * COLUMNS, np.float32)
    keys = np.zeros(COLUMNS, np.int32)
    picked = np.zeros(COLUMNS, np.float32)
    for block in range(len(bounds) - 1):
        values = remainder[bounds[block] : bounds[block + 1]]
        scale_at = starts[0] + block
        at = starts[1] + block * COLUMNS
        for row, factor in enumerate(factors):
            _add(values, codes[row], at, scales[row, scale_at], factor, shape)
        if len(factors) == len(codes):
            continue
        whole = values
        if len(values) < len(padded):
            whole = padded
            whole[: len(values)] = values
            whole[len(values) :] = 0
        scale = _encode_block(whole, shape, keys, picked, codes[-1, at : at + COLUMNS])
        scales[-1, scale_at] = scale
        _add(values, codes[-1], at, scale, np.float32(-1), shape)
