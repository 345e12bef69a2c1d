"""PowerSGD: send a low-rank approximation of each layer's gradient, with error feedback.

    D = w g + e                           g as an n x m matrix, e: error of the last round
    P <- mean(D Q),  P <- orthonormal columns
    Q <- mean(D^T P)
    g <- P Q^T,  e <- D - P Q^T

P and Q have r = rank columns; w is the worker's weight. A round sends r (n + m) numbers instead of
n m. Biases, and matrices that would not become smaller, are sent uncompressed together with P. The
next round starts from this Q, so the rounds form a power iteration (Vogels et al. 2019, arXiv
1905.13727, algorithms 1 and 2).

Differences from the paper: Q is scaled to a maximum of 1 before it is reused, which keeps its span
and avoids underflow; a column of P that depends on the previous ones is set to zero, and its column
of Q is reset; and D is stored instead of e, so that the next round can subtract P Q^T while it adds
g, which saves a quarter of the memory traffic.

If a matrix contains NaN or infinity, all of it becomes NaN on all workers, and e and Q are reset.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Any

import numpy as np
from pydantic import Field

from arignote.base.errors import UserError
from arignote.base.jit import Floats, jit
from arignote.base.lazy import torch
from arignote.comm.base import Communicator
from arignote.config.spec import Options
from arignote.exchange.base import Codec, Route
from arignote.exchange.codecs.fp32 import FP32
from arignote.exchange.exchange import Exchange, Shapes


class PowerSGDOptions(Options):
    """Options for the PowerSGD low-rank compression codec."""

    rank: Annotated[int, Field(ge=1, le=1024)] = 4
    """Rank of the approximation of every layer's matrix."""


# Loops over one matrix. Q and low_Q (Q of the last round) are stored transposed, r x m, so that all
# loops run along rows. They handle four of the r columns at a time, so up to rank 4 each pass reads
# and writes a matrix once: 1.5 times as fast as BLAS. Their results are also bitwise identical on
# any machine.

LANES = 64
"""Number of partial sums in a dot product."""
COLUMNS = 2048
"""Columns of Q that are summed at a time, so that they stay in the L1 cache."""
DEPENDENT = 1e-14
"""A column counts as dependent if orthogonalization leaves less of its squared norm than this."""


@jit
def four(row: Floats, k: int) -> Any:
    """Return the four elements `row[k : k + 4]` as a tuple, padded with zeros."""
    zero = np.float32(0)
    return (
        row[k],
        row[k + 1] if k + 1 < row.size else zero,
        row[k + 2] if k + 2 < row.size else zero,
        row[k + 3] if k + 3 < row.size else zero,
    )


@jit
def four_rows(matrix: Floats, k: int, start: int, stop: int) -> Any:
    """Return the four rows `matrix[k : k + 4, start:stop]`, repeating the last row as padding."""
    last = matrix.shape[0] - 1
    return (
        matrix[k, start:stop],
        matrix[min(k + 1, last), start:stop],
        matrix[min(k + 2, last), start:stop],
        matrix[min(k + 3, last), start:stop],
    )


@jit
def combine(weights: Any, rows: Any, out: Floats, fresh: bool) -> None:
    """Add the weighted sum of four rows to `out`, or overwrite `out` if `fresh` is true."""
    a, b, c, d = weights
    w, x, y, z = rows
    if fresh:
        for j in range(out.size):
            out[j] = ((a * w[j] + b * x[j]) + c * y[j]) + d * z[j]
    else:
        for j in range(out.size):
            out[j] += ((a * w[j] + b * x[j]) + c * y[j]) + d * z[j]


@jit
def replace(
    row: Floats, weight: np.float32, gradient: Floats, weights: Any, rows: Any, low: Floats
) -> None:
    """Subtract the last low-rank approximation from a row, and add the weighted gradient.

    row <- weight * gradient + (row - weighted sum of four rows (and low, unless empty))
    """
    a, b, c, d = weights
    w, x, y, z = rows
    if low.size == 0:
        for j in range(row.size):
            part = ((a * w[j] + b * x[j]) + c * y[j]) + d * z[j]
            row[j] = weight * gradient[j] + (row[j] - part)
    else:
        for j in range(row.size):
            part = low[j] + (((a * w[j] + b * x[j]) + c * y[j]) + d * z[j])
            row[j] = weight * gradient[j] + (row[j] - part)


