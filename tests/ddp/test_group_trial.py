"""The wrap uses the script's group once, or warns and trains on. tests/netlab has the network."""

import json
import re
from pathlib import Path

import pytest
from torch_launch import run_workers

GPU = Path(__file__).parents[1] / "gpu"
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
    "one on the CPU": "worker 1 .* has no backend .* worker 0 has nccl",
    "shared GPU": 'workers 0 and 1 share a GPU .* "gloo"',
    "versions": "has NCCL 2.28.3, but worker 0 .* has NCCL 2.27.3: install",
    "no interface": "no interface none0 .* set NCCL_SOCKET_IFNAME=lo",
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
