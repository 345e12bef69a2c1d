"""Generate random inputs for testing the kernels that implement a `trickle` step."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np
import torch

from arignote.rules.trickle.coefficients import Coefficients
from arignote.rules.trickle.passes.check import Example


@dataclass
class Spoiled(Example):
    """A test input in which a fraction of the elements of every tensor is set to `value`."""

    value: float = 0.0
    fraction: float = 0.0

    def _draw(self, shape):
        is_spoiled = torch.from_numpy(self._random.random(shape) < self.fraction)
        return super()._draw(shape).masked_fill(is_spoiled, self.value)


def drawn_steps(count, dtypes):
    """Yield `count` random test inputs. The first nine cover every kind of case."""
    for seed in range(count):
        random = np.random.default_rng(seed)
        height = (18, 130, 7, 127, 3, 8191, 255, 1)[seed % 8]
        longest = 10_000 if height in (130, 255) else min(100 * height, 1300)
        shapes = [(longest + int(random.integers(99)),), (2, 3, 1, int(random.integers(2, 9)))]
        shapes += [(int(random.integers(1, 70)),), (seed % 2,), (7,)]
        shares = random.dirichlet(np.ones(1 + seed % 3)).tolist() if seed % 9 != 7 else []
        spoiled = {2: (0, 0.8), 3: (math.nan, 0.01), 4: (math.nan, 0.003), 5: (math.inf, 0.01)}
        spoiled[8] = 0, 1
        stretch = 1 + random.random(5) * np.roll([0, 1, 0, 1, 1], seed)
        yield Spoiled(
            dtypes[(seed + seed // 9) % len(dtypes)],
            height,
            shapes,
            shares,
            int(random.integers(bool(shares), 4)),
            Coefficients(stretch, 0.4 * random.random(), 9 * random.random(5) * (seed % 4 != 2)),
            seed % 9 == 6,
            seed,
            *spoiled.get(seed % 9, ()),
        )
