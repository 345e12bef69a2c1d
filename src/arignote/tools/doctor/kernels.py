"""Check the compiled kernels of the `qsgd` and `trickle` rules against PyTorch on the CPU."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from arignote.base import accelerator
from arignote.drop_in.qsgd.codec import BLOCK, GradientCodec, QuantizingCodec
from arignote.rules.trickle.passes import check
from arignote.rules.trickle.passes.base import Pass, Vector
from arignote.rules.trickle.passes.fastest import reduce_with_triton

_ROWS = 20


def compare(device: torch.device) -> dict[str, dict[str, Any]]:
    """Test the `qsgd` and `trickle` kernels on `device`, and return a report row for each.

    The kernels are called directly, since a run would fall back to PyTorch if they were wrong.
    """
    return {"qsgd": _row(_fault_of_qsgd, device), "trickle": _row(_fault_of_trickle, device)}


def _row(find_fault: Callable[[torch.device], str], device: torch.device) -> dict[str, Any]:
    is_gpu = accelerator.is_gpu(device)
    try:
        with accelerator.using(device):
            fault = find_fault(device)
    except Exception as error:
        if not is_gpu:
            raise
        # Triton may be missing, have no C compiler, or not support this GPU. Runs do not need it.
        cause = f"{type(error).__name__}: " + str(error).strip().rpartition("\n")[2]
        return {
            "refused": (
                f"Triton cannot run the kernels ({cause}), so slower PyTorch operations are used "
                "instead"
            )
        }
    return {"difference": float(bool(fault)), "how": fault or ("Triton" if is_gpu else "Numba")}


def _fault_of_qsgd(device: torch.device) -> str:
    values = torch.arange(_ROWS * BLOCK - 5, dtype=torch.float32, device="cpu").tan()
    for bits in (4, 8):
        found = _coded(_compiled_code(device, bits), values.to(device))
        wanted = _coded(QuantizingCodec(bits), values)
        if not all(map(torch.equal, found, wanted, strict=False)):
            return f"at {bits} bits, the kernels give different results than the CPU implementation"
    return ""


def _compiled_code(device: torch.device, bits: int) -> GradientCodec:
    if accelerator.is_gpu(device):
        from arignote.drop_in.qsgd.with_triton import TritonCodec

        return TritonCodec(bits)
    from arignote.drop_in.qsgd.with_numba import NumbaCodec

    return NumbaCodec(bits)


def _coded(code: GradientCodec, values: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Encode `values` with two seeds, and return the messages and their decoded sum on the CPU."""
    messages = torch.stack([code.encode(values, _ROWS, seed) for seed in (1, 2)])
    total = torch.zeros_like(values)
    code.decode(messages, total)
    return messages.cpu(), total.cpu()


def _fault_of_trickle(device: torch.device) -> str:
    fault = check.fault_of(partial(_compiled_pass, device), torch.float32, device)
    if fault or not accelerator.is_gpu(device):
        return fault
    return check.fault_of_reduce(reduce_with_triton, device)


def _compiled_pass(device: torch.device, vector: Vector) -> Pass:
    if accelerator.is_gpu(device):
        from arignote.rules.trickle.passes.with_triton import TritonPass

        return TritonPass(vector)
    from arignote.rules.trickle.passes.with_numba import NumbaPass

    return NumbaPass(vector)
