"""A compiled kernel that averages the workers' vectors, stored as rows in shared memory.

Both the `shm` route and the fused optimizer update use it.
"""

from typing import Any

from arignote.base.jit import jit


@jit
def mean_of_block(rows: Any, start: int, scale: Any, mean: Any) -> None:
    """Fill `mean` with `scale` times the column sums of `rows`, beginning at column `start`."""
    count, stop = rows.shape[0], start + mean.size
    first, second = rows[0, start:stop], rows[min(1, count - 1), start:stop]
    for i in range(mean.size):
        mean[i] = first[i] + second[i] if count > 1 else first[i]
    for rank in range(2, count):
        row = rows[rank, start:stop]
        for i in range(mean.size):
            mean[i] += row[i]
    for i in range(mean.size):
        mean[i] *= scale
