"""Replace PyTorch's CUDA kernels with implementations that run on the CUDA emulator."""

from __future__ import annotations

from enum import IntFlag

import torch

from cuda_stand_in import formulas, load

KEPT = """
_efficientzerotensor _fused_sdp_choice _local_scalar_dense _reshape_alias as_strided empty
empty_strided is_pinned is_set_to record_stream resize_ set_ unfold view view_as_complex
view_as_real
"""
"""These launch no kernel, so torch's own code for CUDA runs."""
SHARED = ["convolution", "copy_"]
"""These have one function for all devices, which launches kernels without the dispatcher."""
PRODUCTS = ["addmm", "baddbmm", "bmm", "convolution", "convolution_backward", "mm"]


class Trait(IntFlag):
    """Operator properties that the emulator's C++ code (`native/kernels.cpp`) needs to know."""

    WAITS_FOR_DATA = 1
    """The host needs values from the device before it can return, as for `nonzero`."""
    INDEXES = 2
    """The second argument holds indices. The host waits only for masks and CPU indices."""
    FOR_EACH = 4
    IS_COPY = 8
    IN_FLOAT32 = 16
    """16-bit operands are upcast to float32, because most CPUs multiply them very slowly."""


def traits_of(name: str) -> Trait:
    family, _, overload = name.partition(".")
    tags = torch._C._get_operation_overload(f"aten::{family}", overload)[2]
    needs_data = {torch.Tag.dynamic_output_shape, torch.Tag.data_dependent_output} & set(tags)
    applies = {
        Trait.WAITS_FOR_DATA: bool(needs_data) or "unique" in family,
        Trait.INDEXES: family in ("index", "_index_put_impl_"),
        Trait.FOR_EACH: family.startswith("_foreach_"),
        Trait.IS_COPY: name == "copy_",
        Trait.IN_FLOAT32: name in PRODUCTS,
    }
    return Trait(sum(trait for trait in applies if applies[trait]))


def install() -> None:
    """Replace the CUDA kernels, and disable cuDNN and fused attention, which are not emulated."""
    replace, kept = load("libkernels.so").stand_in_replace_kernel, KEPT.split()
    registered = torch._C._dispatch_get_registrations_for_dispatch_key("CUDA")
    names = [name.removeprefix("aten::") for name in registered if name.startswith("aten::")]
    for name in names + SHARED:
        if name.partition(".")[0] not in kept:
            replace(name.encode(), traits_of(name))
    formulas.install()
    torch.backends.cudnn.enabled = False
    torch.backends.cuda.enable_cudnn_sdp(False)
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
