"""A script that calls `arignote.snapshot` goes on from memory, with the undisturbed bits."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from arignote.recorder.events import read_events

SCRIPT = str(Path(__file__).parents[1] / "support/worker_checks" / "snapshots.py")
slow = pytest.mark.slow


def run(cli, out, workers, way, kill=""):
    cli.environment["KILL"] = kill
    options = "--restarts=2", "--set=launch.grace_seconds=60"
    done = cli("run", "-n", str(workers), *options, "--out", out, SCRIPT, way)
    return done, json.loads((cli.folder / out / "summary.json").read_text())


@pytest.mark.parametrize(
    ("workers", "way"),
    [
        (2, "accumulates"),
        *(pytest.param(*case, marks=slow) for case in [(1, ""), (3, "diloco")]),
        *(
            pytest.param(2, way, marks=[slow, pytest.mark.cold])
            for way in ("variables", "processes")
        ),
    ],
)
def test_it_is_killed_within_two_epochs(cli, workers, way):
    _, undisturbed = run(cli, "undisturbed", workers, way)
    done, summary = run(cli, "killed", workers, way, kill="15 45")
    for name in ("weights_sha256", "steps", "worker_steps", "samples"):
        assert summary[name] == undisturbed[name]
    assert len(summary["worker_steps"]) == workers
    first, second, third = map(int, re.findall(r"from step (\d+)", done.out))
    assert 0 == first < second <= third
    # A script that sets variables for torch must import it itself.
    assert done.out.count("warm") == (0 if way == "variables" else 2 * workers)
    assert not (cli.folder / "saved").exists()
    epochs = [e for e in read_events(cli.folder / "undisturbed") if e["event"] == "epoch"]
    assert [len(e["worker_seconds"]["calc"]) for e in epochs] == [workers] * 3
    assert all(seconds > 0 for e in epochs for seconds in e["worker_seconds"]["calc"])


@slow
def test_the_newer_of_a_checkpoint_and_a_copy_counts(cli):
    done, _ = run(cli, "run", 2, "saves", kill="26 27")
    steps = [int(step) for step in re.findall(r"from step (\d+)", done.out)]
    # The first epoch ends with step 26, and is saved after it.
    assert 0 < steps[1] <= 26 <= steps[2]


@slow
@pytest.mark.cold
def test_a_loader_with_processes_survives_a_request_to_stop(mpi_cli):
    _, undisturbed = run(mpi_cli, "undisturbed", 2, "processes")
    mpi_cli.environment["DEATH"] = "request"
    _, stopped = run(mpi_cli, "run", 2, "processes", kill="30")
    assert (stopped["status"], stopped["steps"]) == ("stopped", 31)
    assert run(mpi_cli, "run", 2, "processes")[1]["weights_sha256"] == undisturbed["weights_sha256"]


@slow
@pytest.mark.cold
def test_a_dead_worker_is_named_although_the_others_lose_their_loaders(cli):
    cli.environment["KILL"] = "5"
    said = cli("run", "-n2", SCRIPT, "processes", code=1).err
    assert "worker 1 was killed by SIGKILL" in said
    assert "Traceback" not in said


@slow
def test_chaos_takes_a_script(cli):
    done = cli("chaos", "--kills=2", "--kind=kill", "-n2", SCRIPT, "saves")
    assert "weights equal: yes" in done.out
    assert not (cli.folder / "saved").exists()


LIMITS = """
import torch, arignote
from torch.utils.data import DataLoader

model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
replica = arignote.attach(model, optimizer)

def train(data, passes_loader=True, steps=True):
    loader = replica.shard(data)
    for inputs in loader:
        model(inputs).sum().backward()
        if steps:
            optimizer.step()
        arignote.snapshot("a", model=model, **{"loader": loader} if passes_loader else {})

from arignote.engine import memory
memory._SHARE = 1e9
train(iter(torch.ones(3, 1, 1)))
train(DataLoader(torch.ones(15, 1), num_workers=1, multiprocessing_context="fork"))
train(DataLoader(torch.ones(15, 1)), passes_loader=False)
train(DataLoader(torch.ones(220, 1)), steps=False)
def ahead(batches):
    last = next(batches)
    for batch in batches:
        yield last
        last = batch

loader = replica.shard(DataLoader(torch.ones(4, 1)))
for inputs in ahead(iter(loader)):
    model(inputs).sum().backward()
    optimizer.step()
    arignote.snapshot("a", model=model, loader=loader)
for fold in range(2):
    arignote.load("folds", model=model)
    arignote.snapshot("folds", model=model)
arignote.snapshot("b", model=model)
arignote.snapshot("a", model=model)
"""


@slow
def test_it_says_when_a_limit_applies(cli):
    (cli.folder / "limits.py").write_text(LIMITS)
    said = cli("run", "--restarts=1", "limits.py", code=2).err
    for text in (
        "a streaming dataset",
        "augmentation",
        "no sharded loader",
        "in the middle of a training step",
        "appears to prefetch batches",
        "a separate directory",
        "called alternately",
    ):
        assert said.count(text) == 1, said


def test_a_restartable_run_without_mpi_is_told_that_snapshots_have_no_effect(cli):
    (cli.folder / "s.py").write_text("import arignote\nfor _ in 'ab': arignote.snapshot('s', n=1)")
    cli.environment["ARIGNOTE_RESTARTABLE"] = "run"
    done = subprocess.run(
        [sys.executable, "s.py"], cwd=cli.folder, env=cli.environment, capture_output=True
    )
    assert (done.returncode, done.stderr.count(b"arignote.snapshot has no effect")) == (0, 1)
