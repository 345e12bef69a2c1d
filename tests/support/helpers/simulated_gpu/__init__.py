"""A simulated machine with GPUs: `install()` turns this process into one that has them.

Tensors stay in host memory, but claim to be on a device (`tensors`). Their operations are queued on
streams, and only run when something waits for them (`streams`). So code that mixes devices fails as
it does on a GPU, and code that lacks a wait computes wrong values. `runtime` stands for
`torch.cuda`, and `nccl` for torch's NCCL backend.

Unlike tests/support/cuda_stand_in, it needs no CUDA build of torch, and does not depend on timing.
But it cannot notice a change in torch. It has no Triton, and no limit of memory. With
ARIGNOTE_SIMULATED_GPU_SKIP_WAITS=1, a stream does not wait for another one.
"""

from __future__ import annotations

import sys

from simulated_gpu.streams import counts, machine

__all__ = ["counts", "install", "machine"]


def install() -> None:
    """Call it before anything imports Arignote's routes; there is no way back."""
    from simulated_gpu import nccl, runtime, tensors

    tensors.install()
    runtime.install()
    nccl.install()
    sys.modules["arignote.rules.trickle.passes.with_triton"] = None
    sys.modules["arignote.unchanged.qsgd.with_triton"] = None
