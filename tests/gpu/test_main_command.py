"""`arignote run` with the Hugging Face Trainer and with DeepSpeed, under qsgd and trickle.

Two workers pose as two hosts. They use NCCL if each has a GPU, and gloo if they share one. A
distance between weights is given as a fraction of how far training has moved the weights.
"""

import os
import re
import shutil
import sys
import warnings
from importlib.machinery import PathFinder
from pathlib import Path

import pytest
import torch

from arignote.base import accelerator
from arignote.launch_common import deepspeed_compilers

DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}
ZERO_STAGES = {"fp32": 2, "bf16": 3, "fp16": 1}
PACKAGES = {"trainer": ("transformers", "accelerate"), "deepspeed": ("deepspeed",)}
SEPARATE_DEEPSPEED = str(Path(sys.prefix, "deepspeed"))
"""The Makefile installs DeepSpeed here, so that only the tests that need it import it."""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.cold,
    pytest.mark.parametrize("precision", DTYPES),
    pytest.mark.parametrize("gpu_count", [1, 2], ids=["one_gpu", "two_gpus"]),
    pytest.mark.parametrize(
        "setup",
        ["trainer", "deepspeed", pytest.param("deepspeed_fused_adam", marks=pytest.mark.real_gpu)],
    ),
]


def skip_without_fused_adam(real):
    if real.are_cpus:
        pytest.skip("the CUDA emulator cannot run FusedAdam")
    if missing := deepspeed_compilers.missing() + ([] if shutil.which("ninja") else ["ninja"]):
        pytest.skip(f"DeepSpeed cannot compile FusedAdam without {' and '.join(missing)}")


def train(real, rule, setup, gpu_count, precision):
    """Return one case's results and the run's messages. All precisions share one run."""
    framework, is_fused = setup.partition("_")[0], setup.endswith("fused_adam")
    for name in PACKAGES[framework]:
        if not PathFinder.find_spec(name, [*sys.path, SEPARATE_DEEPSPEED]):
            pytest.skip(f"{name} is not installed; run `pip install {name}`")
    if real.count < gpu_count:
        pytest.skip("this needs two GPUs")
    if is_fused:
        skip_without_fused_adam(real)

    cases = {name: name for name in DTYPES}
    variables = {"PYTORCH_STAND_IN_GPUS": str(gpu_count)}
    if framework == "deepspeed":
        optimizer = "fused" if is_fused else "torch"
        cases = {name: f"{name},stage={ZERO_STAGES[name]},optimizer={optimizer}" for name in DTYPES}
        paths = [os.environ.get("PYTHONPATH"), SEPARATE_DEEPSPEED]
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
    if not all(accelerator.computes_bf16(torch.device("cuda", n)) for n in range(gpu_count)):
        del cases["bf16"]
    if precision not in cases:
        pytest.skip("this GPU does not support bf16")

    # A run on several hosts uses this launcher. On one host, the default is MPI.
    options = "--rule", rule, "--set", "launch.launcher=ssh"
    arguments = framework, str(gpu_count), *cases.values()
    done = real.run_once(2, "frameworks.py", *arguments, options=options, **variables)
    found = real.result_of(done)[cases[precision]]
    assert done.returncode == 0, done.stderr[-4000:]
    assert found["computed in"] == [f"{DTYPES[precision]} on cuda:{n % gpu_count}" for n in (0, 1)]
    assert found["backend"] == ("nccl" if gpu_count == 2 else "gloo")
    # The fallback gives correct results, but the report must show that the kernels were not tested.
    fallback = re.search(r"\w+ cannot use its Triton.*", done.stderr)
    if fallback and not real.are_cpus:
        warnings.warn(fallback[0], stacklevel=1)
    return found, done.stderr


def test_qsgd_stays_close_to_synchronous_training(real, setup, gpu_count, precision):
    found, messages = train(real, "qsgd:bits=8", setup, gpu_count, precision)
    assert re.search(r"arignote: quantizing .*gradients.* to 8 bits", messages), messages
    distance = found["distance to"]
    # The CUDA emulator gives 0.004 to 0.008. Without quantization, fp32 would be far closer.
    assert 0.001 < distance["synchronous"] < 0.03, found
    assert distance["no communication"] > 0.3, found
    # Different GPU models may round the same update differently.
    assert found["distance between workers"] < 0.01, found
    assert found["loss on other data"] < 0.2, found


def test_trickle_stays_close_to_trickle_on_cpus(real, setup, gpu_count, precision):
    rule = "trickle:one_in=7,delay=2"
    found, messages = train(real, rule, setup, gpu_count, precision)
    assert re.search(rf"arignote: .* per step .*\[{rule}\]", messages), messages
    distance = found["distance to"]
    # The CUDA emulator gives up to 0.05 in bf16. A GPU may need the same tolerance in fp32, because
    # any rounding error can change which elements are sent first.
    assert distance["trickle on CPUs"] < 0.15, found
    assert min(distance["synchronous"], distance["no communication"]) > 0.3, found
    assert found["distance between workers"] > 0.05, found
    assert found["loss on other data"] < 0.2, found
