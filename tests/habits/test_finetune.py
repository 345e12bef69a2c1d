"""examples/finetune.py on several workers equals one process of plain PyTorch."""

from __future__ import annotations

import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

EXAMPLE = Path(__file__).parents[2] / "examples/finetune.py"

# Adam amplifies float32 rounding errors to as much as 0.006 of the weights' change, depending on
# the CPU's kernels. Transformers would compute the loss in float32 even for a float64 model.
IN_FLOAT64 = """
import runpy, sys, torch
from transformers import AutoModelForCausalLM
original = AutoModelForCausalLM.from_pretrained
def loss(logits, labels, **_):
    return torch.nn.functional.cross_entropy(logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten())
def load(name):
    model = original(name).double()
    model.loss_function = loss
    return model
AutoModelForCausalLM.from_pretrained = load
sys.argv.pop(0)
runpy.run_path(sys.argv[0])
"""

# Runs the example with a stand-in for Arignote that does nothing, and saves the initial weights.
ALONE = """
import runpy, sys, types, torch
def attach(model, optimizer):
    model.save_pretrained("start")
    return types.SimpleNamespace(
        shard=lambda loader: type("L", (), {"samples": 1, "__iter__": lambda _: iter(loader)})(),
        weighted=lambda loss, count: loss,
        mean=lambda value, samples: value,
    )
sys.modules["arignote"] = types.SimpleNamespace(
    attach=attach, device=lambda: "cpu", print=print, is_main=lambda: True
)
sys.argv.pop(0)
runpy.run_path(sys.argv[0])
"""


def weights(folder):
    tensors = load_file(folder / "adapter_model.safetensors")
    return torch.cat([tensors[name].flatten() for name in sorted(tensors)])


@pytest.mark.slow
@pytest.mark.skipif(not find_spec("peft"), reason="needs transformers and peft")
def test_three_workers_equal_one_process(cli, distilgpt2) -> None:
    # 11 lines in steps of 6: in the second step, the last worker has a smaller batch.
    (cli.folder / "in_float64.py").write_text(IN_FLOAT64)
    common = ["in_float64.py", str(EXAMPLE), "--model", distilgpt2, "--epochs", "2"]
    alone = subprocess.run(
        [sys.executable, "-c", ALONE, *common, "--batch-size", "6", "--out", "1"],
        cwd=cli.folder,
        env=cli.environment,
        capture_output=True,
        text=True,
    )
    assert alone.returncode == 0, alone.stderr
    losses = [float(loss) for loss in re.findall(r"loss (\S+)", alone.stdout)]
    assert losses[1] < losses[0]
    wanted = weights(cli.folder / "1")
    change = (wanted - weights(cli.folder / "start")).norm()
    printed = cli("run", "-n", "3", *common, "--batch-size", "2", "--out", "3").out
    error = float((weights(cli.folder / "3") - wanted).norm() / change)
    assert wanted.dtype == torch.float64
    assert error < 1e-8, f"the workers are off by {error:.2g} of the change"
    found = [float(loss) for loss in re.findall(r"loss (\S+)", printed)]
    assert found == pytest.approx(losses, abs=2e-4)
