"""Broadcast or average many tensors in chunks, so that a slow network does not cause a timeout.

The tensors are treated as one concatenated vector and cut into pieces. Small tensors therefore
share a message, only one piece is staged in host memory, and the timeout applies to each piece
instead of the whole transfer, which may take an hour. All workers synchronize after each piece, so
no worker waits for longer than one piece takes. They then choose the size of the next piece from
the duration of the last.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from time import monotonic
from typing import TYPE_CHECKING, NamedTuple

from arignote.base.lazy import torch
from arignote.base.log import session_logger

if TYPE_CHECKING:
    from arignote.comm.base import Communicator

# These thresholds were not tuned by measurement. `test_bulk.py` tests them on simulated links.
_SMALLEST_PIECE_BYTES = 2**16
_LARGEST_PIECE_BYTES = 2**25
_LARGEST_GROWTH = 4
"""Pieces grow gradually, because buffers and bursts make a link look faster than it is at first."""
_PIECE_SECONDS = 4.0
"""The target duration of a piece, long enough to amortize the round trips between pieces."""
_PIECES_PER_TIMEOUT = 10
"""Pieces are small enough that the network can slow down by this factor without a timeout."""
_ESTIMATE_AFTER_SECONDS = 1.0
_LONG_SECONDS = 10.0
"""A transfer is reported if it is expected to take longer than this."""
_REPORT_EVERY_SECONDS = 30.0


class Term(NamedTuple):
    """This worker's contribution to the average of one vector, and where to store the result."""

    own: torch.Tensor | None
    """This worker's values, or None if it does not contribute."""
    senders: int
    """The number of workers that contribute."""
    mean: torch.Tensor
    """The vector that receives the result."""


class _Span(NamedTuple):
    """The range of one tensor's elements that is sent in one chunk of a transfer."""

    number: int
    in_tensor: slice
    in_piece: slice


def broadcast_(tensors: Sequence[torch.Tensor], comm: Communicator, what: str) -> None:
    """Broadcast worker 0's `tensors` in place, whatever their dtypes. All ranks must call this."""
    from arignote.replica.base import overwrite

    for spans in _pieces([tensor.nbytes for tensor in tensors], 1, comm, what):
        piece = torch.empty(spans[-1].in_piece.stop, dtype=torch.uint8, device="cpu")
        if comm.rank != 0:
            comm.broadcast_(piece, what)
        for span in spans:
            tensor = tensors[span.number].data
            # A tensor that spans several pieces is flattened once, since that may copy it.
            if span.in_tensor.start == 0:
                flat = _flattened(tensor)
            own = flat.view(torch.uint8)[span.in_tensor]
            if comm.rank == 0:
                piece[span.in_piece].copy_(own)
                continue
            own.copy_(piece[span.in_piece])
            is_copy = flat.data_ptr() != tensor.data_ptr()
            if is_copy and span.in_tensor.stop == tensor.nbytes:
                overwrite(tensor, flat.view(tensor.shape))
        if comm.rank == 0:
            comm.broadcast_(piece, what)


def _flattened(tensor: torch.Tensor) -> torch.Tensor:
    """Return the elements as a contiguous vector, which is a view if possible."""
    flat = tensor.reshape(-1)
    if flat.stride() == (1,):
        return flat
    return flat.clone(memory_format=torch.contiguous_format)


def average_(terms: Sequence[Term], comm: Communicator, what: str) -> None:
    """Average the vectors in `terms` across workers, in fp32 or wider. All ranks must call this."""
    by_dtype: dict[torch.dtype, list[Term]] = {}
    for term in terms:
        wide = torch.promote_types(term.mean.dtype, torch.float32)
        if term.senders > 2 and not comm.uses_gloo:
            # MPI chooses the order of a sum by the length of the vector. With three summands the
            # rounding would then depend on the pieces, and so on timing.
            whole = slice(0, len(term.mean))
            _average_piece([term], [_Span(0, whole, whole)], wide, comm, what)
        else:
            by_dtype.setdefault(wide, []).append(term)
    for wide, group in by_dtype.items():
        lengths = [len(term.mean) for term in group]
        for spans in _pieces(lengths, wide.itemsize, comm, what):
            _average_piece(group, spans, wide, comm, what)


