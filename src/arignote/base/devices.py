"""Device names: `cpu`, `cuda`, `cuda:1`, and Theano-MPI's `cuda0`, `cpu0`.

torch calls a GPU `cuda`, also in its builds for AMD's ROCm. Only this module and
`accelerator.py` use that word.

`cuda` without a number lets the host assign its GPUs: the k-th worker (from 0) that asks for one
gets number k mod g, where g is the number of GPUs that it sees.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from arignote.base.errors import UserError

CPU = "cpu"
ACCELERATOR = "cuda"
"""torch's name for the kind of device that we support beside the CPU."""
VISIBLE = "CUDA_VISIBLE_DEVICES"
"""The environment variable that hides devices from a process."""
VISIBLE_OF_AMD = (VISIBLE, "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES")
"""The variables that hide AMD's devices; all of them have an effect."""
DEVICES_VARIABLE = "ARIGNOTE_DEVICES"
"""The environment variable that passes the value of `arignote run --devices` to the script."""
EXAMPLE = f"{ACCELERATOR}:0,{ACCELERATOR}:1"
"""An example for `--devices`, for messages."""

_DEVICE = re.compile(rf"^({CPU}|{ACCELERATOR})(?::?(\d{{1,9}}))?$")


def parse_device(text: str) -> str:
    """Return the name of a device in torch's spelling.

    >>> parse_device("cuda1"), parse_device("cpu0")
    ('cuda:1', 'cpu')

    Raises:
        UserError: `text` is not a device name.
    """
    match = _DEVICE.match(text.strip())
    if match is None:
        raise UserError(
            f"invalid device {text.strip()!r}: expected {CPU}, {ACCELERATOR} or {ACCELERATOR}:N "
            f"(for example, {ACCELERATOR}:0)"
        )
    kind, index = match.groups()
    return kind if kind == CPU or index is None else f"{kind}:{index}"


def is_accelerator(name: str) -> bool:
    """Return whether this is the name (`cuda:1`) or the type (`cuda`) of an accelerator."""
    return name.partition(":")[0] == ACCELERATOR


def same_for_all(devices: Sequence[str]) -> bool:
    """Return whether `devices` is one device without an index, which applies to all workers."""
    return len(devices) == 1 and ":" not in parse_device(devices[0])


def count_workers(devices: object) -> bool:
    """Return whether a `devices` setting lists one device per worker, implying the worker count."""
    # Anything but a list of names is reported later, when the settings are merged.
    if not isinstance(devices, list) or not all(isinstance(device, str) for device in devices):
        return False
    return bool(devices) and not same_for_all(devices)


def device_of(devices: Sequence[str], rank: int) -> str:
    """Return the device configured for worker `rank`, or the CPU if `devices` is empty."""
    if not devices:
        return CPU
    return parse_device(devices[0 if same_for_all(devices) else rank])


def any_accelerator(devices: Sequence[str]) -> bool:
    """Return whether any worker uses an accelerator."""
    return any(is_accelerator(parse_device(device)) for device in devices)


def number_of(devices: Sequence[str], rank: int, *, neighbors: Sequence[int], visible: int) -> int:
    """Return the index of a worker's accelerator on its host.

    Args:
        neighbors: the ranks of all workers of its host, in order.
        visible: the number of accelerators that the worker sees, which must be at least one.
    """
    number = device_of(devices, rank).partition(":")[2]
    if number:
        return int(number)
    alike = [other for other in neighbors if device_of(devices, other) == ACCELERATOR]
    return alike.index(rank) % visible


def count_visible(listed: str) -> int:
    """Return the number of GPUs listed in a `CUDA_VISIBLE_DEVICES` value."""
    return len([name for name in listed.split(",") if name.strip() not in ("", "-1")])
