"""The Triton kernels, in a process of their own that starts with `TRITON_INTERPRET` set."""

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[2]
GPUS = {"sm_80": "cuda 80 32", "sm_89": "cuda 89 32", "gfx942": "hip 'gfx942' 64"}
pytestmark = pytest.mark.skipif(not find_spec("triton"), reason="needs Triton")


def check(folder, *arguments, interprets):
    path = str(TESTS / "support/helpers")
    variables = {"TRITON_INTERPRET": str(int(interprets)), "TRITON_CACHE_DIR": str(folder)}
    command = [sys.executable, TESTS / "support/worker_checks/qsgd_kernels.py", *arguments]
    subprocess.run(command, env=os.environ | variables | {"PYTHONPATH": path}, check=True)


def test_all_three_implementations_have_the_same_bytes(tmp_path):
    check(tmp_path, "agree", interprets=True)


@pytest.mark.slow
@pytest.mark.parametrize("gpu", GPUS)
def test_the_kernels_compile(gpu, tmp_path):
    check(tmp_path, "compile_for", *GPUS[gpu].split(), interprets=False)
