"""Emulate torchvision's CUDA kernel for NMS, which object detectors need for validation."""

from __future__ import annotations

import warnings

import torch

LIBRARY = torch.library.Library("torchvision", "IMPL")


def nms(boxes, scores, threshold):
    kept = torch.ops.torchvision.nms(boxes.float().cpu(), scores.float().cpu(), threshold)
    return kept.to(boxes.device)


def install() -> None:
    with warnings.catch_warnings(action="ignore"):  # Torch warns that a kernel is overridden.
        LIBRARY.impl("nms", nms, "CUDA", allow_override=True)
