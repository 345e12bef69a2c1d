"""FSDP scripts under qsgd and auto. The programs have most of the assertions."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path

import pretended_hosts
import pytest
from pretended_hosts import run_on_hosts
from torch_launch import run_launcher

PROGRAMS = Path(__file__).parents[2] / "support/worker_checks/fsdp"
GPU = Path(__file__).parents[2] / "gpu"
pytestmark = pytest.mark.slow


def run(cli, hosts, program, words, rule="qsgd", **variables):
    command = sys.executable, pretended_hosts.__file__, hosts, PROGRAMS / program, *words.split()
    return run_launcher(cli, *command, ARIGNOTE_RULE=rule, **variables).stderr


@pytest.mark.parametrize(
    ("hosts", "names"),
    [
        ("aabb", "rounding_is_unbiased sent_during_backward failed_pass dropped_model_is_freed"),
        ("aabb", "like_one_process like_hybrid_sharding sent_once_in_a_step unlike_rates"),
        ("aabb", "drift drift_without_optimizer other_layers_on_each_host"),
        ("ab", "like_one_process like_hybrid_sharding bits_follow_the_link skipped_on_one_host"),
        ("abc", "like_one_process sent_once_in_a_step drift"),
    ],
)
def test_what_qsgd_sends(cli, hosts, names):
    run(cli, hosts, "rounded.py", names)


def test_through_one_port(cli):
    run(cli, "aabb", "rounded.py", "like_one_process drift", ARIGNOTE_CONNECT="one-port")


def test_habits_mean_what_they_mean_under_plain_fsdp(cli):
    names = "summed own_hook step_in_backward late_all_reduce finalized_by_hand scaled teacher"
    said = run(cli, "aabb", "cases.py", f"{names} own_mesh", "qsgd:bits=32")
    assert len(re.findall("sending .*gradients.* uncompressed", said)) == 1
    assert not re.search("drift|diverg|out of sync", said)


@pytest.mark.parametrize(("hosts", "scripts"), [("ab", 5), ("aabb", 3)])
def test_drawn_scripts(cli, hosts, scripts):
    run(cli, hosts, "drawn.py", f"0 {scripts} qsgd")


@pytest.mark.parametrize("rule", ["qsgd", "auto"])
def test_one_host_is_plain_fsdp(cli, rule):
    assert "no effect" not in run(cli, "aa", "cases.py", "one_host", rule)


@pytest.mark.parametrize(
    "names",
    [
        "fast_link unknown_optimizer all_reduce_hook turns_of_layers merges two_models "
        "drifting_shards",
        "drawn_scripts",
    ],
)
def test_auto_hands_over_only_plain_scripts(cli, names):
    run(cli, "aabb", "handed_over.py", names, "auto")


@pytest.mark.simulated_gpu
@pytest.mark.parametrize(
    ("hosts", "connect", "bits"),
    [("aabb", "direct", 4), ("abc", "direct", 8), ("aabb", "one-port", 32)],
)
def test_on_simulated_gpus(cli, hosts, connect, bits):
    paths = f"{GPU / 'simulated'}:{cli.environment['PYTHONPATH']}"
    variables = {"ARIGNOTE_RULE": "qsgd", "ARIGNOTE_CONNECT": connect, "PYTHONPATH": paths}
    first, *_ = run_on_hosts(cli, hosts, GPU / "programs/fsdp_qsgd.py", bits, **variables)
    found = json.loads(first.stdout.partition("RESULT")[2])
    assert found["identical"] and found["distance"] < {4: 0.3, 8: 0.03, 32: 1e-6}[bits]
    assert connect == "one-port" or found["waits"] == 0
