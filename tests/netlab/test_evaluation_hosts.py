"""The averaging before an evaluation survives network outages."""

import shlex
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).parents[1] / "support/worker_checks/evaluating.py"


@pytest.mark.slow
@pytest.mark.parametrize(("hosts", "slices"), [(2, "off"), (4, "on")])
def test_an_outage_neither_hangs_nor_ends_the_vote(netlab, hosts, slices):
    def worker(rank):
        variables = {"RANK": rank, "LOCAL_RANK": 0, "WORLD_SIZE": hosts, "OMP_NUM_THREADS": 1}
        variables |= {"MASTER_ADDR": "h0", "MASTER_PORT": 29500, "GLOO_SOCKET_IFNAME": "eth0"}
        variables["ARIGNOTE_RULE"] = f"trickle:one_in=15,delay=2,slices={slices}"
        words = [f"{name}={value}" for name, value in variables.items()]
        cases = "outages", "uneven_validation_sets"
        return shlex.join(["env", *words, sys.executable, str(PROGRAM), "ddp", *cases])

    others = (f"(ssh h{rank} {shlex.quote(worker(rank))} || kill $$) &" for rank in range(1, hosts))
    ended = netlab(str(hosts), "100mbit", "--", "sh", "-ec", " ".join([*others, worker(0)]))
    assert "FINISHED" in ended.out and "to start evaluating" not in ended.err
