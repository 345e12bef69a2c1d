"""Describe the cores and GPUs of this machine without importing torch.

NVIDIA GPUs are queried through NVML (`nvidia-ml-py`). Only torch can query AMD GPUs.
"""

from __future__ import annotations

import importlib.util
import os
import platform
import re
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from arignote.base.devices import VISIBLE, VISIBLE_OF_AMD, count_visible
from arignote.base.limits import within_cpu_quota

_SYSTEM = Path("/sys/devices/system")
_PCI = Path("/sys/bus/pci/devices")
_DRIVER = Path("/proc/driver/nvidia/version")
_GPU_MAKERS = {"0x10de": "NVIDIA", "0x1002": "AMD", "0x8086": "Intel"}
_GET_TORCH = "https://pytorch.org/get-started/locally"


def allowed_cpus() -> frozenset[int]:
    """Return the CPUs (hardware threads) that this process may use."""
    return frozenset(os.sched_getaffinity(0))


def count_cores(cpus: Collection[int] | None = None) -> int:
    """Count the physical cores among `cpus`, by default those that this process can keep busy."""
    if cpus is None:
        return within_cpu_quota(count_cores(allowed_cpus()))
    siblings = set()
    for cpu in cpus:
        file = _SYSTEM / f"cpu/cpu{cpu}/topology/thread_siblings_list"
        # Some containers hide this file.
        siblings.add(file.read_text() if file.exists() else str(cpu))
    return len(siblings)


def cores_per_node() -> list[int]:
    """Return for each NUMA node the number of physical cores that this process may use."""
    allowed = allowed_cpus()
    nodes = [
        allowed & {int(cpu.name[3:]) for cpu in node.glob("cpu[0-9]*")}
        for node in sorted(_SYSTEM.glob("node/node[0-9]*"))
    ]
    return [count_cores(node) for node in nodes if node] or [count_cores(allowed)]


def describe_topology() -> dict[str, str]:
    """Describe the sockets of this machine, and the cores, memory and GPUs of each NUMA node."""
    allowed = allowed_cpus()
    sockets = {_read(_SYSTEM / f"cpu/cpu{cpu}/topology/physical_package_id") for cpu in allowed}
    nodes = sorted(_SYSTEM.glob("node/node[0-9]*"), key=lambda node: int(node.name[4:]))
    gpus = [
        (_read(device / "numa_node"), f"{maker} GPU {device.name}")
        for device, maker in _gpus_on_bus().items()
    ]

    def cores(cpus: frozenset[int]) -> str:
        return f"cores: {count_cores(cpus)} (CPUs {format_ranges(cpus) or 'none'})"

    rows = {"topology": f"sockets: {len(sockets)}, NUMA nodes: {len(nodes) or 1}, {cores(allowed)}"}
    if not nodes:  # a kernel without NUMA
        rows["node 0"] = cores(allowed)
    for node in nodes:
        parts = [cores(allowed & {int(cpu.name[3:]) for cpu in node.glob("cpu[0-9]*")})]
        if kib := re.findall(r"Mem(?:Total|Free): +(\d+)", _read(node / "meminfo")):
            parts.append(f"{int(kib[-1]) / 2**20:.1f} of {int(kib[0]) / 2**20:.1f} GiB free")
        parts += [gpu for home, gpu in gpus if home == node.name[4:] or len(nodes) == 1]
        rows[f"node {node.name[4:]}"] = "; ".join(parts)
    if len(nodes) != 1 and (rest := [gpu for home, gpu in gpus if not home.isdecimal()]):
        rows["unknown NUMA node"] = ", ".join(rest)
    return rows


def _gpus_on_bus() -> dict[Path, str]:
    """Return the maker of each GPU on the PCI bus, including those that torch does not see."""
    return {
        device: maker
        for device in sorted(_PCI.glob("*"))
        if _read(device / "class").startswith(("0x03", "0x12"))
        and (maker := _GPU_MAKERS.get(_read(device / "vendor")))
    }


def _read(path: Path) -> str:
    """Return the text of a kernel file, or an empty string if it is unreadable."""
    with suppress(OSError):
        return path.read_text().strip()
    return ""


def processor_name() -> str:
    """Return the model name of this machine's processor."""
    with suppress(OSError), Path("/proc/cpuinfo").open(encoding="utf-8") as lines:
        for line in lines:
            if line.startswith("model name"):
                return line.partition(":")[2].strip()
    return platform.machine()


def format_ranges(numbers: Iterable[int]) -> str:
    """Format numbers in the way that the kernel writes a set of CPUs.

    >>> format_ranges([8, 0, 1, 2])
    '0-2,8'
    """
    runs: list[list[int]] = []
    for number in sorted(numbers):
        if runs and number == runs[-1][1] + 1:
            runs[-1][1] = number
        else:
            runs.append([number, number])
    return ",".join(str(first) if first == last else f"{first}-{last}" for first, last in runs)


@dataclass(frozen=True)
class TorchBuild:
    """The installed PyTorch version and its CUDA and HIP versions (empty if not built in)."""

    version: str
    cuda: str
    hip: str


def torch_build() -> TorchBuild:
    """Return the build of the installed torch without importing it, which would take seconds."""
    spec = importlib.util.find_spec("torch")
    if spec is None or spec.origin is None:
        return TorchBuild("not installed", "", "")
    source = (Path(spec.origin).parent / "version.py").read_text(encoding="utf-8")
    found = dict(re.findall(r"^(\w+)(?:\s*:[^=]*)?\s*=\s*'([^']*)'", source, re.MULTILINE))
    return TorchBuild(found.get("__version__", "?"), found.get("cuda", ""), found.get("hip", ""))


