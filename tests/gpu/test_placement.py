"""Placement on real GPUs: which one, near which cores, and the error when one is full."""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

import pytest
import torch

from arignote.base import accelerator
from arignote.base.errors import UserError
from arignote.base.topology import cpus_near_gpu, format_ranges, nvidia_gpus
from arignote.comm.location import Location
from arignote.trainer.device import explain_out_of_memory

pytestmark = pytest.mark.skipif(
    bool(accelerator.why_none()), reason=f"no GPU: {accelerator.why_none()}"
)

LOCATE = """
import json, os
from dataclasses import asdict
from arignote.comm.location import locate
from arignote.comm.serial import SerialCommunicator
from arignote.config.settings import Launch
[found] = locate(SerialCommunicator(), Launch(devices=["cuda"]))
print(json.dumps([asdict(found), sorted(os.sched_getaffinity(0))]))
"""


def test_a_worker_is_bound_near_its_gpu() -> None:
    # In a new process, because this binds it.
    done = subprocess.run(
        [sys.executable, "-c", LOCATE], capture_output=True, text=True, timeout=800, check=True
    )
    found, affinity = json.loads(done.stdout)
    assert (found["device"], bool(found["name"]), bool(found["identity"])) == ("cuda:0", True, True)
    assert found["cpus"] == format_ranges(affinity)
    near = cpus_near_gpu(accelerator.pci_address(torch.device("cuda", 0)))
    assert set(affinity) <= near or not near


def test_the_driver_names_the_gpu_like_torch() -> None:
    names = {gpu["name"] for gpu in nvidia_gpus()}
    assert accelerator.name(0) in names


def test_out_of_memory_is_explained() -> None:
    device = torch.device("cuda", 0)
    total = accelerator.memory_bytes(0)[1]
    gpu = ("cuda:0", "GPU", accelerator.identity(device))
    own = Location(0, "here", *gpu, "0", 1, "", "")
    with pytest.raises(torch.cuda.OutOfMemoryError) as caught:
        torch.empty(2 * total, dtype=torch.uint8, device=device)
    error = explain_out_of_memory(caught.value, [own], 0)
    assert isinstance(error, UserError)
    assert f"ran out of memory while allocating {2 * total / 2**30:.2f} GiB (" in str(error)


@pytest.mark.slow
def test_two_workers_on_one_gpu(real: Any) -> None:
    many = 2 * accelerator.count()
    line = ["train", "digits-mlp", "-n", str(many), "--devices", "cuda", "--steps", "2"]
    ended = real.arignote(*line, "--out", "run", PYTORCH_STAND_IN_GPUS=str(many // 2))
    assert ended.returncode == 0, ended.stderr
    both = "0-1" if many == 2 else f"0,{many // 2}"
    assert f": workers {both}\n" in ended.stdout
    events = (real.folder / "run/events.jsonl").read_text().splitlines()
    [placed] = [e for e in map(json.loads, events) if e["event"] == "placement"]
    expected = [f"cuda:{rank % (many // 2)}" for rank in range(many)]
    assert [worker["device"] for worker in placed["workers"]] == expected


def test_a_gpu_that_does_not_exist(real: Any) -> None:
    many = real.count
    ended = real.arignote("train", "digits-mlp", "--devices", f"cuda:{many}")
    assert ended.returncode == 2
    assert f"device cuda:{many} does not exist, because torch sees only {many} GPU" in ended.stderr