def _average_piece(
    terms: Sequence[Term], spans: Sequence[_Span], wide: torch.dtype, comm: Communicator, what: str
) -> None:
    total = torch.zeros(spans[-1].in_piece.stop, dtype=wide, device="cpu")
    for span in spans:
        own = terms[span.number].own
        if own is not None:
            total[span.in_piece].copy_(own[span.in_tensor])
    comm.synchronize(what)
    comm.allreduce_(total, what)
    for span in spans:
        term = terms[span.number]
        term.mean[span.in_tensor].copy_(total[span.in_piece] / term.senders)


def _pieces(
    lengths: Sequence[int], element_bytes: int, comm: Communicator, what: str
) -> Iterator[list[_Span]]:
    """Yield chunks for the caller to send, sized by measured speed. All ranks must call this."""
    total = sum(lengths)
    progress = _Progress(what, total * element_bytes)
    piece_bytes = _SMALLEST_PIECE_BYTES
    sent = 0
    while sent < total:
        stop = min(sent + piece_bytes // element_bytes, total)
        begun = monotonic()
        yield _spans_between(sent, stop, lengths)
        sent = stop
        # A sender may be done long before its receivers, so the slowest worker decides.
        proposal = _next_piece_bytes(piece_bytes, monotonic() - begun, comm.timeout_seconds)
        piece_bytes = min(comm.allgather_object(proposal, what))
        if comm.rank == 0:
            progress.report(sent * element_bytes)


def _spans_between(start: int, stop: int, lengths: Sequence[int]) -> list[_Span]:
    """Map the range `start:stop` of the concatenated vectors to a slice of each vector."""
    spans = []
    offset = 0
    for number, length in enumerate(lengths):
        first = max(start, offset)
        last = min(stop, offset + length)
        if first < last:
            in_tensor = slice(first - offset, last - offset)
            spans.append(_Span(number, in_tensor, slice(first - start, last - start)))
        offset += length
    return spans


def _next_piece_bytes(piece_bytes: int, seconds: float, timeout_seconds: float) -> int:
    """Return the next chunk's size in bytes, given the size and duration of the previous chunk."""
    wanted_seconds = min(_PIECE_SECONDS, timeout_seconds / _PIECES_PER_TIMEOUT)
    growth: float = _LARGEST_GROWTH
    if seconds * growth > wanted_seconds:
        growth = wanted_seconds / seconds
    size = int(piece_bytes * growth)
    return min(max(size, _SMALLEST_PIECE_BYTES), _LARGEST_PIECE_BYTES)


class _Progress:
    """Logs the progress of a transfer that is expected to take a long time."""

    def __init__(self, what: str, total_bytes: int) -> None:
        self._what = what
        self._total_bytes = total_bytes
        self._begun = monotonic()
        self._reported: float | None = None
        """The elapsed seconds at the last progress message."""

    def report(self, sent_bytes: int) -> None:
        seconds = monotonic() - self._begun
        size = f"{self._total_bytes / 1e6:,.1f} MB"
        if sent_bytes == self._total_bytes:
            if self._reported is not None:
                session_logger.warning(f"{self._what}: sent {size} in {_duration(seconds)}")
            return
        expected = seconds * self._total_bytes / sent_bytes
        if self._reported is None:
            # The first pieces are too small to show the rate of the link.
            is_due = seconds >= _ESTIMATE_AFTER_SECONDS and expected > _LONG_SECONDS
        else:
            is_due = seconds - self._reported >= _REPORT_EVERY_SECONDS
        if is_due:
            self._reported = seconds
            session_logger.warning(
                f"{self._what}: sent {sent_bytes / 1e6:,.1f} of {size}, "
                f"about {_duration(expected - seconds)} left"
            )


def _duration(seconds: float) -> str:
    if seconds < 120:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min"
