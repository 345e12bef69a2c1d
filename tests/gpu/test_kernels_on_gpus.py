"""The compiled kernels on a real GPU. Without one, other tests run them in Triton's interpreter."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.real_gpu, pytest.mark.usefixtures("a_gpu")]
PROGRAM = Path(__file__).parent / "programs/kernels.py"


def run(*command, **variables):
    done = subprocess.run(
        command, env=os.environ | variables, capture_output=True, text=True, timeout=800
    )
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-6000:]
    return done.stdout


@pytest.mark.parametrize("codec", ["qsgd", "trickle", "low_rank"])
def test_the_gpu_computes_what_a_cpu_does(codec):
    assert f"{codec} agrees" in run(sys.executable, PROGRAM, codec)


@pytest.mark.parametrize("tool", ["memcheck", "racecheck"])
def test_compute_sanitizer_finds_nothing_in_the_triton_kernels(tool):
    if not shutil.which("compute-sanitizer"):
        pytest.skip("compute-sanitizer, which is part of the CUDA toolkit, is not on PATH")
    options = ["--tool", tool, "--error-exitcode", "1"]
    options += ["--kernel-name", "regex=^(encode|decode|sample|advance|reduce)$"]
    # In torch's cached blocks, an access past the end of a tensor would go unnoticed.
    variables = {"PYTORCH_NO_CUDA_MEMORY_CACHING": "1"}
    program = sys.executable, PROGRAM, "qsgd", "trickle"
    output = run("compute-sanitizer", *options, *program, **variables)
    assert "trickle agrees" in output and "0 errors" in output
