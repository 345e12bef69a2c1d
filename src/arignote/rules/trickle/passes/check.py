"""Check `trickle`'s GPU kernels against a CPU reference at run time, on a small random example."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import starmap
from typing import Any

import numpy as np
import torch
from torch import Tensor

from arignote.comm.serial import SerialCommunicator
from arignote.rules.trickle.codec import Rows, SparseCodec
from arignote.rules.trickle.coefficients import Coefficients
from arignote.rules.trickle.origins import Origins, Terms
from arignote.rules.trickle.passes.base import Messages, Pass, Step, Vector
from arignote.rules.trickle.passes.with_torch import TorchPass
from arignote.rules.trickle.slices import Slices

_CPU = torch.device("cpu")
_COEFFICIENTS = Coefficients(np.array([1.3, 1.1, 1, 1.2]), 0.2, np.array([2.5, 0, 9, 1]))
_HEIGHTS = 18, 130
"""The block heights to test. The second is tall enough to be split into two bands."""
Results = dict[str, Tensor]


@dataclass
class Example:
    """A reproducible random test case for the update pass that covers each optimizer formula."""

    dtype: torch.dtype
    height: int
    shapes: Sequence[tuple[int, ...]] = ((9001,), (2, 3, 5, 2), (77,), (9,))
    """Tensors with four dimensions are channels_last."""
    shares: Sequence[float] = (0.7, 0.3)
    delay: int = 2
    coefficients: Coefficients = _COEFFICIENTS
    is_skipped: bool = False
    seed: int = 0

    def _draw(self, shape: Sequence[int]) -> Tensor:
        return torch.from_numpy(self._random.standard_normal(shape, np.float32))

    def _tensor(self, shape: Sequence[int], device: torch.device) -> Tensor:
        layout = torch.channels_last if len(shape) == 4 else torch.contiguous_format
        return self._draw(shape).to(self.dtype).contiguous(memory_format=layout).to(device)

    def _origin(self, number: int, weights: Tensor) -> tuple[Any, ...]:
        """Return random optimizer state and coefficients for tensor `number`."""
        first = self._tensor(weights.shape, weights.device)
        second = self._tensor(weights.shape, weights.device).abs_()
        steps = torch.full((), 3.0, dtype=torch.float32, device=weights.device)
        adam = Terms(0.1, 0.2, beta1=0.8, beta2=0.9, is_adam=True)
        kinds = (
            (adam, first, second, steps),
            (Terms(0.1, -0.2, 0.9), first, second, None),
            (adam.corrected(5), first, second, None),
            (Terms(), None, None, None),
        )
        return kinds[number % len(kinds)]

    def _messages(self, segments: dict[int, range], device: torch.device) -> Messages:
        code = SparseCodec(
            self.height, [len(elements) for elements in segments.values()], header_bytes=4
        )
        new = self.delay + len(self.shares)
        buffer = torch.zeros(new + 1, code.message_bytes, dtype=torch.uint8, device=_CPU)
        for message in buffer[:new]:
            for number, elements in segments.items():
                parts = code._parts(message, number, slice(0, len(elements)))
                code._encode(self._draw([len(elements)]), *parts)
        rows = Rows(list(range(self.delay)), list(range(self.delay, new)), new)
        return Messages(code, buffer.to(device), rows, self.shares)

    def run(self, build: Callable[[Vector], Pass], device: torch.device = _CPU) -> Results:
        """Run the example with the pass that `build` creates; return the results on the CPU."""
        self._random = np.random.default_rng(self.seed)
        tensors = [self._tensor(shape, device) for shape in self.shapes]
        terms, *columns = zip(*starmap(self._origin, enumerate(tensors)), strict=True)
        origins = Origins(np.array(terms), *columns)
        length = sum(tensor.numel() for tensor in tensors)
        segments = {0: range(length // 9), 1: range(length // 9, length)}
        vector = Vector(tensors, segments, [range(1, one.numel(), 7) for one in tensors])
        vector.common.copy_(self._draw([length]))
        vector.lower_bits.copy_(0.1 * self._draw(vector.lower_bits.shape))
        messages = self._messages(segments, device)
        chosen = build(vector)
        chosen.plan(tensors)
        chosen.sample(tensors)
        if not self.is_skipped:
            tensors[0].neg_()
        kept = 0.9 ** np.arange(len(tensors), dtype=np.float64)
        chosen.advance(
            Step(tensors, origins, kept, self.coefficients, held=[len(tensors) - 1]), messages
        )
        return _results(vector, tensors, messages)

    def reduce(self, on_gpu: Callable[..., None] | None, device: torch.device = _CPU) -> Results:
        """Average a message slice twice, with the kernel `on_gpu` or else with Numba."""
        self._random = np.random.default_rng(self.seed)
        length = math.prod(self.shapes[0])
        code, buffer, _, shares = self._messages({0: range(length)}, _CPU)
        slices = Slices(code, [length], SerialCommunicator())
        if on_gpu is not None:
            slices.use_kernel(on_gpu, device)
        for _ in range(2):
            slices.reduce(buffer[self.delay :], shares)
        sent = torch.zeros(length, dtype=torch.float32, device=_CPU)
        code.add_(sent, 0, buffer[-1], 1.0)
        return {"remainders": slices.part(0, length), "means": sent}


def _results(vector: Vector, tensors: Sequence[Tensor], messages: Messages) -> Results:
    common = vector.common.cpu()
    weights = torch.cat([tensor.cpu().reshape(-1) for tensor in tensors]).to(common.dtype)
    if vector.has_lower_bits:
        weights += vector.lower_bits.cpu()
    sent = torch.zeros_like(common)
    message = messages.buffer[messages.rows.new].cpu()
    for number, elements in vector.segments.items():
        messages.code.add_(sent[elements.start : elements.stop], number, message, 1.0)
    samples = vector.samples.cpu()
    return {"common weights": common, "weights": weights, "messages": sent, "samples": samples}


def difference(found: Results, wanted: Results) -> str:
    """Describe a mismatch between two sets of results, or return an empty string.

    The common weights must be exactly equal. All other results are compared with a tolerance.
    """
    has_other_origin = False
    for name, values in wanted.items():
        tolerance = 0.0 if name == "common weights" else 2e-4
        # The look-ahead amplifies a 16-bit rounding error, which may change a block's scale.
        relative = 0.01 if name == "messages" and has_other_origin else tolerance
        is_close = torch.isclose(found[name], values, relative, tolerance, equal_nan=True)
        is_close |= ~(found[name].isfinite() | values.isfinite())
        # GPU division is less exact, so a few elements may be rounded the other way.
        if int((~is_close).sum()) > (2 if tolerance else 0):
            return f"its {name} differ from the CPU reference"
        has_other_origin |= name == "weights" and not is_close.all()
    return ""


def fault_of(build: Callable[[Vector], Pass], dtype: torch.dtype, device: torch.device) -> str:
    """Describe how a pass differs from the PyTorch CPU reference, or return an empty string."""
    for height in _HEIGHTS:
        example = Example(dtype, height)
        if fault := difference(example.run(build, device), example.run(TorchPass)):
            return fault
    return ""


def fault_of_reduce(kernel: Callable[..., None], device: torch.device) -> str:
    """Describe how a slice-averaging kernel differs from the CPU, or return an empty string."""
    for height in _HEIGHTS:
        example = Example(torch.float32, height)
        if fault := difference(example.reduce(kernel, device), example.reduce(None)):
            return fault
    return ""
