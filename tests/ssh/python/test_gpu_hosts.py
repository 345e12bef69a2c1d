"""A host's compiler, driver and glibc get a line in time, with advice that can work."""

import os
import platform
import re
import shlex
import shutil
import sysconfig

import pytest

from arignote.ssh.python import compatibility
from arignote.ssh.python.libraries import header_of

NVML = """
import os
class NVMLError(Exception): ...
nvmlInit = nvmlShutdown = lambda: None
nvmlDeviceGetCount = lambda: {count} if os.environ["HOME"].endswith("/b") else 0
nvmlSystemGetDriverVersion = lambda: "{driver}"
nvmlSystemGetCudaDriverVersion = lambda: 13000
nvmlDeviceGetHandleByIndex = lambda index: index
nvmlDeviceGetName = lambda _: "NVIDIA GeForce RTX 3060"
def nvmlDeviceGetMemoryInfo(_): raise NVMLError
"""
SCRIPT = "rank and write('native', os.environ.get('TORCH_DISABLE_NATIVE_JIT', 'unset'))"
COMPILES = """
import subprocess, sysconfig
def compile(source, suffix=sysconfig.get_config_var("EXT_SUFFIX")):
    words = [os.environ["CC"], source, "-shared", "-o", f"cuda_utils{suffix}"]
    return subprocess.run(words, stderr=subprocess.PIPE, text=True).stderr
if rank:
    from arignote.launch.host_facts import find_c_compiler
    assert find_c_compiler() == os.environ["CC"]
    import triton
    source = f"{triton.__path__[0]}/backends/nvidia/driver.c"
    write("other.c", "int other;")
    assert "install gcc" in compile("other.c") and "install gcc" in compile(source, ".other.so")
    assert not compile(source)
"""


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


@pytest.mark.parametrize("why", ["neither gcc nor clang", "Python.h is missing"])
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
    assert err.count("C compiler") == 1 and "install gcc python" not in err
    assert err.index("C compiler") < err.index("from the Python environment")
    assert (bare.project / "native").read_text() == "1"


def add_triton(site, method="launch"):
    """Give all hosts a small Triton, and only the launcher a compiler."""
    if not shutil.which("cc"):
        pytest.skip("needs a C compiler")
    pretend_gpus(site)
    source = site.project.with_name("modules") / "triton/backends/nvidia/driver.c"
    source.parent.mkdir(parents=True)
    (source.parents[2] / "__init__.py").touch()
    source.write_text(f'#include <stdio.h>\nvoid *methods[] = {{"{method}", puts}};')
    compiler = site.bin / "own-cc"
    compiler.write_text(f'#!/bin/sh\nexport PATH={shlex.quote(os.environ["PATH"])}; exec cc "$@"')
    compiler.chmod(0o755)
    site.environment["CC"] = str(compiler)
    return source


def test_tritons_module_is_brought_along_and_kept(site):
    add_triton(site)
    for _ in range(2):
        assert "compiler" not in site.run(SCRIPT + COMPILES)[1]
        assert (site.project / "native").read_text() == "unset"
        (module,) = site.project.glob("cuda_utils*")
        assert "libcuda.so.1" in header_of(str(module)).needed
        module.unlink()
        site.environment.pop("CC", None)


@pytest.mark.slow
def test_a_copy_of_python_gets_tritons_module_too(bare):
    add_triton(bare)
    add_program(bare, "cat", "NVRM version: Kernel Module  580.65.06")
    assert "compiler" not in bare.run(SCRIPT)[1]
    assert (bare.project / "native").read_text() == "unset"


@pytest.mark.parametrize("why", ["old Triton", "source", "Python", "glibc", "failure"])
def test_the_warning_stays_if_the_module_does_not_fit(site, why):
    source = add_triton(site, "load_binary" if why == "old Triton" else "launch")
    on_b = {
        "source": "import arignote.ssh.python.prebuilt_cc as cc; cc.digest = lambda _: 'other'",
        "Python": "import importlib.machinery as m; m.EXTENSION_SUFFIXES.insert(0, '.other.so')",
        "glibc": "import platform; platform.libc_ver = lambda: ('glibc', '2.1')",
    }
    site.customize(f"if os.environ['HOME'].endswith('/b'): {on_b.get(why, 'pass')}")
    if why == "failure":
        source.write_text(f"#include <missing.h>\n{source.read_text()}")
    assert site.run(SCRIPT)[1].count("me@b has no usable C compiler") == 1
    assert (site.project / "native").read_text() == "1"


@pytest.mark.parametrize(("count", "options"), [(0, []), (1, ["--devices=cpu"])])
def test_cpus_need_no_compiler(site, count, options):
    pretend_gpus(site, count=count)
    assert "compiler" not in site.run("", *options)[1]


@pytest.mark.parametrize("driver", ["570.86.10", "580.65.06"])
def test_the_driver_is_also_checked_for_a_hosts_own_python(site, driver):
    pretend_gpus(site, driver)
    add_compiler(site)
    err = site.run(SCRIPT)[1]
    said = re.search(
        "not find a GPU on me@b.* version 570.* CUDA 13.* 580 .* Update the driver", err
    )
    assert bool(said) == ("driver" in err) == driver.startswith("570")
    assert "compiler" not in err and (site.project / "native").read_text() == "unset"


@pytest.mark.parametrize(
    ("answers", "file", "advice"),
    [
        ({"libc": "glibc 2.35"}, "/usr/bin/python3.12", "Recreate your local.*--managed-python"),
        (
            {"libc": "glibc 2.35"},
            f"{sysconfig.get_path('purelib')}/extra/unused.so",
            f"check_hosts=false.*uv venv --seed --python {sysconfig.get_python_version()}",
        ),
        ({"libc": "glibc 2.17"}, "python", "glibc 2.28 or later"),
        ({"libc": "musl libc"}, "python", "glibc 2.28 or later"),
        ({"driver": "Kernel Module  570.86.10"}, "python", "Update the driver"),
        ({"system": "Darwin arm64"}, "python", "requires Linux"),
        ({"tar": ""}, "python", "Install tar"),
    ],
)
def test_each_obstacle_has_its_own_advice(monkeypatch, answers, file, advice):
    monkeypatch.setattr(compatibility, "_cuda_of_torch", lambda: "13")
    fit = compatibility.Machine(f"Linux {platform.machine()}", "glibc 2.39", "", "", "/bin/tar")
    assert fit.why_unfit(((2, 38), file), may_use_gpus=True) is None
    obstacle = fit._replace(**answers).why_unfit(((2, 38), file), may_use_gpus=True)
    line = str(compatibility.incompatibility_error("b", *obstacle))
    assert re.search(advice, line) and ("pip install" in line) == file.endswith(".so")
