"""The `topk` codec, which sends the largest-magnitude elements and accumulates the rest locally.

    v <- v + g                            v: accumulated and not yet sent
    send v at the k largest |v|,  v <- 0 there

and with momentum correction (m > 0), which replaces the optimizer's own momentum:

    u <- m u + g,  v <- v + u,  send v at the k largest |v|,  u, v <- 0 there

Top-k with error feedback (Stich et al. 2018, arXiv 1809.07599) and DGC (Lin et al. 2018, arXiv
1712.01887), with these differences: every slice sends its own share of the k elements, so that no
worker needs the whole vector; the selection is exact (a sampled threshold only reduces the number
of elements to sort), and ties go to the lower index; DGC's clipping and warm-up of k are left out.

The mean of p workers' slices has at most p k nonzero elements, and is sent exactly. If indices and
values would take more space than the dense vector, the dense vector is sent. NaN and infinity count
as the largest magnitudes, so they are sent immediately and never accumulate.
"""

from __future__ import annotations

import math
from typing import Annotated, Any

import numpy as np
from pydantic import Field, field_validator

from arignote.base.errors import UserError
from arignote.base.jit import Floats, jit, magnitude
from arignote.base.lazy import torch
from arignote.config.spec import Options
from arignote.exchange.base import Codec

SAMPLE = 4096
INFINITY = np.int32(0x7F800000)


class TopKOptions(Options):
    """Options for the top-k sparsification codec."""

    k: Annotated[float, Field(gt=0, allow_inf_nan=False)] = 0.01
    """Elements to send: a fraction of the vector if below 1, else a number of elements."""
    momentum: Annotated[float, Field(ge=0, lt=1)] = 0.0
    """Momentum correction of DGC, for an optimizer without momentum; 0: off."""

    @field_validator("k")
    @classmethod
    def _whole(cls, k: float) -> float:
        if k >= 1 and not k.is_integer():
            raise ValueError("input should be a fraction below 1, or a whole number of elements")
        return k


@jit
def accumulate(gradient: Floats, error: Floats, velocity: Floats, momentum: np.float32) -> None:
    """Add `gradient` to the error-feedback buffer, with momentum unless `velocity` is empty."""
    if velocity.size == 0:
        for j in range(gradient.size):
            error[j] += gradient[j]
        return
    for j in range(gradient.size):
        velocity[j] = momentum * velocity[j] + gradient[j]
        error[j] += velocity[j]


@jit
def at_least(values: Floats, low: np.int32) -> Any:
    """Return the indices of all values whose magnitude is at least `low` (as float32 bits)."""
    count = np.int32(0)
    for j in range(values.size):
        count = np.int32(count + np.int32(magnitude(values[j]) >= low))
    places = np.empty(count + 1, np.int32)
    found = 0
    for j in range(values.size):
        places[found] = j
        found += int(magnitude(values[j]) >= low)
    return places[:found]


