"""`benchmarks/gpu.py` without a GPU: its calculations, and its jobs with tiny models."""

import json
import os
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
ONE_MACHINE = {
    f"loss/gpt2/one/steps={steps}": {"validation_loss": loss}
    for steps, loss in ((300, 5.0), (450, 4.5), (600, 4.0))
}


@pytest.fixture
def tables(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS)
    return import_module("one_gpu.tables")


def test_a_peer_counts_with_its_faster_backend(tables):
    times = {"10gbit/none/gloo": 60, "1gbit/auto": 80, "1gbit/ddp/nccl": 600, "1gbit/ddp/gloo": 300}
    results = {f"speed/gpt2/{name}": {"step_ms": ms} for name, ms in times.items()}
    _, first, *_ = tables.speed(results)
    assert first == ["GPT-2", "1 Gbit/s", "0.75 (80)", "0.20 (300)", *["not measured"] * 3]


@pytest.mark.parametrize(
    ("loss", "steps"), [(4.0, 600), (4.5, 800), (4.25, 693), (3.0, 600), (9.0, 1200)]
)
def test_the_steps_needed_are_interpolated_but_not_extrapolated(tables, loss, steps):
    assert round(tables.steps_needed(ONE_MACHINE, loss)) == steps


@pytest.mark.slow
@pytest.mark.cold
@pytest.mark.parametrize(
    "job",
    [
        "speed/gpt2/1gbit/auto",
        "speed/qwen-lora/1gbit/fp16/gloo",
        "loss/gpt2/one/steps=300",
        "paper/alexnet/plain",
        "paper/googlenet/asa:fp16",
    ],
)
def test_each_kind_of_job_stores_a_result(job, tmp_path):
    if "gbit" in job and os.geteuid():
        pytest.skip("emulated hosts need root privileges")
    command = [sys.executable, BENCHMARKS / "gpu.py", "measure", "--tiny", job]
    variables = os.environ | {"HOME": str(tmp_path)}
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, [log.read_text() for log in tmp_path.glob("gpu-logs/*")]
    result = json.loads((tmp_path / "gpu.jsonl").read_text())
    # A tiny job trains for fewer steps than its name says.
    assert result["job"] == job.replace("steps=300", "steps=3")
    assert result.get("step_ms", result.get("images_per_second")) > 0
    if "gbit" in job:
        assert result["sent_mb"] > 0
