"""Through the tunnel and over MPI, a script that asked for NCCL sees "nccl" and can act on it."""

import re
from pathlib import Path

import deepspeed_runs
import pytest
from pretended_hosts import run_on_hosts

PROGRAM = Path(__file__).with_name("programs") / "backend_name.py"
CHECKS = "name", "new_groups", "collectives", "meshes", "splits"


def run(cli, hosts, way, *checks, **variables):
    variables |= {"ARIGNOTE_CONNECT": way, "PYTORCH_STAND_IN_GPUS": str(len(hosts))}
    ended = run_on_hosts(cli, hosts, PROGRAM, *checks, ARIGNOTE_RULE="qsgd:bits=32", **variables)
    assert all(re.findall("passed (.*)", one.stdout) == list(checks) for one in ended)
    return [re.findall("^(?:order|output) (.*)", one.stdout, re.MULTILINE) for one in ended]


def test_a_forwarded_group_acts_like_nccl(cli):
    run(cli, "aab", "tunnel", *CHECKS, "other_default_backends")


@pytest.mark.slow
def test_a_group_over_mpi_acts_like_nccl(cli):
    cli.environment["PYTORCH_STAND_IN_GPUS"] = "3"
    # The exit code does not matter, because the launcher objects that no model was trained.
    with cli.start("run", "-n", "3", "--rule", "bsp", str(PROGRAM), *CHECKS) as process:
        out, err = process.communicate()
    assert out.count("passed") == 3 * len(CHECKS) and "Traceback" not in err, err


@pytest.mark.slow
def test_split_group_orders_the_ranks_as_it_does_with_nccl(cli):
    assert run(cli, "aab", "tunnel", "splits") == run(cli, "aab", "direct", *CHECKS)


@pytest.mark.slow
@deepspeed_runs.has_newest
def test_deepspeed_trains_as_it_does_with_nccl(cli):
    variables = {"PYTHONPATH": deepspeed_runs.path_for(cli), "TRITON_CACHE_DIR": str(cli.folder)}
    tunnel, direct = (run(cli, "ab", way, "zero", **variables) for way in ("tunnel", "direct"))
    assert len(tunnel[0]) == 2 and tunnel[0] == tunnel[1] and tunnel == direct
