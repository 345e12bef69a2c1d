"""Find out whether the hosts train on different kinds of data, which `trickle` handles badly.

    score = (hosts - 1) * the mean cosine between the gradients of two hosts in the same step

If all hosts draw from one distribution, their gradients have the same expectation, so the score is
positive on average. If a dataset that is sorted by class was split without shuffling, the gradients
nearly cancel out, and the factor brings the score close to -1 for any number of hosts.

With small batches, a few steps can have negative scores by chance. The data therefore count as
alike as soon as the mean score is high enough, and as different only if it stays low for many
steps. Those steps cost nothing if the data do differ, because the run then stays on `qsgd` anyway.

The workers exchange *sketches* instead of gradients. A sketch multiplies the elements by random
signs and sums them into a short vector, which preserves inner products on average. A plain sample
would miss the few rows, such as those of the last layer, that often dominate a gradient.
"""

from __future__ import annotations

import base64
from collections import defaultdict
from collections.abc import Sequence
from statistics import fmean
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn.functional import pad

# These values come from simulated runs on 2 and 4 hosts with batch sizes of 1, 8 and 32. With a
# batch size of 1, ten classes that are sorted into halves score only about -0.09.
_LEAST_SCORE = -0.05
_MOST_STEPS = 32
_CLEAR_SUM = -6.0
"""If the scores add up to less than this, there is no need to wait for `_MOST_STEPS`."""
_WIDTH = 2048
"""The length of a sketch. It adds an error of about 1 / sqrt(_WIDTH) to each cosine."""
_PIECE = 512 * _WIDTH
"""Gradients are sketched in pieces of this many elements, to limit temporary memory."""


class DataCheck:
    """Compares the hosts' gradients in the first steps, with the same result on all workers.

    Args:
        shard: a number that is equal on the workers that hold the same part of the gradients.

    Attributes:
        differs: whether the hosts' data differ, or None if that is not known.
    """

    def __init__(self, shard: int) -> None:
        self.differs: bool | None = None
        self._shard = shard
        self._is_open = True
        self._scores: list[float] = []
        self._sketches: dict[int, list[Tensor]] = {}
        """The parts of each backward pass's sketch, until they are sent."""
        self._passes = 0
        self._elements = 0
        """How many elements the running backward pass has added so far."""
        self._has_stepped = True

    def add(self, gradients: Tensor) -> None:
        """Add a part of this worker's gradients, before it is averaged between the hosts."""
        if not self._is_open or gradients.is_sparse or not gradients.is_floating_point():
            return
        # Without `no_sync`, the later passes of a step contain the mean of the earlier passes.
        if self._has_stepped and not self._elements:
            self._has_stepped = False
            self._sketches[self._passes] = []
        if self._passes in self._sketches and gradients.numel():
            self._sketches[self._passes].append(_sketch(gradients, self._elements, self._passes))
        self._elements += gradients.numel()

    def end_pass(self) -> None:
        """Record the end of a backward pass that synchronizes gradients."""
        self._passes += 1
        self._elements = 0

    def after_step(self) -> None:
        """Record an optimizer step."""
        self._has_stepped = True

    def take(self) -> list[Any]:
        """Return the new sketches as JSON, for `compare`. This synchronizes with the GPU."""
        sketches, self._sketches = self._sketches, {}
        totals = {
            number: torch.stack([part.cpu() for part in parts]).double().sum(0).numpy()
            for number, parts in sketches.items()
            if parts
        }
        # A GradScaler lets the first gradients overflow.
        finite = {number: total for number, total in totals.items() if np.isfinite(total).all()}
        return [self._shard, {str(number): _encoded(total) for number, total in finite.items()}]

    def compare(self, taken: Sequence[Any], hosts: Sequence[str]) -> None:
        """Score the new steps, given each worker's result of `take` and each worker's host."""
        shards = sorted({shard for shard, _ in taken})
        # A worker that has skipped an optimizer step has no sketch of the next pass.
        for number in sorted(set.intersection(*(set(sketches) for _, sketches in taken))):
            by_host = defaultdict[str, NDArray[np.float64]](lambda: np.zeros((len(shards), _WIDTH)))
            for host, (shard, sketches) in zip(hosts, taken, strict=True):
                by_host[host][shards.index(shard)] += _decoded(*sketches[number])
            self._scores.append(_score([sketch.ravel() for sketch in by_host.values()]))

    def conclude(self, *, is_last_chance: bool = False) -> None:
        """Set `differs`, unless the steps so far may have had low scores by chance."""
        is_opposed = fmean(self._scores or [0]) < _LEAST_SCORE
        is_clear = sum(self._scores) < _CLEAR_SUM or len(self._scores) >= _MOST_STEPS
        if not is_opposed or is_clear or is_last_chance:
            self.differs = is_opposed
            self.close()

    def close(self) -> None:
        """Stop sketching gradients."""
        self._is_open = False
        self._sketches.clear()


def _sketch(gradients: Tensor, start: int, seed: int) -> Tensor:
    """Return the sketch of a gradient vector's elements from position `start` on."""
    generator = torch.Generator().manual_seed(seed + (start << 10))
    count = gradients.numel() // _WIDTH + _WIDTH + 1
    bits = torch.randint(2, (count,), generator=generator, dtype=torch.float32, device="cpu")
    # The overlapping windows of one vector give each row other signs, and need no memory.
    signs = (2 * bits - 1).to(gradients.device, non_blocking=True).unfold(0, _WIDTH, 1)
    head = start % _WIDTH
    total = signs.new_zeros(_WIDTH)
    for number, piece in enumerate(torch.split(gradients.detach().reshape(-1), _PIECE)):
        rows = pad(piece, (head, -(head + len(piece)) % _WIDTH)).view(-1, _WIDTH)
        total += (rows * signs[number * _PIECE // _WIDTH :][: len(rows)]).sum(0)
    return total


def _encoded(sketch: NDArray[np.float64]) -> tuple[float, str]:
    scale = float(np.abs(sketch).max()) / 127 or 1.0
    return scale, base64.b64encode(np.round(sketch / scale).astype(np.int8).tobytes()).decode()


def _decoded(scale: float, text: str) -> NDArray[np.float64]:
    return scale * np.frombuffer(base64.b64decode(text), np.int8).astype(np.float64)


def _score(sketches: Sequence[NDArray[np.float64]]) -> float:
    units = np.stack([sketch / (np.linalg.norm(sketch) or 1.0) for sketch in sketches])
    return float(np.square(units.sum(0)).sum() - np.square(units).sum()) / len(units)