@jit
def products(row: Floats, others: Any, sums: Floats) -> None:
    """Accumulate the dot products of `row` with four other rows, as partial sums in `sums`."""
    w, x, y, z = others
    a, b, c, d = sums[0], sums[1], sums[2], sums[3]
    full = row.size // LANES * LANES
    for start in range(0, full, LANES):
        for lane in range(LANES):
            j = start + lane
            value = row[j]
            a[lane] += value * w[j]
            b[lane] += value * x[j]
            c[lane] += value * y[j]
            d[lane] += value * z[j]
    for j in range(full, row.size):
        a[j - full] += row[j] * w[j]
        b[j - full] += row[j] * x[j]
        c[j - full] += row[j] * y[j]
        d[j - full] += row[j] * z[j]


@jit
def absorb(g: Floats, weight: np.float32, d: Floats, p: Floats, low_q: Floats, q: Floats) -> None:
    """Add the gradient to the error-feedback matrix, and compute PowerSGD's left factor `p`.

    D <- w g + (D - P low_Q^T), P <- D Q. `low_q` and `q` have shape (r, m), and `p` has (n, r).
    """
    m, rank = d.shape[1], q.shape[0]
    last = (rank - 1) // 4 * 4
    low = np.empty(m if last else 0, np.float32)
    sums = np.empty((last + 4, LANES), np.float32)
    for i in range(d.shape[0]):
        for k in range(0, last, 4):
            combine(four(p[i], k), four_rows(low_q, k, 0, m), low, k == 0)
        replace(d[i], weight, g[i], four(p[i], last), four_rows(low_q, last, 0, m), low)
        sums[:] = 0
        for k in range(0, rank, 4):
            products(d[i], four_rows(q, k, 0, m), sums[k : k + 4])
        for k in range(rank):
            total = np.float32(0)
            for lane in range(LANES):
                total += sums[k, lane]
            p[i, k] = total


@jit
def project(d: Floats, p: Floats, q: Floats) -> None:
    """Compute PowerSGD's right factor, q = p^T d, where `p` is (n, r) and `q` is (r, m)."""
    n, m = d.shape
    columns = np.ascontiguousarray(p.T)
    for top in range(0, n, 4):
        for start in range(0, m, COLUMNS):
            stop = min(m, start + COLUMNS)
            rows = four_rows(d, top, start, stop)
            for k in range(q.shape[0]):
                combine(four(columns[k], top), rows, q[k, start:stop], top == 0)


@jit
def expand(p: Floats, q: Floats, out: Floats) -> None:
    """Write the matrix product of the low-rank factors `p` (n, r) and `q` (r, m) to `out`."""
    for i in range(p.shape[0]):
        for k in range(0, q.shape[0], 4):
            combine(four(p[i], k), four_rows(q, k, 0, q.shape[1]), out[i], k == 0)


@jit
def orthogonalize(p: Floats) -> bool:
    """Orthonormalize the columns of `p` in place, and return False if `p` is not finite.

    This runs Gram-Schmidt twice per column in float64. Linearly dependent columns become zero.
    """
    n, rank = p.shape
    wide = p.astype(np.float64)
    shares = np.empty(rank)
    for k in range(rank):
        before = 0.0
        for i in range(n):
            before += wide[i, k] * wide[i, k]
        if not np.isfinite(before):
            return False
        for _ in range(2):
            shares[:] = 0
            for i in range(n):
                for h in range(k):
                    shares[h] += wide[i, h] * wide[i, k]
            for i in range(n):
                for h in range(k):
                    wide[i, k] -= shares[h] * wide[i, h]
        after = 0.0
        for i in range(n):
            after += wide[i, k] * wide[i, k]
        factor = 1 / np.sqrt(after) if after > DEPENDENT * before else 0.0
        for i in range(n):
            wide[i, k] *= factor
    p[:] = wide
    return True


def orthogonalize_on_device(p: torch.Tensor) -> None:
    """Orthonormalize the columns of `p` without a device sync. A non-finite `p` becomes NaN."""
    wide = p.double()
    for k in range(p.shape[1]):
        column, earlier = wide[:, k], wide[:, :k]
        before = column.square().sum()
        if k > 0:
            # The second pass removes what rounding has left of the earlier columns.
            for _ in range(2):
                column.sub_(earlier @ (column @ earlier))
        after = column.square().sum()
        column.mul_(after.rsqrt().masked_fill_(after <= DEPENDENT * before, 0))
    p.copy_(wide.masked_fill_(~wide.isfinite().all(), torch.nan))


