"""`--logical-workers` with real processes, whose models draw random numbers."""

import json
from pathlib import Path

import pytest

MODELS = Path(__file__).parents[1] / "support/worker_checks" / "noisy_model.py"


def results(cli, model, out, *arguments):
    cli("train", f"{MODELS}:{model}", "--out", out, *arguments)
    summary = json.loads((cli.folder / out / "summary.json").read_text())
    return summary["weights_sha256"], summary["metrics"]


@pytest.mark.slow
def test_a_run_of_four_processes_is_replayed_by_one(cli):
    first = results(cli, "Weighted", "four", "--logical-workers=6", "-n4")
    assert results(cli, "Weighted", "one", "--logical-workers=6") == first
    refused = cli("train", "--resume=one", "--trust", "--logical-workers=8", code=2)
    assert refused.err.count("\n") == 1
    assert "was started with 6 logical workers" in refused.err


@pytest.mark.slow
def test_dropout_and_loaders_are_those_of_plain_workers(cli):
    exact = "--precision=fp64", "--loaders=1"
    _, plain = results(cli, "Noisy", "plain", "-n3", *exact)
    _, logical = results(cli, "Noisy", "logical", "--logical-workers=3", "-n2", *exact)
    assert logical == pytest.approx(plain, rel=1e-9)


@pytest.mark.slow
def test_processes_leave_for_good_and_join(cli):
    kinds = "--kind=leave", "--kind=join", "--kills=4", "--runs=2"
    done = cli("chaos", f"{MODELS}:Noisy", "--logical-workers=6", "-n3", "--epochs=12", *kinds)
    assert "2 matched the fault-free run" in done.out
    assert "3 -> 2 workers" in done.out
