"""Cores and GPUs of machines that the tests make up."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest

from arignote.base import topology
from arignote.base.topology import TorchBuild

CPU = TorchBuild("2.13.0+cpu", "", "")
CUDA = TorchBuild("2.13.0+cu130", "13.0", "")
ROCM = TorchBuild("2.13.0+rocm7.1", "", "7.1.5")


def test_the_installed_torch():
    import torch

    build = topology.torch_build()
    expected = (str(torch.__version__), torch.version.cuda or "", torch.version.hip or "")
    assert (build.version, build.cuda, build.hip) == expected


def test_cores_have_several_cpus(tmp_path, monkeypatch):
    """Two NUMA nodes with two cores each, two CPUs per core."""
    for cpu in range(8):
        folder = tmp_path / f"cpu/cpu{cpu}/topology"
        folder.mkdir(parents=True)
        (folder / "thread_siblings_list").write_text(f"{cpu % 4},{cpu % 4 + 4}\n")
        (tmp_path / f"node/node{cpu % 4 // 2}/cpu{cpu}").mkdir(parents=True)
    monkeypatch.setattr(topology, "_SYSTEM", tmp_path)
    monkeypatch.setattr(topology, "allowed_cpus", lambda: frozenset((0, 1, 2, 4, 5)))
    monkeypatch.setattr(topology, "within_cpu_quota", lambda cpus: cpus)
    assert topology.count_cores() == 3
    monkeypatch.setattr(topology, "within_cpu_quota", lambda cpus: 2)
    assert topology.count_cores() == 2
    assert topology.cores_per_node() == [2, 1]
    # A container may hide /sys.
    monkeypatch.setattr(topology, "_SYSTEM", tmp_path / "none")
    assert topology.cores_per_node() == [5]


class NVMLError(Exception):
    """Raised by the fake."""


def fake_nvml(driver):
    """The part of `pynvml` that is used, for a machine with two GPUs."""

    def init():
        if not driver:
            raise NVMLError

    def handle(address):
        if not address:
            raise NVMLError
        return address

    return SimpleNamespace(
        NVMLError=NVMLError,
        nvmlInit=init,
        nvmlShutdown=lambda: None,
        nvmlDeviceGetCount=lambda: 2,
        nvmlDeviceGetHandleByIndex=lambda index: index,
        nvmlDeviceGetHandleByPciBusId=handle,
        nvmlDeviceGetName=lambda handle: f"H100 number {handle}",
        nvmlDeviceGetMemoryInfo=lambda handle: SimpleNamespace(free=2**30, total=80 * 2**30),
        nvmlDeviceGetCpuAffinity=lambda handle, words: [0b1101, 0b1][:words],
        nvmlSystemGetDriverVersion=lambda: "535.104",
        nvmlSystemGetCudaDriverVersion=lambda: 12020,
    )


@pytest.fixture
def machine(monkeypatch):
    """machine(torch's build, whether there is a driver, **variables)."""
    for variable in ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES"):
        monkeypatch.delenv(variable, raising=False)

    def make(build=CUDA, driver=True, **variables):
        monkeypatch.setitem(sys.modules, "pynvml", fake_nvml(driver))
        monkeypatch.setattr(topology, "torch_build", lambda: build)
        monkeypatch.setattr(topology.os, "cpu_count", lambda: 70)
        for name, value in variables.items():
            monkeypatch.setenv(name, value)

    return make


def test_gpus_and_the_cpus_near_them(machine):
    machine()
    assert topology.nvidia_gpus()[1] == {"name": "H100 number 1", "free_gib": 1.0, "gib": 80.0}
    assert topology.cpus_near_gpu("0000:3b:00.0") == {0, 2, 3, 64}
    assert topology.cpus_near_gpu("") == frozenset()
    machine(driver=False)
    assert topology.nvidia_gpus() == []
    assert topology.cpus_near_gpu("0000:3b:00.0") == frozenset()


def test_what_the_driver_does_not_tell_is_left_out(machine):
    def refuse(*arguments):
        raise NVMLError

    machine()
    nvml = sys.modules["pynvml"]
    nvml.nvmlDeviceGetMemoryInfo = refuse
    assert topology.nvidia_gpus()[1] == {"name": "H100 number 1", "free_gib": None, "gib": None}
    nvml.nvmlDeviceGetHandleByIndex = refuse
    assert [gpu["name"] for gpu in topology.nvidia_gpus()] == ["unknown GPU"] * 2
    nvml.nvmlDeviceGetCount = refuse
    assert (topology.nvidia_gpus(), topology.count_gpus()) == ([], 0)


@pytest.mark.parametrize(
    ("build", "variables", "count"),
    [
        (CUDA, {}, 2),
        (CPU, {}, 0),
        (ROCM, {}, None),
        (CUDA, {"CUDA_VISIBLE_DEVICES": "1"}, 1),
        (CUDA, {"CUDA_VISIBLE_DEVICES": "0,1,2"}, 2),
        (CUDA, {"CUDA_VISIBLE_DEVICES": ""}, 0),
        (CUDA, {"CUDA_VISIBLE_DEVICES": "-1"}, 0),
    ],
)
def test_gpus_that_torch_will_see(machine, build, variables, count):
    machine(build, **variables)
    assert topology.count_gpus() == count


@pytest.mark.parametrize(
    ("build", "driver", "variables", "line"),
    [
        (CPU, True, {}, "torch 2.13.0+cpu was built without CUDA or ROCm support (see"),
        (CUDA, False, {}, "no NVIDIA driver is loaded (install one"),
        (CUDA, True, {"CUDA_VISIBLE_DEVICES": ""}, "CUDA_VISIBLE_DEVICES='' hides all GPUs (unset"),
        (ROCM, False, {"HIP_VISIBLE_DEVICES": "-1"}, "HIP_VISIBLE_DEVICES='-1' hides all GPUs"),
        (ROCM, False, {}, "torch 2.13.0+rocm7.1 cannot find an AMD GPU (check that rocm-smi"),
        (
            CUDA,
            True,
            {},
            "torch 2.13.0+cu130 was built for CUDA 13.0 and driver 535.104 supports CUDA up to "
            "12.2 (unknown error), so update the driver or install a torch build for an older CUDA",
        ),
    ],
)
def test_why_there_is_no_gpu(machine, build, driver, variables, line):
    machine(build, driver, **variables)
    assert topology.why_no_gpu("unknown error").startswith(line)


@pytest.mark.parametrize(
    ("build", "vendor", "visible", "expected"),
    [
        (CPU, "0x10de", "0", True),
        (CUDA, "0x10de", "", False),
        (CUDA, "0x1002", "0", False),
        (ROCM, "0x1002", "0", True),
    ],
)
def test_a_gpu_without_a_driver(tmp_path, monkeypatch, build, vendor, visible, expected):
    (tmp_path / "card").mkdir()
    (tmp_path / "card/class").write_text("0x030000\n")
    (tmp_path / "card/vendor").write_text(vendor)
    monkeypatch.setattr(topology, "_PCI", tmp_path)
    monkeypatch.setattr(topology, "torch_build", lambda: build)
    monkeypatch.setitem(sys.modules, "pynvml", fake_nvml(driver=False))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert topology.has_gpu() == expected
