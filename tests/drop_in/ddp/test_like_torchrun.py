"""Unchanged scripts end with torchrun's weights, or with those of a plain form of the rule."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import torch
from drop_in_runs import DRIVER, FRAMEWORKS, PLAIN, RULES, check_against_torchrun, names

VARIANTS = ("trainer-checkpointing", "lightning-manual", "lightning-twice")
COMPILED = ("compile-before", "compile-after")


def run_and_compare(cli, workers, jobs):
    ended = cli("run", "-n", str(workers), "--rule", "bsp", DRIVER, *jobs)
    assert ended.err.count(" to synchronize DDP(") >= len(jobs)
    check_against_torchrun(cli.folder, cli.environment, workers, jobs)


@pytest.mark.parametrize(
    "rules", [RULES[:1], pytest.param(RULES[1:], marks=pytest.mark.slow)], ids="+".join
)
def test_plain_scripts(cli, rules):
    run_and_compare(cli, 2, names(rules, PLAIN))


@pytest.mark.slow
def test_peculiar_scripts_and_every_synchronous_rule(cli):
    periodic = ("slowmo", "post-local", "sparseloco", "easgd-sync", "swap", "bsp/diloco")
    rules = [f"{rule}:period=4" for rule in periodic]
    rules += ["streaming-diloco:period=8", "sgp", "bsp:scheme=weights"]
    script = Path(__file__).parent / "user_scripts/peculiar.py"
    cli("run", "-n", "2", "--rule", "bsp", str(script), *rules)


@pytest.mark.slow
def test_frameworks_and_the_compiler(cli):
    jobs = names(RULES, FRAMEWORKS) + names(("bsp", "diloco"), VARIANTS + COMPILED)
    run_and_compare(cli, 2, jobs)

    def steps_with_collectives(rule):
        return set(json.loads((cli.folder / rule / "trainer/collectives.json").read_text()))

    # The Trainer saves after steps 4 and 8, and ends with step 11.
    assert steps_with_collectives("diloco") <= {0, 4, 8, 11}
    assert steps_with_collectives("bsp") >= set(range(11))


@pytest.mark.slow
def test_the_frameworks_trickle_without_collectives_in_their_steps(cli):
    rule = "trickle:one_in=3,delay=2"
    jobs = names([rule], FRAMEWORKS)
    ended = cli("run", "-n", "2", "--rule", "bsp", DRIVER, *jobs)
    assert ended.err.count(f"(as configured) [{rule}") >= len(jobs) // 2
    for job in jobs:
        assert all(w.isfinite().all() for w in torch.load(cli.folder / job / "weights.pt").values())
    steps = json.loads((cli.folder / rule / "trainer/collectives.json").read_text())
    assert set(steps) <= {0, 4, 8, 11}


@pytest.mark.slow
def test_three_workers(cli):
    run_and_compare(cli, 3, names(("bsp", "diloco"), PLAIN + FRAMEWORKS))
