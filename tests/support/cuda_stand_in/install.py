"""Build and install the CUDA emulator: `ENVIRONMENT/bin/python install.py`.

This needs g++ 11 or later, a CUDA 13 build of torch, and the package nvidia-cuda-crt, which has the
only headers that torch does not bring. The result needs no compiler, and may be copied elsewhere
with its environment.
"""

from __future__ import annotations

import compileall
import hashlib
import os
import shutil
import subprocess
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

HERE = Path(__file__).resolve().parent
TARGET = Path(sysconfig.get_path("purelib"), HERE.name)
LIBRARIES = {
    "libkernels.so": ["kernels"],
    # Once these two are loaded, they also answer whoever opens NVIDIA's libraries by name.
    "libcuda.so.1": ["devices", "streams", "memory", "communicator", "collectives", "modules"],
    "libnvidia-ml.so.1": ["nvml"],
}
AT_START = (
    "import os; os.environ.get('PYTORCH_STAND_IN_GPUS', '0') != '0' and "
    "__import__('cuda_stand_in').start()\n"
)


def build(name: str) -> None:
    """Compile one library, unless it was built from the same sources for the same torch."""
    torch = Path(find_spec("torch").origin).parent
    nvidia = map(Path, find_spec("nvidia").submodule_search_locations)
    headers = [torch / "include", *(path for root in nvidia for path in root.glob("*/include"))]
    sources = [HERE / "native" / f"{stem}.cpp" for stem in LIBRARIES[name]]
    options = ["-std=c++20", "-O1", "-Wall", "-shared", "-fPIC", f"-Wl,-soname,{name}"]
    options += [f"-isystem{folder}" for folder in sorted(headers)]
    if name == "libkernels.so":
        options += [f"-L{torch / 'lib'}", "-ltorch_cpu", "-lc10", "-lc10_cuda"]
    texts = [path.read_text() for path in sources + sorted(HERE.glob("native/*.h"))]
    digest = hashlib.sha256(repr((texts, options, version("torch"))).encode()).hexdigest()
    stamp, unfinished = TARGET / f"{name}.sha256", TARGET / f"{name}.new"
    if stamp.exists() and stamp.read_text() == digest:
        return
    subprocess.run([os.environ.get("CXX", "g++"), *sources, *options, "-o", unfinished], check=True)
    unfinished.replace(TARGET / name)
    stamp.write_text(digest)


if __name__ == "__main__":
    TARGET.mkdir(exist_ok=True)
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(build, LIBRARIES))
    for module in set(HERE.glob("*.py")) - {HERE / "install.py"}:
        shutil.copy(module, TARGET)
    compileall.compile_dir(TARGET, quiet=1)
    TARGET.with_suffix(".pth").write_text(AT_START)
