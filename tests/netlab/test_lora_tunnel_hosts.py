"""The Trainer with FSDP2 and LoRA trains, saves and resumes on two hosts that only ssh connects."""

from __future__ import annotations

import shlex
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
import torch
import unlike_hosts
from obstacles import SSH, firewall
from safetensors.torch import load_file
from ssh_lab import require_ssh

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(find_spec("peft") is None, reason="`make setup` installs peft"),
]

SCRIPT = Path(__file__).parents[1] / "support/worker_checks/lora_trainer.py"
TRAIN = f"MASTER_PORT=29500 {shlex.join([sys.executable, str(SCRIPT)])} $N"
KINDS = "FULL", "SHARDED"


def on_hosts(netlab, folder, command, setup="true"):
    """Run a command on both hosts, in a folder that they share; return their outputs."""
    require_ssh()
    folder.mkdir()
    setup = f"{unlike_hosts.command(netlab.folder, netlab.environment)}; {setup}"
    path = shlex.quote(netlab.environment["PYTHONPATH"])
    enter = f"set -e; cd {folder}; export OMP_NUM_THREADS=1 PYTHONPATH={path}"
    lines = [f"ssh h{n} {shlex.quote(f'{enter} N={n}; {setup}')}" for n in range(2)]
    for n in range(2):
        whole = shlex.quote(f"{enter} N={n}; {unlike_hosts.typed_on(n, command)}; echo finished")
        lines.append(f"ssh h{n} {whole} > {folder}/out{n} 2>&1 &")
    netlab("2", "1gbit", "--", "sh", "-ec", "\n".join([*lines, "wait"]))
    outs = [(folder / f"out{n}").read_text() for n in range(2)]
    assert all("\nfinished\n" in out for out in outs), "\n".join(outs)
    return outs


def adapters(folder, run):
    return {kind: torch.load(folder / kind / f"{run}.pt") for kind in KINDS}


def through_the_tunnel(netlab, rule):
    """Return the last adapters of a whole run, and of one that has resumed from its middle."""
    folder = netlab.folder / rule
    variables = f"MASTER_ADDR=localhost ARIGNOTE_CONNECT=tunnel ARIGNOTE_RULE={rule}"
    command = f"{variables} {TRAIN} first resumed"
    outs = on_hosts(netlab, folder, command, f"{firewall(22)}; {SSH}")
    assert [out.count("the backend is arignote") for out in outs] == [4, 4]
    if rule == "bsp":
        assert outs[0].count("to synchronize FSDP") == 2 * len(KINDS)
    else:
        # The resumed runs end within trickle's trial, so only the first ones print a choice.
        assert outs[0].count("(tuned for a step time of") == len(KINDS)
    first, resumed = adapters(folder, "first"), adapters(folder, "resumed")
    saved = load_file(folder / "FULL/resumed/adapter_model.safetensors")
    wanted = {name.replace(".default", ""): one for name, one in resumed["FULL"].items()}
    torch.testing.assert_close(saved, wanted, rtol=0, atol=0)
    return first, resumed


def test_bsp_has_the_adapters_of_plain_fsdp(netlab):
    first, resumed = through_the_tunnel(netlab, "bsp")
    torch.testing.assert_close(resumed, first, rtol=0, atol=1e-6)
    plain = netlab.folder / "plain"
    on_hosts(netlab, plain, f"MASTER_ADDR=h0 {TRAIN} first")
    torch.testing.assert_close(first, adapters(plain, "first"), rtol=0, atol=1e-5)


def test_trickle_goes_on_from_its_checkpoint(netlab):
    first, resumed = through_the_tunnel(netlab, "trickle")
    for kind in KINDS:
        # A resume loses what the second host has not sent, and its optimizer's state. But these
        # matrices start at zero, and the first three steps have 0.7 of the summed learning rates.
        names = [name for name in first[kind] if "lora_B" in name]
        whole, second = (torch.cat([run[kind][n] for n in names]) for run in (first, resumed))
        assert (second - whole).norm() < 0.5 * whole.norm()
