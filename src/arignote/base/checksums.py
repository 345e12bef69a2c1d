"""Device-independent checksums of tensors."""

from __future__ import annotations

import ctypes
from collections.abc import Iterable

import xxhash

from arignote.base.internals import materialized, plain_parts
from arignote.base.lazy import torch


def memory_of(tensor: torch.Tensor) -> memoryview:
    """Return a zero-copy byte view of a contiguous CPU tensor, which the caller must keep alive."""
    # After a call of `.numpy()`, the storage could never be resized.
    return memoryview((ctypes.c_char * tensor.nbytes).from_address(tensor.data_ptr()))


def checksum_of(tensors: Iterable[torch.Tensor]) -> int:
    """Return a checksum of the bits of dense tensors."""
    digest = xxhash.xxh3_64()
    for tensor in tensors:
        for part in plain_parts(tensor):
            host = materialized(part).detach().cpu().contiguous()
            digest.update(memory_of(host))
    return digest.intdigest()
