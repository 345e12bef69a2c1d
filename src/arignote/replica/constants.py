"""Checksum and convert frozen parameters and buffers without duplicating them on the GPU.

A quantized model stores its weights in such tensors, and may barely fit in GPU memory.
"""

from __future__ import annotations

import torch
from torch import Tensor

from arignote.base.checksums import checksum_of
from arignote.base.internals import plain_parts

_PIECE_BYTES = 1 << 23
_SMALL_BYTES = 1 << 16
"""The statistics of a batch norm with 16,384 channels have this size."""
_MIXER = 0x61C8864680B583EB
"""An odd multiplier for hashing, so that every input bit affects the upper bits of the product."""


def local_checksum(tensor: Tensor) -> int:
    """Compute a checksum on the tensor's device. CPU and GPU checksums are not comparable."""
    if tensor.is_cpu:
        return checksum_of([tensor])
    return hash(tuple(mixed_sum(part) for part in plain_parts(tensor)))


def mixed_sum(tensor: Tensor) -> int:
    """Return a position-dependent checksum of a tensor's bytes, using only PyTorch operations."""
    return int(mixed_sum_on_device(tensor))


def mixed_sum_on_device(tensor: Tensor) -> Tensor:
    """Return `mixed_sum` as an int64 scalar on the tensor's device, without waiting for it."""
    dense = tensor.detach().resolve_conj().resolve_neg().contiguous()
    data = dense.as_strided([dense.numel()], [1]).view(torch.uint8)
    total = torch.zeros((), dtype=torch.int64, device=data.device)
    for start in range(0, len(data), _PIECE_BYTES):
        piece = data[start : start + _PIECE_BYTES]
        words = torch.zeros(-(-len(piece) // 8), dtype=torch.int64, device=data.device)
        words.view(torch.uint8)[: len(piece)].copy_(piece)
        words += torch.arange(start, start + len(words), device=data.device).mul_(_MIXER)
        for _ in range(2):
            _fold_(words).mul_(_MIXER)
        total += _fold_(words).sum()
    return total


def _fold_(words: Tensor) -> Tensor:
    """XOR the upper half of each 64-bit word into its lower half, which loses no information."""
    # The shift copies the sign bit. Without the mask, 0 and -1 would give the same result.
    return words.bitwise_xor_((words >> 32).bitwise_and_(0xFFFFFFFF))


def set_aside(buffer: Tensor) -> Tensor:
    """Return a backup copy of a buffer, stored in CPU memory unless the buffer is small."""
    device = buffer.device if buffer.nbytes <= _SMALL_BYTES else "cpu"
    return buffer.detach().to(device, copy=True)


def rounded(values: Tensor, dtype: torch.dtype) -> Tensor:
    """Cast floats to `dtype`, clamping so that finite values (such as masks) stay finite."""
    largest = torch.finfo(dtype).max
    if largest < torch.finfo(values.dtype).max:
        wide = values if values.dtype == torch.float64 else values.float()
        values = torch.where(wide.isinf(), wide, wide.clamp(-largest, largest))
    return values.to(dtype)
