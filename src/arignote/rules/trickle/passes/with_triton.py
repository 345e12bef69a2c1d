"""The Triton implementation of `trickle`'s update pass, with many tensors per GPU kernel."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
import triton
import triton.language as tl
from torch import Tensor

from arignote.base import accelerator
from arignote.rules.trickle.codec import SparseCodec, divide_up
from arignote.rules.trickle.passes import kernels, tables, windows
from arignote.rules.trickle.passes.base import Messages, Pass, Step, Vector

_DTYPES = {torch.float32: tl.float32, torch.float16: tl.float16, torch.bfloat16: tl.int16}
_ALIGNMENT = 16
"""Triton recompiles a kernel for pointers that are not aligned to this many bytes."""
OPTIONS = {"enable_fp_fusion": False, "num_warps": 2}
"""Fused multiply-add would make the global weights differ bitwise from those on a CPU. Two
warps of an NVIDIA GPU have one thread for each column of a block."""


class TritonPass(Pass):
    """Runs the update pass with Triton kernels on the current stream, without blocking the host."""

    def __init__(self, vector: Vector) -> None:
        super().__init__(vector)
        if vector.dtype not in _DTYPES:
            raise NotImplementedError(f"weights of dtype {vector.dtype} are not supported")
        self._dtype = _DTYPES[vector.dtype]
        self._code: SparseCodec | None = None
        self._sampling_programs = divide_up(vector.samples.shape[1], kernels.PROBES.value)
        self._probes, self._bounds = upload(vector.device, vector.probes, vector.bounds)

    def plan(self, tensors: Sequence[Tensor]) -> None:
        self._addresses = tables.addresses_of_weights(tensors)
        (self._on_device,) = upload(self.vector.device, self._addresses)

    def sample(self, tensors: Sequence[Tensor]) -> None:
        # Before the step, the kernel reads only the first argument; the others are placeholders.
        self._sample(self._on_device, self._on_device, self._on_device, is_after_step=False)

    def _sample(self, *of_step: Tensor, is_after_step: bool) -> None:
        samples = self.vector.samples
        count = samples.shape[1]
        arguments = *of_step, self._probes, samples, count, self._dtype, is_after_step
        launch(kernels.sample, self._sampling_programs, *arguments)

    def advance(self, step: Step, messages: Messages) -> None:
        vector = self.vector
        code, buffer, rows, shares = messages
        if code is not self._code:
            self._code = code
            cut = tables.windows_of(vector, code, windows.ELEMENTS if vector.windows else None)
            segments = [table for table, _ in cut]
            self._blocks = [blocks for _, blocks in cut]
            self._windows = [range(one[0, tables.START], one[-1, tables.STOP]) for one in segments]
            *self._segments, self._shape = upload(vector.device, *segments, tables.shape_of(code))
        *of_step, rows_at, factors = upload(
            vector.device,
            tables.addresses_of(step, self._addresses),
            tables.numbers_of(step, np.float32),
            np.zeros(1, np.int32),
            np.array([*rows.own, *rows.arrived, rows.new], np.int64) * buffer.stride(0),
            np.array([step.coefficients.residual_decay, *shares], np.float32),
        )
        self._sample(*of_step, is_after_step=True)

        def advance_window(number: int, common: Tensor, lower_bits: Tensor) -> None:
            launch(
                kernels.advance,
                self._blocks[number],
                *of_step,
                self._segments[number],
                self._bounds,
                rows_at,
                factors,
                self._shape,
                common,
                lower_bits.view(torch.int16),
                buffer.view(torch.float32),
                buffer.view(code.dtype),
                len(step.tensors),
                len(self._segments[number]) // tables.SEGMENT_COLUMNS,
                len(rows.own),
                len(rows.arrived),
                self._dtype,
            )

        vector.update(self._windows, advance_window)


def reduce(
    remainder: Tensor,
    bounds: tables.Table,
    scales: Tensor,
    codes: Tensor,
    shares: Sequence[float],
    code: SparseCodec,
) -> None:
    """Average this sender's slice of the messages on the GPU, and wait for the result.

    Args:
        scales: the slice's scales in host memory, with one row per sender and one for the mean.
        codes: the slice's codes, in the same layout.
    """
    factors = np.array(shares, np.float32)
    messages = scales[:-1].numpy(), codes[:-1].numpy()
    inputs = upload(remainder.device, bounds, factors, tables.shape_of(code), *messages)
    sizes = [codes[-1].nbytes, scales[-1].nbytes]
    mean = remainder.new_empty(sum(sizes), dtype=torch.uint8)
    mean_codes, mean_scales = mean.split_with_sizes(sizes)
    outputs = mean_scales.view(scales.dtype), mean_codes.view(codes.dtype)
    blocks = len(bounds) - 1
    launch(kernels.reduce, blocks, remainder, *inputs, *outputs, blocks, len(shares))
    mean_codes, mean_scales = accelerator.Reading(mean).get().split_with_sizes(sizes)
    scales[-1] = mean_scales.view(scales.dtype)
    codes[-1] = mean_codes.view(codes.dtype)


def launch(kernel: Any, programs: int, *arguments: Any) -> None:
    """Launch a Triton kernel on the device of its first argument."""
    if not (isinstance(kernel, triton.JITFunction) or arguments[0].is_cpu):
        raise RuntimeError(
            "TRITON_INTERPRET is set, but the Triton interpreter cannot access GPU memory"
        )
    with accelerator.using(arguments[0].device):
        kernel[(programs,)](*arguments, **OPTIONS)


def upload(device: torch.device, *arrays: npt.NDArray[Any]) -> list[Tensor]:
    """Copy NumPy arrays to `device` in one asynchronous transfer, and return flat tensors."""
    starts = [0]
    for array in arrays:
        starts.append(starts[-1] + array.nbytes + -array.nbytes % _ALIGNMENT)
    # Torch does not reuse pinned memory before a copy from it has ended.
    pinned = accelerator.host_memory(starts.pop(), torch.uint8, device)
    memory = pinned.numpy()
    for start, array in zip(starts, arrays, strict=True):
        np.ndarray(array.shape, array.dtype, memory, start)[:] = array
    there = pinned.to(device, non_blocking=True)
    tensors = []
    for start, array in zip(starts, arrays, strict=True):
        dtype = getattr(torch, array.dtype.type.__name__)
        tensors.append(there[start : start + array.nbytes].view(dtype))
    return tensors