class Matrix:
    """The PowerSGD state of one weight matrix: its error feedback and low-rank factors P and Q.

    Args:
        vector: index of its vector.
        start: index of its first element in that vector.
        seed: the seed for the initial Q, which is the same on all workers.
    """

    def __init__(
        self, vector: int, start: int, size: tuple[int, int], rank: int, seed: int, device: Any
    ) -> None:
        self.vector, self.start, self.size = vector, start, size
        self.stop = start + size[0] * size[1]
        self.compiled = torch.device(device).type == "cpu"
        generator = torch.Generator().manual_seed(seed)
        self.first_q = torch.randn(rank, size[1], generator=generator, device="cpu").to(device)
        self.d = torch.zeros(size, device=device)
        """The error, plus P Q^T of the last round."""
        self.p = torch.zeros(size[0], rank, device=device)
        self.low_q = torch.zeros(rank, size[1], device=device)
        self.q = self.first_q.clone()
        """The Q that the next round starts from."""

    def absorb(self, gradient: torch.Tensor, weight: float) -> None:
        """Add the weighted gradient to the error feedback, and compute the local left factor P."""
        if self.compiled:
            factors = self.p.numpy(), self.low_q.numpy(), self.q.numpy()
            absorb(gradient.numpy(), np.float32(weight), self.d.numpy(), *factors)
        else:
            self.explicit_error()
            torch.mm(self.d.add_(gradient, alpha=weight), self.q.t(), out=self.p)

    def project(self) -> None:
        """Orthogonalize the averaged left factor P, and compute the local right factor Q.

        Q becomes NaN if P is not finite.
        """
        if not self.compiled:
            orthogonalize_on_device(self.p)
            torch.mm(self.p.t(), self.d, out=self.low_q)
        elif orthogonalize(self.p.numpy()):
            project(self.d.numpy(), self.p.numpy(), self.low_q.numpy())
        else:
            self.low_q.fill_(torch.nan)

    def finish(self, gradient: torch.Tensor) -> None:
        """Write the low-rank approximation to `gradient`, and warm-start the next iteration."""
        largest = self.low_q.abs().amax(1, keepdim=True)
        failed = ~largest.isfinite().all()
        torch.where((largest == 0) | failed, self.first_q, self.low_q / largest, out=self.q)
        self.expand(gradient)
        # On a GPU, reading `failed` would force a sync, which is slower than a no-op fill.
        if not self.compiled or failed:
            gradient.masked_fill_(failed, torch.nan)
            for tensor in (self.d, self.p, self.low_q):
                tensor.masked_fill_(failed, 0)

    def expand(self, out: torch.Tensor) -> None:
        """Write the low-rank approximation P Q^T to `out`."""
        if self.compiled:
            expand(self.p.numpy(), self.low_q.numpy(), out.numpy())
        else:
            torch.mm(self.p, self.low_q, out=out)

    def explicit_error(self) -> torch.Tensor:
        """Apply the deferred subtraction of the low-rank approximation, and return the residual."""
        low = torch.empty_like(self.d)
        self.expand(low)
        self.p.zero_()
        return self.d.sub_(low)

    def restart(self, error: torch.Tensor | None = None, q: torch.Tensor | None = None) -> None:
        """Reset the state, then load the saved `error` and factor `q` if their shapes match."""
        for tensor in (self.d, self.p, self.low_q):
            tensor.zero_()
        if error is not None and error.shape == self.d.shape:
            self.d.copy_(error)
        self.q.copy_(q if q is not None and q.shape == self.q.shape else self.first_q)


def matrices_of(vectors: Sequence[torch.Tensor], shapes: Shapes, rank: int) -> dict[str, Matrix]:
    """Create PowerSGD state for each tensor worth compressing, keyed by `vector.start.stop`."""
    found = {}
    seed = 0
    for number, (vector, members) in enumerate(zip(vectors, shapes, strict=True)):
        start = 0
        for shape in members:
            elements = shape.numel()
            rows = shape[0] if len(shape) > 1 else 1
            columns = elements // rows if elements else 0
            if rank * (rows + columns) < elements:
                matrix = Matrix(number, start, (rows, columns), rank, seed, vector.device)
                found[f"{number}.{start}.{matrix.stop}"] = matrix
            start += elements
            seed += 1
    return found


@dataclass
class Part:
    """The two PowerSGD all-reduce buffers for a flat gradient vector or one of its buckets."""

    first: torch.Tensor
    """Sent first: all P, and the uncompressed tensors."""
    second: torch.Tensor
    """Sent second: all Q."""
    matrices: list[tuple[Matrix, slice, torch.Tensor, torch.Tensor]]
    """(matrix, its slice of the part, its P in `first`, its Q in `second`)."""
    plain: list[tuple[slice, torch.Tensor]]
    """Uncompressed elements: (slice of the part, view of `first`)."""


