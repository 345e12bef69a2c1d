"""Accelerate, the Trainer and Lightning train, save and resume with FSDP2 under a rule."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from pretended_hosts import run_on_hosts

PROGRAM = Path(__file__).parents[2] / "support/worker_checks/fsdp/frameworks.py"
NAMES = "trainer", "lora", "accelerate", "lightning"


@pytest.mark.slow
@pytest.mark.timeout(700)
@pytest.mark.parametrize("hosts", ["ab", "aabb"])
def test_bsp_gives_the_weights_of_plain_fsdp_and_trickle_runs(cli, hosts):
    names = NAMES + ("hybrid",) * (hosts == "aabb")

    def run(rule):
        variables = {"ARIGNOTE_RULE": rule, "LOCAL_WORLD_SIZE": str(len(hosts))}
        said = run_on_hosts(cli, hosts, PROGRAM, f"with-{rule}", *names, **variables)[0].stderr
        assert said.count("takes over the exchange of FSDP") == (
            3 + len(names) if rule == "bsp" else 0
        )
        assert (" · trickle:" in said) == (rule == "trickle")
        assert "only some workers" not in said
        assert "hosts has all shards" not in said
        return torch.load(cli.folder / f"with-{rule}/weights.pt")

    torch.testing.assert_close(run("bsp"), run(""), atol=1e-5, rtol=0)
    run("trickle")


@pytest.mark.slow
@pytest.mark.timeout(700)
@pytest.mark.parametrize(("hosts", "connect"), [("ab", "direct"), ("aabb", "one-port")])
def test_qsgd_with_32_bits_gives_the_weights_of_plain_fsdp(cli, hosts, connect):
    def run(rule, **variables):
        # Workers that all seem to be local would start no relay.
        local = len(hosts) if connect == "direct" else hosts.count("a")
        variables |= {"ARIGNOTE_RULE": rule, "LOCAL_WORLD_SIZE": str(local)}
        said = run_on_hosts(cli, hosts, PROGRAM, f"with-{rule}", *NAMES, **variables)[0].stderr
        assert "drift apart" not in said and "no effect" not in said
        assert ("the gradients of FSDP" in said) == bool(rule)
        return torch.load(cli.folder / f"with-{rule}/weights.pt")

    ours = run("qsgd:bits=32", ARIGNOTE_CONNECT=connect)
    torch.testing.assert_close(ours, run(""), atol=1e-5, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["trainer", "accelerate", "lightning"])
def test_auto_hands_over_and_the_script_saves_and_resumes(cli, name):
    variables = {"ARIGNOTE_RULE": "auto", "LOCAL_WORLD_SIZE": "2"}
    said = run_on_hosts(cli, "ab", PROGRAM, "out", name, **variables)[0].stderr
    assert said.count("auto hands FSDP") == 1, said
    assert "takes over" not in said and "must fit" not in said
    assert "only some workers" not in said
