"""A simulated machine with GPUs: `install()` turns this process into one that has them.

Tensors stay in host memory, but claim to be on a device (`tensors`). Their operations are queued on
streams, and only run when something waits for them (`streams`). So code that mixes devices fails as
it does on a GPU, and code that lacks a wait computes wrong values. `runtime` stands for
`torch.cuda`, `nccl` for torch's NCCL backend, and `kernels` for Triton's launches.

It shows neither speed nor a limit of memory, and it knows nothing of cuDNN, the driver or a real
NCCL. With ARIGNOTE_SIMULATED_GPU_SKIP_WAITS=1, a stream does not wait for another one.
ARIGNOTE_SIMULATED_GPU_CAPABILITY=8 gives GPUs that compute in bf16.
"""

from __future__ import annotations

from simulated_gpu.streams import counts, machine

__all__ = ["counts", "install", "machine"]


def install() -> None:
    """Call it before anything imports Arignote's routes; there is no way back."""
    from simulated_gpu import kernels, nccl, runtime, tensors

    tensors.install()
    runtime.install()
    nccl.install()
    kernels.install()
