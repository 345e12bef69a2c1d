"""The wrap uses the script's group once, or warns and trains on. tests/netlab has the network."""

import json
import queue
import re
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from limits import WAIT_SECONDS
from thread_communicator import run_threads, thread_comms
from torch_launch import run_workers

from arignote.base.errors import LostWorkerError
from arignote.comm import waiting
from arignote.drop_in.groups import warmup

GPU = Path(__file__).parents[2] / "gpu"
WORKING = (
    "plain",
    "two modules",
    "own group",
    "destroyed",
    "gloo",
    "gloo on one GPU",
    "CPU, then GPU",
)
BROKEN = {
    "one on the CPU": "worker 1 .* uses no backend .* worker 0 uses nccl",
    "shared GPU": 'workers 0 and 1 share a GPU .* "gloo"',
    "versions": "has NCCL 2.28.3, but worker 0 .* has NCCL 2.27.3. Install",
    "no interface": "cannot find a network interface none0 .* set NCCL_SOCKET_IFNAME=lo",
    "error": "failed on worker 0 .*Failed to CUDA calloc",
}


@pytest.mark.simulated_gpu
def test_scripts_that_never_use_their_groups(cli):
    script = GPU / "programs" / "own_group.py"
    variables = {"ARIGNOTE_RULE": "local-sgd:period=1", "ARIGNOTE_EXCHANGE": "asa"}
    variables["PYTHONPATH"] = f"{GPU / 'simulated'}:{cli.environment['PYTHONPATH']}"
    first, _ = run_workers(cli, 2, script, "CPU", *WORKING, *BROKEN, **variables)
    found = json.loads(first.stdout.partition("RESULT")[2])
    assert found["CPU"] == [0, []]
    for name in WORKING:
        assert found[name] == [1, []], name
    for name, words in BROKEN.items():
        collectives, (warning,) = found[name]
        assert collectives == 0, name
        assert re.search(words, warning)


def test_a_worker_that_hangs_says_so_and_one_that_has_failed_ends_the_run(monkeypatch):
    said = queue.Queue()
    ended = threading.Event()
    monkeypatch.setattr(waiting, "say", said.put)
    monkeypatch.setattr(waiting, "NOTICE_SECONDS", 0.01)
    monkeypatch.setattr(warmup, "_AFTER_FAILURE_SECONDS", 0.01)
    monkeypatch.setattr(warmup, "_backend", lambda *_: "gloo")

    def hang(*_):
        while not said.get(timeout=WAIT_SECONDS).startswith(
            "worker 1 is waiting for a test collective"
        ):
            pass
        assert ended.wait(WAIT_SECONDS)
        raise SystemExit

    def work(comm):
        group = Mock(allreduce=Mock(side_effect=hang if comm.rank else RuntimeError("full")))
        with pytest.raises(SystemExit if comm.rank else LostWorkerError):
            warmup.try_group(group, torch.device("cpu"), comm, "the wrap")
        ended.set()

    run_threads(thread_comms(2), work)
