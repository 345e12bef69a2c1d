"""The Triton kernels, in a process of their own: torch behaves differently once it finds Triton."""

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[2]
# An environment with a build of torch for CUDA has the Triton that this torch requires.
FOLDERS = [] if find_spec("triton") else [Path(sys.prefix, "triton")]
GPUS = {"sm_80": "cuda 80 32", "sm_89": "cuda 89 32", "gfx942": "hip 'gfx942' 64"}
pytestmark = pytest.mark.skipif(
    not all(folder.is_dir() for folder in FOLDERS), reason="`make setup` adds Triton on Linux"
)


def check(folder, *arguments, interprets):
    path = os.pathsep.join(map(str, [*FOLDERS, TESTS / "support/helpers"]))
    variables = {"TRITON_INTERPRET": str(int(interprets)), "TRITON_CACHE_DIR": str(folder)}
    command = [sys.executable, TESTS / "support/worker_checks/qsgd_kernels.py", *arguments]
    subprocess.run(command, env=os.environ | variables | {"PYTHONPATH": path}, check=True)


def test_all_three_implementations_have_the_same_bytes(tmp_path):
    check(tmp_path, "agree", interprets=True)


@pytest.mark.slow
@pytest.mark.parametrize("gpu", GPUS)
def test_the_kernels_compile(gpu, tmp_path):
    check(tmp_path, "compile_for", *GPUS[gpu].split(), interprets=False)
