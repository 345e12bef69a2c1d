"""Check whether CUDA extensions built for `TORCH_CUDA_ARCH_LIST` can run on a host's GPUs."""

from __future__ import annotations

import re
from collections.abc import Sequence

VARIABLE = "TORCH_CUDA_ARCH_LIST"
_NAMED = {
    "Pascal": "6.0;6.1+PTX",
    "Volta": "7.0+PTX",
    "Turing": "7.5+PTX",
    "Ampere": "8.0;8.6+PTX",
    "Ada": "8.9+PTX",
    "Hopper": "9.0+PTX",
    "Blackwell": "10.0;12.0+PTX",
}
"""The architecture names that torch accepts in place of compute capabilities."""


def covers(arch_list: str, capabilities: Sequence[tuple[int, int]]) -> bool:
    """Return whether code built for `arch_list` runs on all the given GPUs (False for no GPUs).

    >>> covers("8.0;9.0", [(8, 6)]), covers("8.6", [(8, 6), (7, 5)]), covers("8.6", [])
    (True, False, False)
    """
    expanded = ";".join(_NAMED.get(entry, entry) for entry in re.split("[; ]", arch_list))
    entries = re.findall(r"(\d+)\.(\d+)([af]?)(\+PTX)?", expanded)
    return bool(capabilities) and all(
        any(_runs_on(gpu, *entry) for entry in entries) for gpu in capabilities
    )


def _runs_on(gpu: tuple[int, int], major: str, minor: str, suffix: str, ptx: str) -> bool:
    built_for = int(major), int(minor)
    if suffix == "a":
        return gpu == built_for
    # Binary code needs the same major version, whereas the driver compiles PTX for any newer GPU.
    return gpu >= built_for and (gpu[0] == built_for[0] or (bool(ptx) and not suffix))
