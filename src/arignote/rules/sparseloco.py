"""SparseLoCo: many local steps, then top-k sparsification with 2-bit values and error feedback.

After every H-th step of all workers:

    e_i   <- beta e_i + w_i (theta - x_i)
    s_i   <- Q(the k largest elements of e_i in each chunk of 4,096)
    e_i   <- e_i - s_i
    x_i = theta <- theta - alpha sum_j s_j / c

    x_i    a worker's weights                                   replica.parameters
    w_i    its samples since the last round / their mean
    e_i    its error feedback, which decays with beta           options.error_decay
    H, k   steps between rounds; elements sent per chunk        options.period, options.k
    alpha  the outer learning rate                              options.outer_learning_rate
    c      the worker count, or this element's sender count     options.merge

Sarfi et al., arXiv 2508.15706. Error feedback replaces DiLoCo's outer momentum. A chunk is a 64 x
64 tile if the matrix divides into whole tiles, and a run of consecutive elements otherwise. The
quantizer Q has four bins around the mean, each 1.5 standard deviations wide, and decodes a bin to
the mean of its values.

This differs from the paper in four ways. Bins are computed per chunk instead of per tensor. The
mean is a boundary between two bins, whereas the authors' code rounds to the nearest bin. A value
and its index take 16 bits instead of 14. Workers are weighted by their sample counts.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import Field

from arignote.base.errors import UserError
from arignote.base.lazy import torch
from arignote.comm.ring import ring_allgather_
from arignote.config.spec import Period, Positive
from arignote.rules import replaced
from arignote.rules.periodic import Periodic, PeriodicOptions

if TYPE_CHECKING:
    from arignote.config.settings import Settings
    from arignote.replica.base import Replica

_SIDE = 64
CHUNK = _SIDE * _SIDE
_BINS = 4
_BIN_WIDTH = 1.5
_MEANS = 2 * _BINS
"""How many int16 elements of a message hold the float32 means of a chunk's bins."""


class SparseLoCoOptions(PeriodicOptions):
    """Options of the `sparseloco` rule (local steps with sparse, quantized updates)."""

    period: Period = 15
    """The number of local steps between synchronization rounds (H in the SparseLoCo paper)."""
    k: Annotated[int, Field(ge=1, le=CHUNK)] = 256
    """The number of values that a worker sends from each chunk of 4,096 values."""
    outer_learning_rate: Positive = 1.0
    """The factor by which the merged weight updates are multiplied (alpha in the SparseLoCo
    paper)."""
    error_decay: Annotated[float, Field(ge=0, le=1)] = 0.95
    """The factor by which the error feedback buffer, which holds the unsent updates, is multiplied
    in each round (beta in the SparseLoCo paper)."""
    merge: Literal["mean", "senders"] = "mean"
    """How to average the sparse updates. `mean` divides the sum for each element by the total
    number of workers, and `senders` divides it by the number of workers that sent that element."""

    @property
    def carries(self) -> Literal["gradients", "weights", "deltas"]:
        return "deltas"

    def check(self, settings: Settings) -> None:
        _refuse_codec(settings.run.exchange.codec)

    def wire_bytes(self, elements: int) -> float:
        """Return the size of one worker's message in a round, for large tensors."""
        # Each chunk takes k codes and the means of its bins, all as elements of two bytes.
        return 2 * (self.k + _MEANS) * elements / CHUNK


def _refuse_codec(name: str) -> None:
    if name != "fp32":
        raise UserError(
            f"sparseloco does its own compression and cannot be combined with the codec {name}. "
            "Set the exchange to auto."
        )


