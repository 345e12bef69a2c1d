"""Collect a worker's software versions for the report of `arignote doctor --train`."""

from __future__ import annotations

import platform

import torch

import arignote
from arignote.base import accelerator


def software(device: torch.device) -> str:
    """Return the versions that a bug report needs."""
    lines = [f"arignote {arignote.__version__}", f"Python {platform.python_version()}"]
    lines += [platform.platform(), *(accelerator.versions() if accelerator.is_gpu(device) else ())]
    return "\n".join([*lines, torch.__config__.show()])
