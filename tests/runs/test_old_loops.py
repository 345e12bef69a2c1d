"""Loops that were written against the first release give the results that they gave then."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
LOOPS = str(ROOT / "tests/support/worker_checks/old_loops.py")
THEN = json.loads((ROOT / "tests/support/worker_checks/old_loops.json").read_text())
"""What the first release printed; `test_the_first_release` holds that true."""
MISSED = "backward() averaged the gradients and buffers before the first replica.step"


def results(printed: str) -> dict[str, object]:
    lines = [json.loads(line) for line in printed.splitlines()]
    return {name: pytest.approx(sums, rel=1e-9) for line in lines for name, sums in line.items()}


def test_results_are_those_of_the_first_release(cli):
    ended = cli("run", "-n", "3", LOOPS)
    assert results(ended.out) == THEN
    for old in ("replica.batches", "replica.step", "attach(optimizer=)", "attach(clip_norm=)"):
        assert f"DeprecationWarning: {old} is deprecated: " in ended.err
    assert "compat/attach.py" not in ended.err
    assert MISSED not in ended.err


@pytest.mark.slow
def test_a_loop_that_attach_cannot_see_and_one_that_only_looks_old(cli):
    (cli.folder / "hidden.py").write_text("""
import torch, arignote

def train(samples, loss=0.0, announce=False):
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    replica = arignote.attach(model, torch.optim.SGD(model.parameters(), 1.0))
    for _ in range(2):
        replica.zero_grad() if announce else model.zero_grad()
        model(torch.tensor([1.0 + 4 * replica.rank])).backward()
        try:
            getattr(replica, "step")(samples[replica.rank], loss)
        except arignote.ArignoteError as error:
            return str(error)
    return round(model.weight.item(), 4)

class Meter:
    def step(self, samples):
        pass

def modern():
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    scaler, meter = torch.amp.GradScaler("cpu"), Meter()
    replica = arignote.attach(model, optimizer)
    scaler.scale(model(torch.tensor([1.0 + 4 * replica.rank]))).backward()
    scaler.step(optimizer)
    meter.step(samples=1)
    return model.weight.item()

arignote.print(modern())
arignote.print(train([2, 2]))
arignote.print(train([1, 3]))
arignote.print(train([1, 3], announce=True))
arignote.print(train([2, 2], [0.0, float("nan")][arignote.rank()]))
""")
    ended = cli("run", "-n", "2", "hidden.py")
    modern, equal, unequal, announced, nan = ended.out.splitlines()
    assert (modern, equal, announced) == ("-3.0", "-6.0", "-8.0")
    assert ended.err.count(MISSED) == 1  # for the equal samples, in their first step
    assert "Call replica.zero_grad() after attach()," in unequal
    assert nan.startswith("the loss on worker 1 is NaN or infinite at step 1")


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "memfd_create"), reason="0.1.0 fails on conda's Python")
def test_the_first_release(cli):
    command = ["git", "archive", "ca5bfa8", "src", "examples"]
    archive = subprocess.run(command, cwd=ROOT, capture_output=True, check=False).stdout
    if not archive:
        pytest.skip("needs the project's git history")
    subprocess.run(["tar", "x"], input=archive, cwd=cli.folder, check=True)
    example = ("run", "-n", "2", "examples/plain_loop.py")
    today = cli(*example).out
    # Torch would look there for the backend that today's installation declares.
    cli.environment |= {"PYTHONPATH": str(cli.folder / "src"), "TORCH_DEVICE_BACKEND_AUTOLOAD": "0"}
    assert "version 0.1.0" in cli("--version").out
    assert cli(*example).out == today
    assert results(cli("run", "-n", "3", LOOPS).out) == THEN
