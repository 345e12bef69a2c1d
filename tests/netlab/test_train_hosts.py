"""`arignote train` on several hosts over ssh gives the bits of one host, with both MPIs."""

from __future__ import annotations

import json
import shlex
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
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


KILLED = """
import glob, os, signal, multiprocessing, torch
torch.distributed.init_process_group("gloo")
batches = iter(torch.utils.data.DataLoader(torch.zeros(8, 2), num_workers=1))
next(batches)
torch.distributed.barrier()
if torch.distributed.get_rank() == 1:
    print(len(glob.glob(os.environ["TMPDIR"] + "/pymp-*")), "folders", flush=True)
    # Otherwise the loader may notice this worker's death, and remove its folder itself.
    multiprocessing.active_children()[0].kill()
    os.kill(os.getpid(), signal.SIGKILL)
torch.distributed.barrier()
"""


@pytest.mark.slow
@pytest.mark.cold
@pytest.mark.parametrize("options", ["", "--restarts 1"])
def test_killed_workers_leave_no_folder_of_a_loader_on_any_host(netlab: Any, options: str) -> None:
    (netlab.folder / "train.py").write_text(KILLED)
    run = f"{shlex.quote(sys.executable)} -m arignote run --hosts h0:1,h1:1 {options} train.py"
    # The path of a socket must be short.
    with TemporaryDirectory(dir="/tmp") as temporary:
        left = f"ls {temporary} | grep pymp-"
        lines = f"{run}; for _ in $(seq 300); do {left} > /dev/null || exit 0; sleep 0.1; done"
        netlab.environment["TMPDIR"] = temporary
        assert "2 folders" in netlab("2", "1gbit", "--", "sh", "-c", f"{lines}; exit 1").out