@contextmanager
def _nvml() -> Iterator[Any]:
    """Initialize NVML and yield it. Yield None if NVIDIA's driver is missing or does not answer."""
    import pynvml

    try:
        pynvml.nvmlInit()
    except pynvml.NVMLError:
        yield None
        return
    try:
        yield pynvml
    finally:
        pynvml.nvmlShutdown()


def nvidia_gpus() -> list[dict[str, Any]]:
    """Return the `name` and the memory (`free_gib` of `gib`) of each NVIDIA GPU of this machine.

    The memory is None if the driver does not report it, as with MIG or unified memory (GB10).
    """
    found = []
    with _nvml() as nvml:
        for index in range(_count(nvml)):
            gpu: dict[str, Any] = {"name": "unknown GPU", "free_gib": None, "gib": None}
            with suppress(nvml.NVMLError):
                handle = nvml.nvmlDeviceGetHandleByIndex(index)
                gpu["name"] = nvml.nvmlDeviceGetName(handle)
                memory = nvml.nvmlDeviceGetMemoryInfo(handle)
                gpu["free_gib"] = round(memory.free / 2**30, 1)
                gpu["gib"] = round(memory.total / 2**30, 1)
            found.append(gpu)
    return found


def compute_capabilities() -> list[tuple[int, int]]:
    """Return the compute capability of each NVIDIA GPU, or an empty list if it is unavailable."""
    with _nvml() as nvml:
        if nvml is not None:
            with suppress(nvml.NVMLError):
                handles = map(nvml.nvmlDeviceGetHandleByIndex, range(_count(nvml)))
                return [tuple(nvml.nvmlDeviceGetCudaComputeCapability(one)) for one in handles]
    return []


def driver_version() -> str:
    """Return the NVIDIA driver version, such as 580.65.06, or an empty string."""
    with _nvml() as nvml:
        if nvml is not None:
            with suppress(nvml.NVMLError):
                return str(nvml.nvmlSystemGetDriverVersion())
    return ""


def _count(nvml: Any) -> int:
    """Return the number of GPUs that NVML reports, or 0 if the query fails."""
    if nvml is not None:
        with suppress(nvml.NVMLError):
            return int(nvml.nvmlDeviceGetCount())
    return 0


def cpus_near_gpu(pci_address: str) -> frozenset[int]:
    """Return the CPUs on the NUMA node of an NVIDIA GPU, or none if the driver does not know them.

    Args:
        pci_address: as in `0000:3b:00.0`.
    """
    with _nvml() as nvml:
        if nvml is None:
            return frozenset()
        words = (os.cpu_count() or 1) // 64 + 1
        try:
            handle = nvml.nvmlDeviceGetHandleByPciBusId(pci_address.encode())
            masks = nvml.nvmlDeviceGetCpuAffinity(handle, words)
        except nvml.NVMLError:
            return frozenset()
    return frozenset(cpu for cpu in range(64 * words) if masks[cpu // 64] >> cpu % 64 & 1)


def count_gpus() -> int | None:
    """Return how many GPUs torch will see here, or None for ROCm, where only torch can tell."""
    build = torch_build()
    if build.hip:
        return None
    count = 0
    if build.cuda:
        with _nvml() as nvml:
            count = _count(nvml)
    visible = os.environ.get(VISIBLE)
    if visible is None:
        return count
    return min(count, count_visible(visible))


def has_gpu() -> bool:
    """Return whether this machine has a GPU that the user has not hidden, working or not."""
    is_for_amd = bool(torch_build().hip)
    variables = VISIBLE_OF_AMD if is_for_amd else (VISIBLE,)
    if any(os.environ.get(variable) in ("", "-1") for variable in variables):
        return False
    # Many CPUs have integrated AMD graphics, so AMD GPUs count only if torch is built for ROCm.
    makers = ("NVIDIA", "AMD") if is_for_amd else ("NVIDIA",)
    is_on_bus = any(maker in makers for maker in _gpus_on_bus().values())
    # Under WSL, only NVML knows the GPU. The driver's /proc file works even without NVML.
    return is_on_bus or bool(_read(_DRIVER) or nvidia_gpus())


def why_no_gpu(reason: str = "") -> str:
    """Return why torch finds no GPU on this machine, and what to do about it.

    Args:
        reason: torch's own explanation, if it gave one.
    """
    build = torch_build()
    if not (build.cuda or build.hip):
        return (
            f"torch {build.version} was built without CUDA or ROCm support (see {_GET_TORCH} for a "
            "GPU build)"
        )
    for variable in VISIBLE_OF_AMD if build.hip else (VISIBLE,):
        if os.environ.get(variable, "0") in ("", "-1"):
            return f"{variable}={os.environ[variable]!r} hides all GPUs (unset it to use them)"
    if build.hip:
        return (
            f"torch {build.version} cannot find an AMD GPU (check that rocm-smi works for this "
            "user)"
        )
    with _nvml() as nvml:
        if nvml is None:
            return (
                "no NVIDIA driver is loaded (install one and check that nvidia-smi works, or start "
                "your Docker container with --gpus all)"
            )
        driver = nvml.nvmlSystemGetDriverVersion()
        known = nvml.nvmlSystemGetCudaDriverVersion()
    supported, details = f"{known // 1000}.{known % 1000 // 10}", reason and f" ({reason})"
    return (
        f"torch {build.version} was built for CUDA {build.cuda} and driver {driver} supports CUDA "
        f"up to {supported}{details}, so update the driver or install a torch build for an older "
        f"CUDA version from {_GET_TORCH}"
    )
