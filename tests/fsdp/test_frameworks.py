"""Accelerate, the Trainer and Lightning train, save and resume with FSDP2 under a rule."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from pretended_hosts import run_on_hosts

PROGRAM = Path(__file__).parents[1] / "support/worker_checks/fsdp/frameworks.py"
NAMES = "trainer", "lora", "accelerate", "lightning"


@pytest.mark.slow
@pytest.mark.timeout(700)
@pytest.mark.parametrize("hosts", ["ab", "aabb"])
def test_bsp_gives_the_weights_of_plain_fsdp_and_trickle_runs(cli, hosts):
    names = NAMES + ("hybrid",) * (hosts == "aabb")

    def run(rule):
        variables = {"ARIGNOTE_RULE": rule, "LOCAL_WORLD_SIZE": str(len(hosts))}
        said = run_on_hosts(cli, hosts, PROGRAM, f"with-{rule}", *names, **variables)[0].stderr
        assert said.count(f"{rule} takes over the exchange of FSDP") == (
            3 + len(names) if rule else 0
        )
        assert "only some workers" not in said
        assert "hosts has all shards" not in said
        return torch.load(cli.folder / f"with-{rule}/weights.pt")

    torch.testing.assert_close(run("bsp"), run(""), atol=1e-5, rtol=0)
    run("trickle")
