"""Accelerate, the Trainer and Lightning train, save and resume with FSDP2 under a rule."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch
from pretended_hosts import fork_on_hosts, run_on_hosts

PROGRAM = Path(__file__).parents[2] / "support/worker_checks/fsdp/frameworks.py"
NAMES = "trainer", "lora", "accelerate", "lightning"
# Lightning reads the rank when it is imported, so the workers import it themselves.
IMPORTS = "transformers.trainer", "accelerate", "torchmetrics"


@pytest.mark.slow
@pytest.mark.parametrize(("hosts", "connect"), [("ab", "direct"), ("aabb", "one-port")])
def test_bsp_and_qsgd_give_the_weights_of_plain_fsdp_and_trickle_runs(cli, hosts, connect):
    names = NAMES + ("hybrid",) * (hosts == "aabb")

    def run(rule, names, **variables):
        variables = {"ARIGNOTE_RULE": rule, "LOCAL_WORLD_SIZE": str(len(hosts))} | variables
        folder = f"with-{rule}"
        said = fork_on_hosts(cli, hosts, PROGRAM, folder, *names, imports=IMPORTS, **variables)[0]
        assert said.count("to synchronize FSDP") == (3 + len(names) if rule == "bsp" else 0)
        assert (" [trickle:" in said) == (rule == "trickle")
        assert ("[qsgd:bits=" in said) == rule.startswith("qsgd")
        assert "only some workers" not in said and "holds a full set of shards" not in said
        assert not re.search("drift|diverg|out of sync", said) and "no effect" not in said
        return torch.load(cli.folder / folder / "weights.pt")

    plain = run("", names)
    torch.testing.assert_close(run("bsp", names), plain, atol=1e-5, rtol=0)
    run("trickle", names)
    # Workers that all seem to be local would start no relay.
    ours = run("qsgd:bits=32", NAMES, ARIGNOTE_CONNECT=connect, LOCAL_WORLD_SIZE="2")
    torch.testing.assert_close(ours, {name: plain[name] for name in NAMES}, atol=1e-5, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["trainer", "accelerate", "lightning"])
def test_auto_hands_over_and_the_script_saves_and_resumes(cli, name):
    variables = {"ARIGNOTE_RULE": "auto", "LOCAL_WORLD_SIZE": "2"}
    said = run_on_hosts(cli, "ab", PROGRAM, "out", name, **variables)[0].stderr
    assert said.count("switching FSDP") == 1, said
    assert " to synchronize " not in said and "must fit" not in said
    assert "only some workers" not in said
