"""Simulate GPUs on the CPU for tests. Call `install()` to enable them in this process.

Tensors stay in host memory, but claim to be on a device (`tensors`). Their operations are queued on
streams, and only run when something waits for them (`streams`). So code that mixes devices fails as
it does on a GPU, and a missing synchronization gives wrong values. `runtime` replaces
`torch.cuda`, and `nccl` replaces torch's NCCL backend.

Unlike tests/support/cuda_stand_in, it needs no CUDA build of torch, and does not depend on timing.
But it cannot notice a change in torch. It has no Triton, and no limit of memory. With
ARIGNOTE_SIMULATED_GPU_SKIP_WAITS=1, a stream does not wait for another one.
"""

from __future__ import annotations

import sys

from simulated_gpu.streams import counts, machine

__all__ = ["counts", "install", "machine"]


def install() -> None:
    """Enable simulated GPUs permanently. Call this before importing Arignote's exchange code."""
    from simulated_gpu import nccl, runtime, tensors

    tensors.install()
    runtime.install()
    nccl.install()
    sys.modules["arignote.rules.trickle.passes.with_triton"] = None
    sys.modules["arignote.drop_in.qsgd.with_triton"] = None