class PowerSGDExchange(Exchange):
    """Averages gradients with PowerSGD, using one all-reduce per low-rank factor (P, then Q)."""

    def __init__(self, route: Route, codec: Codec) -> None:
        super().__init__(route, codec)
        self._matrices: dict[str, Matrix] = {}
        self._parts: dict[str, Part] = {}
        self._plain: Exchange | None = None

    def prepare(self, vectors: Sequence[torch.Tensor], shapes: Shapes) -> None:
        """Find the tensors to compress.

        Raises:
            UserError: no tensor would become smaller.
        """
        super().prepare(vectors, shapes)
        options = self.codec.options
        assert isinstance(options, PowerSGDOptions)
        before = self.state_dict()
        self._parts.clear()
        # In place, because another thread's exchange may share them.
        self._matrices.clear()
        self._matrices.update(matrices_of(vectors, shapes, options.rank))
        self.load_state_dict(before)
        if not self._matrices:
            raise UserError(
                f"{self.name} cannot compress any of the model's {sum(map(len, shapes))} tensors, "
                "because they are too small for this approximation rank. Use a lower rank, or a "
                "codec that suits small layers, such as asa:fp16."
            )

    def mean_(
        self,
        vector: torch.Tensor,
        *,
        weight: float | None = None,
        what: str,
        synchronized: bool = False,
    ) -> int:
        """Average `vector` with PowerSGD, or uncompressed if it was not registered by `prepare`."""
        key = self._key(vector)
        if self.route.comm.size == 1 or not vector.numel() or key.startswith("other"):
            return self.lossless().mean_(
                vector, weight=weight, what=what, synchronized=synchronized
            )
        if key not in self._parts:
            self._parts[key] = self._part(vector, key)
        carried = vector.float()
        sent = self._round(carried, self._parts[key], 1.0 if weight is None else weight, what)
        if carried is not vector:
            vector.copy_(carried)
        return sent

    def _round(self, vector: torch.Tensor, part: Part, weight: float, what: str) -> int:
        for matrix, place, p, _ in part.matrices:
            matrix.absorb(vector[place].view(matrix.size), weight)
            p.copy_(matrix.p)
        for place, flat in part.plain:
            flat.copy_(vector[place]).mul_(weight)
        sent = self._mean(part.first, what)
        for place, flat in part.plain:
            vector[place] = flat
        if not part.matrices:
            return sent
        for matrix, _, p, q in part.matrices:
            matrix.p.copy_(p)
            matrix.project()
            q.copy_(matrix.low_q)
        sent += self._mean(part.second, what)
        for matrix, place, _, q in part.matrices:
            matrix.low_q.copy_(q)
            matrix.finish(vector[place].view(matrix.size))
        return sent

    def _mean(self, flat: torch.Tensor, what: str) -> int:
        self._plain = self._plain or self.lossless()
        return self._plain.mean_(flat, what=what)

    def _part(self, vector: torch.Tensor, key: str) -> Part:
        """Allocate the all-reduce buffers for the bucket `key`. All ranks must call this."""
        number, begin, end = (int(number) for number in key.split("."))
        inside = [
            matrix
            for matrix in self._matrices.values()
            if matrix.vector == number and begin <= matrix.start and matrix.stop <= end
        ]
        borders = [begin, *(border for m in inside for border in (m.start, m.stop)), end]
        pairs = zip(borders[::2], borders[1::2], strict=True)
        plain = [slice(a - begin, b - begin) for a, b in pairs if b > a]

        def buffers(like: list[torch.Tensor]) -> tuple[torch.Tensor, list[torch.Tensor]]:
            lengths = [tensor.numel() for tensor in like]
            flat = self.route.allocate(sum(lengths), torch.float32, vector.device)
            parts = zip(torch.split(flat, lengths), like, strict=True)
            return flat, [part.view(tensor.shape) for part, tensor in parts]

        first, ps = buffers([*(m.p for m in inside), *(vector[place] for place in plain)])
        second, qs = buffers([m.q for m in inside])
        places = [slice(m.start - begin, m.stop - begin) for m in inside]
        matrices = list(zip(inside, places, ps, qs, strict=False))
        return Part(first, second, matrices, list(zip(plain, ps[len(inside) :], strict=True)))

    def for_thread(self, comm: Communicator) -> Exchange:
        """Return a copy for another thread, with shared PowerSGD state but separate buffers."""
        other = super().for_thread(comm)
        assert isinstance(other, PowerSGDExchange)
        other._matrices = self._matrices
        return other

    def state_dict(self) -> dict[str, Any]:
        """Return the error feedback and the warm-start factor Q of every compressed matrix."""
        return {key: {"error": m.explicit_error(), "q": m.q} for key, m in self._matrices.items()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for key, matrix in self._matrices.items():
            matrix.restart(**state.get(key, {}))


class PowerSGD(FP32):
    """The PowerSGD codec, which sends the low-rank factors of each gradient in full precision."""

    name = "powersgd"
    options_type = PowerSGDOptions
    lossless = False
    carries_weights = False
    on_devices = True
    exchange_type = PowerSGDExchange
