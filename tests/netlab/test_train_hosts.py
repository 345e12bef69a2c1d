"""`arignote train` on several hosts over ssh gives the bits of one host, with both MPIs."""

from __future__ import annotations

import json
import shlex
import sys
from pathlib import Path
from typing import Any

import pytest

STEPS, EXCHANGE = 2, "asa:fp32"
SETTINGS = ["--steps", str(STEPS), "--exchange", EXCHANGE, "--set", "launch.threads=1"]
TRAIN = shlex.join([sys.executable, "-m", "arignote", "train", "digits-mlp", *SETTINGS])
MPICH = Path(sys.prefix) / "mpich" / "bin" / "mpiexec"


@pytest.mark.slow
def test_two_and_four_hosts_give_the_bits_of_one(netlab: Any, train: Any) -> None:
    lab, others = netlab, "".join(f"h{i}\n" for i in range(4))
    (lab.folder / "hosts").write_text(others)
    commands = [f"{TRAIN} --rule bsp:overlap=on --hosts h0:2,h1:2 --out two"]
    if MPICH.exists():
        commands.append(
            f"ARIGNOTE_MPIRUN={MPICH} {TRAIN} --rule bsp:overlap=on --hostfile hosts --out four"
        )
    lab("4", "1gbit", "--", "sh", "-ec", "\n".join(commands), timeout=200)
    settings = {"train.steps": STEPS, "run.exchange": EXCHANGE}
    one = train(4, settings)
    for name, hosts in (("two", 2), ("four", 4)):
        if name == "four" and not MPICH.exists():
            pytest.skip("no MPICH beside this Python: `make setup` installs one")
        summary = json.loads((lab.folder / name / "summary.json").read_text())
        assert (summary["workers"], summary["status"]) == (4, "finished")
        assert summary["weights_sha256"] == one.sha
        events = (lab.folder / name / "events.jsonl").read_text().splitlines()
        (start,) = (e for e in map(json.loads, events) if e["event"] == "start")
        where = [peer["host"] for peer in start["peers"]]
        assert where == sorted([f"h{i}" for i in range(hosts)] * (4 // hosts))
