"""examples/pair_mean.py, the rule of docs/extending.md, with real workers."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest

EXAMPLE = Path(__file__).parents[2] / "examples/pair_mean.py"

SCRIPT = """\
import torch
import arignote
from pair_mean import PairMean

model = torch.nn.Linear(1, 1, bias=False)
optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
replica = arignote.attach(model, optimizer, rule=PairMean)
model.weight.data.fill_(arignote.rank())
for _ in range(8):
    model(torch.ones(1, 1)).backward()
    optimizer.step()
assert model.weight.item() == 0.5, model.weight
if arignote.is_main():
    print("both have the mean")
"""


@pytest.mark.slow
def test_it_trains_and_resumes_only_from_a_trusted_file(cli: Any, summary_of: Any) -> None:
    shutil.copy(EXAMPLE, cli.folder)
    rule = "pair_mean.py:PairMean:period=4"
    cli("train", "digits-cnn", "-n", "2", "--rule", rule, "--epochs", "4", "--out", "run")
    summary = summary_of(cli.folder / "run")
    assert summary["metrics"]["accuracy"] > 0.8
    assert summary["rule"] == rule
    # The same rule in the run's own folder, which may come from somebody else.
    shutil.move(cli.folder / "pair_mean.py", cli.folder / "run")
    config = cli.folder / "run/config.toml"
    config.write_text(config.read_text().replace(rule, f"run/{rule}"))
    ended = cli("train", "--resume", "run", "--epochs", "5", "--dry-run", code=2)
    assert (
        "run/pair_mean.py, which is inside the run directory and may contain someone else's"
        in ended.err
    )
    cli("train", "--resume", "run", "--epochs", "5", "--dry-run", "--trust")


@pytest.mark.slow
def test_attach_takes_the_class(cli: Any) -> None:
    shutil.copy(EXAMPLE, cli.folder)
    (cli.folder / "loop.py").write_text(SCRIPT)
    assert "both have the mean" in cli("run", "-n", "2", "loop.py").out
