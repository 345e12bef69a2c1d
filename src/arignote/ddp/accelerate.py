"""What we do for Accelerate, on which the Hugging Face Trainer and TRL are built."""

from __future__ import annotations

import os
from pathlib import Path

import torch

WRAPPERS_OF_COLLECTIVES = ("accelerate.utils", "accelerate.state", "accelerate.accelerator")
"""These modules call a collective for somebody else, whose place a warning should name."""
ADVICE = {"accelerate.data_loader": "set dispatch_batches=False, so that no batch is broadcast"}
"""What helps if such a module calls a collective in every step."""

_GPU_FILES = {
    "cuda": ("/dev/nvidiactl", "/dev/dxg"),
    "hip": ("/dev/kfd", "/dev/dxg"),
    "xpu": ("/dev/dri", "/dev/dxg"),
}
"""For each build of torch, the files that show a GPU which it can use."""


def prepare() -> None:
    """Make Accelerate use DDP on CPUs, where it would otherwise let each worker train alone."""
    if not _may_have_gpus():
        os.environ.setdefault("ACCELERATE_USE_CPU", "true")


def _may_have_gpus() -> bool:
    # We must not ask the driver yet, because the script may still choose its visible devices.
    builds = [build for build in _GPU_FILES if getattr(torch.version, build, None)]
    return any(Path(name).exists() for build in builds for name in _GPU_FILES[build])
