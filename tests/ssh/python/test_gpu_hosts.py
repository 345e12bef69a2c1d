"""A host's compiler, driver and glibc get a line in time, with advice that can work."""

import platform
import re
import sysconfig

import pytest

from arignote.ssh.python import compatibility

NVML = """
import os
class NVMLError(Exception): ...
nvmlInit = nvmlShutdown = lambda: None
nvmlDeviceGetCount = lambda: {count} if os.environ["HOME"].endswith("/b") else 0
nvmlSystemGetDriverVersion = lambda: "{driver}"
"""
SCRIPT = "rank and write('native', os.environ.get('TORCH_DISABLE_NATIVE_JIT', 'unset'))"


def pretend_gpus(site, driver="580.65.06", count=1):
    modules = site.project.with_name("modules")
    (modules / "torch/version.py").write_text("__version__ = '2'\ncuda = '13.2'\nhip = None")
    (modules / "pynvml.py").write_text(NVML.format(driver=driver, count=count))


def add_program(site, name, prints=""):
    (site.bin / name).unlink(missing_ok=True)
    (site.bin / name).write_text(f"#!/bin/sh\necho '{prints}'")
    (site.bin / name).chmod(0o755)


def add_compiler(site, *, has_headers=True):
    add_program(site, "gcc")
    site.customize(
        "import sysconfig; sysconfig.get_path = lambda name, *rest, real=sysconfig.get_path, **more"
        ": os.environ['HOMES'] if name == 'include' else real(name, *rest, **more)"
    )
    if has_headers:
        (site.homes / "Python.h").touch()


@pytest.mark.parametrize("why", ["neither gcc nor clang", "no Python.h"])
def test_a_missing_compiler_is_named_first_and_torch_does_without(site, why):
    pretend_gpus(site)
    if "Python.h" in why:
        add_compiler(site, has_headers=False)
    first = site.run(SCRIPT)[1].splitlines()[0]
    assert re.match(f"arignote: me@b has no usable C compiler .*{why}.* fail .*install gcc", first)
    assert (site.project / "native").read_text() == "1"


def test_a_missing_compiler_is_named_once_and_before_python_is_copied(bare):
    pretend_gpus(bare)
    add_program(bare, "cat", "NVRM version: Kernel Module  580.65.06")
    err = bare.run(SCRIPT)[1]
    assert err.count("C compiler") == 1 and "python3-dev" not in err
    assert err.index("C compiler") < err.index("of this Python environment")
    assert (bare.project / "native").read_text() == "1"


@pytest.mark.parametrize(("count", "options"), [(0, []), (1, ["--devices=cpu"])])
def test_cpus_need_no_compiler(site, count, options):
    pretend_gpus(site, count=count)
    assert "compiler" not in site.run("", *options)[1]


@pytest.mark.parametrize("driver", ["570.86.10", "580.65.06"])
def test_the_driver_is_also_checked_for_a_hosts_own_python(site, driver):
    pretend_gpus(site, driver)
    add_compiler(site)
    err = site.run(SCRIPT)[1]
    said = re.search("no GPU on me@b.* driver is 570.* CUDA 13.* 580: update the driver", err)
    assert bool(said) == ("driver" in err) == driver.startswith("570")
    assert "compiler" not in err and (site.project / "native").read_text() == "unset"


@pytest.mark.parametrize(
    ("answers", "file", "advice"),
    [
        ({"libc": "glibc 2.35"}, "/usr/bin/python3.12", "on this host again.*--managed-python"),
        (
            {"libc": "glibc 2.35"},
            f"{sysconfig.get_path('purelib')}/extra/unused.so",
            f"check_hosts=false.*uv venv --seed --python {sysconfig.get_python_version()}",
        ),
        ({"libc": "glibc 2.17"}, "python", "glibc 2.28 or newer"),
        ({"libc": "musl libc"}, "python", "glibc 2.28 or newer"),
        ({"driver": "Kernel Module  570.86.10"}, "python", "update the driver"),
        ({"system": "Darwin arm64"}, "python", "needs Linux"),
        ({"tar": ""}, "python", "install tar"),
    ],
)
def test_each_obstacle_has_its_own_advice(monkeypatch, answers, file, advice):
    monkeypatch.setattr(compatibility, "_cuda_of_torch", lambda: "13")
    fit = compatibility.Machine(f"Linux {platform.machine()}", "glibc 2.39", "", "", "/bin/tar")
    assert fit.why_unfit(((2, 38), file), may_use_gpus=True) is None
    obstacle = fit._replace(**answers).why_unfit(((2, 38), file), may_use_gpus=True)
    line = str(compatibility.unfit("b", *obstacle))
    assert re.search(advice, line) and ("pip install" in line) == file.endswith(".so")