def encode(chunks: torch.Tensor, k: int) -> torch.Tensor:
    """Encode the top `k` values of each row of `chunks` as an int16 message of shape (n, k + 8)."""
    indices = chunks.abs().topk(k, dim=1, sorted=False).indices
    values = chunks.gather(1, indices).float()
    center = values.mean(1, keepdim=True)
    width = values.std(1, correction=0, keepdim=True)
    # If all values of a chunk are equal, its width is 0 and the quotient is NaN.
    steps = ((values - center) / (_BIN_WIDTH * width)).nan_to_num(0.0)
    bins = (steps.floor() + _BINS // 2).clamp(0, _BINS - 1).long()
    members = torch.nn.functional.one_hot(bins, _BINS)
    # An empty bin has no members to divide by.
    means = (values[..., None] * members).sum(1) / members.sum(1).clamp(min=1)
    # A code has the index in its low 12 bits, and the bin in the next two.
    codes = (bins * CHUNK + indices).short()
    return torch.cat([codes, means.view(torch.int16)], 1)


def decode(message: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the indices and the values of a message, both of shape (n, k)."""
    codes = message[:, :-_MEANS].long()
    # The copy aligns the means, which a view as float32 requires.
    means = message[:, -_MEANS:].flatten().clone().view(torch.float32).view(-1, _BINS)
    indices = codes % CHUNK
    bins = codes // CHUNK
    return indices, means.gather(1, bins)


def count_chunks(shapes: Sequence[torch.Size]) -> int:
    """Return the total number of chunks for tensors of `shapes`. Tensors never share a chunk."""
    return sum(math.ceil(shape.numel() / CHUNK) for shape in shapes)


def _has_whole_tiles(shape: torch.Size) -> bool:
    """Return whether a tensor, as a matrix with `shape[0]` rows, splits into 64 x 64 tiles."""
    if len(shape) < 2 or not shape.numel():
        return False
    columns = shape.numel() // shape[0]
    return shape[0] % _SIDE == 0 and columns % _SIDE == 0


def _pairs(
    vector: torch.Tensor, chunks: torch.Tensor, shapes: Sequence[torch.Size]
) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yield matching views of each tensor in the flat `vector` and in the chunked layout."""
    first = 0
    parts = vector.split_with_sizes([shape.numel() for shape in shapes])
    for part, shape in zip(parts, shapes, strict=True):
        own = chunks[first:].view(-1)[: len(part)]
        first += count_chunks([shape])
        if _has_whole_tiles(shape):
            tiles = part.view(shape[0] // _SIDE, _SIDE, -1, _SIDE).transpose(1, 2)
            yield tiles, own.view(tiles.shape)
        else:
            yield part, own


class SparseLoCo(Periodic):
    """Periodically all-gathers each worker's top-k weight changes, with error feedback."""

    options_type = SparseLoCoOptions
    options: SparseLoCoOptions
    averages = False

    @property
    def description(self) -> str:
        if self.comm.size == 1:
            return super().description
        return f"{self.options.k} of {CHUNK:,} changes in 2 bits"

    def start(self, replica: Replica) -> None:
        """Broadcast the initial weights and allocate the error feedback. All ranks must call this.

        Raises:
            UserError: the exchange has a lossy codec.
        """
        _refuse_codec(self.exchange.codec.name)
        super().start(replica)
        self._old = [vector.clone() for vector in replica.parameters]
        self._errors: list[torch.Tensor] = []
        """The error feedback of each vector, in chunks."""
        for old, shapes in zip(self._old, replica.shapes, strict=True):
            dtype = torch.promote_types(old.dtype, torch.float32)
            self._errors.append(old.new_zeros(count_chunks(shapes), CHUNK, dtype=dtype))

    def adopt(self, replica: Replica) -> None:
        for old, vector in zip(self._old, replica.parameters, strict=True):
            old.copy_(vector)

    def _restart_from(self, replica: Replica, starts: replaced.Values) -> None:
        replaced.write(self._old, starts)
        layouts = zip(self._old, self._errors, replica.shapes, strict=True)
        errors = [error for layout in layouts for _, error in _pairs(*layout)]
        for part, error in zip(replaced.parts_of(replica), errors, strict=True):
            if part in starts:
                # The error feedback belongs to the weights that were replaced.
                error.zero_()

    def round(self, replica: Replica, weight: float | None) -> None:
        for vector, old, error, shapes in zip(
            replica.parameters, self._old, self._errors, replica.shapes, strict=True
        ):
            work = torch.zeros_like(error)
            for change, chunked in _pairs(old - vector, work, shapes):
                chunked.copy_(change)
            # A tensor's last chunk is padded with zeros, and the padding must not accumulate error.
            is_real = torch.zeros_like(error, dtype=torch.bool)
            for _, chunked in _pairs(vector, is_real, shapes):
                chunked.fill_(True)
            if weight is not None:
                work.mul_(weight)
            error.mul_(self.options.error_decay).add_(work)
            message = encode(error, self.options.k)
            # The error keeps all that the others do not receive, including the quantization error.
            indices, values = decode(message)
            error.scatter_add_(1, indices, -values.to(error.dtype)).mul_(is_real)
            self._merge(self._gather(message), out=work)
            for theta, change in _pairs(old, work, shapes):
                theta.sub_(change)
            vector.copy_(old)

    def _gather(self, message: torch.Tensor) -> Sequence[torch.Tensor]:
        everyone = torch.empty(self.comm.size, *message.shape, dtype=message.dtype, device="cpu")
        everyone[self.comm.rank] = message
        what = f"the round of step {self.steps}"
        link_mbit = self.exchange.link.mbit
        self.recorder.sent(ring_allgather_(self.comm, everyone.unbind(), link_mbit, what))
        return everyone.to(message.device).unbind()

    def _merge(self, messages: Sequence[torch.Tensor], out: torch.Tensor) -> None:
        """Average the workers' sparse messages into `out`, scaled by the outer learning rate.

        Each operation rounds once, so the result is the same on every processor.
        """
        senders = torch.zeros_like(out) if self.options.merge == "senders" else None
        out.zero_()
        for indices, values in map(decode, messages):
            out.scatter_add_(1, indices, values.to(out.dtype))
            if senders is not None:
                senders.scatter_add_(1, indices, (values != 0).to(out.dtype))
        if senders is None:
            out.div_(len(messages))
        else:
            # An element that nobody has sent is 0, and must not become 0 / 0.
            out.div_(senders.clamp_(min=1))
        out.mul_(self.options.outer_learning_rate)

    def common_state(self) -> Sequence[torch.Tensor]:
        return self._old

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "errors": self._errors}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        for error, saved in zip(self._errors, state["errors"], strict=True):
            error.copy_(saved)