@jit
def guess(values: Floats, slots: int) -> Any:
    """Estimate from a sample the magnitude threshold that keeps just over `slots` elements."""
    step = max(1, values.size // SAMPLE)
    sample = np.empty(values.size // step, np.int32)
    for j in range(sample.size):
        sample[j] = magnitude(values[j * step])
    share = slots / values.size * sample.size
    rank = min(sample.size, int(share + 3 * np.sqrt(share) + 3))
    return np.partition(sample, sample.size - rank)[sample.size - rank]


@jit
def select(values: Floats, slots: int) -> Any:
    """Return the sorted indices of the `slots` values of largest magnitude, skipping zeros."""
    low = max(guess(values, slots), np.int32(1))
    places = at_least(values, low)
    if places.size < slots:
        places = at_least(values, np.int32(1))
    if places.size <= slots:
        return places
    sizes = np.empty(places.size, np.int32)
    for i in range(places.size):
        sizes[i] = magnitude(values[places[i]])
    smallest = np.partition(sizes, sizes.size - slots)[sizes.size - slots]
    ties = slots
    for i in range(sizes.size):
        ties -= int(sizes[i] > smallest)
    kept = np.empty(slots, np.int32)
    found = 0
    for i in range(places.size):
        tied = sizes[i] == smallest
        if sizes[i] > smallest or (tied and ties > 0):
            kept[found] = places[i]
            found += 1
            ties -= int(tied)
    return kept


@jit
def take(error: Floats, velocity: Floats, places: Any) -> Any:
    """Return the accumulated values at the indices `places`, and zero their error and velocity."""
    taken = np.empty(places.size, np.float32)
    broken = False
    for i in range(places.size):
        taken[i] = error[places[i]]
        broken |= magnitude(taken[i]) >= INFINITY
        error[places[i]] = 0
        if velocity.size:
            velocity[places[i]] = 0
    if broken:
        for place in at_least(error, INFINITY):
            error[place] = 0
            if velocity.size:
                velocity[place] = 0
    return taken


def write_pairs(places: Any, taken: Any, wire: torch.Tensor, elements: int) -> None:
    """Write the selected values to `wire`, as (index, value) pairs or as a dense vector.

    Unused pairs repeat the element at index 0.

    Raises:
        ValueError: there are more values than the message has room for.
    """
    if wire.numel() == 4 * elements:
        dense = wire.numpy().view(np.float32)
        dense[:] = 0
        dense[places] = taken
        return
    slots = wire.numel() // 8
    if places.size > slots:
        raise ValueError(
            f"the tensor has {places.size} nonzero elements, but the message only has room for "
            f"{slots}"
        )
    indices, values = wire.numpy().view(np.int32).reshape(2, slots)
    indices[: places.size], indices[places.size :] = places, 0
    values = values.view(np.float32)
    at_zero = taken[0] if places.size and places[0] == 0 else 0
    values[: places.size], values[places.size :] = taken, at_zero


class TopK(Codec):
    """A top-k sparsification codec that sends an int32 index and a float32 value per element."""

    name = "topk"
    options_type = TopKOptions
    options: TopKOptions
    _elements = 0

    def __init__(self, options: TopKOptions | None = None) -> None:
        super().__init__(options)
        self.worker_rows = 2 if self.options.momentum else 1

    def check(self, elements: int) -> None:
        """Validate `k`, and record the largest vector size, to which an absolute `k` applies.

        Raises:
            UserError: k is larger than the vector.
        """
        if self.options.k > elements > 0:
            raise UserError(
                f"topk:k={self.options.k:g} exceeds the number of elements in the tensor "
                f"({elements}). Set k to at most {elements}, or to a fraction below 1."
            )
        self._elements = max(self._elements, elements)

    def slots(self, elements: int) -> int:
        """Return how many elements to select from a slice of length `elements`."""
        k = self.options.k
        share = k if k < 1 else k / (self._elements or elements or 1)
        # The factor compensates for rounding errors that push a product above a whole number.
        return min(elements, max(1, math.ceil(share * elements * (1 - 1e-12))))

    def wire_bytes(self, elements: int) -> int:
        """Return the encoded size in bytes, using a dense vector if that is smaller."""
        return min(8 * self.slots(elements), 4 * elements)

    def mean_wire_bytes(self, elements: int, workers: int) -> int:
        """Return the encoded size of the mean, which can contain every worker's selection."""
        return min(8 * min(elements, self.slots(elements) * workers), 4 * elements)

    def encode(
        self, values: torch.Tensor, wire: torch.Tensor, state: torch.Tensor, seed: int
    ) -> None:
        """Encode the top-k elements with error feedback, or all nonzeros if `state` is empty."""
        array, elements = values.numpy(), values.numel()
        if not elements:
            return
        if not len(state):
            places = at_least(array, np.int32(1))
            write_pairs(places, array[places], wire, elements)
            return
        error = state[0].numpy()
        velocity = state[1].numpy() if len(state) > 1 else error[:0]
        accumulate(array, error, velocity, np.float32(self.options.momentum))
        places = select(error, self.slots(elements))
        write_pairs(places, take(error, velocity, places), wire, elements)

    def decode(self, wire: torch.Tensor, values: torch.Tensor) -> None:
        if wire.numel() == 4 * values.numel():
            values.numpy()[:] = wire.numpy().view(np.float32)
            return
        indices, sent = wire.numpy().view(np.int32).reshape(2, -1)
        values.zero_()
        values.numpy()[indices] = sent.view(np.float32)
