"""What `arignote run --rule` refuses, what it tells, and how it goes with the other options."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

SCRIPT = str(Path(__file__).parent / "user_scripts/troubles.py")
RUN = ("run", "-n", "2", "--rule", "bsp")


def the_error(ended):
    lines = [line for line in ended.err.splitlines() if " to synchronize DDP(" not in line]
    assert len(lines) == 1, ended.err
    return lines[0]


@pytest.mark.parametrize(
    ("trouble", "words"),
    [
        ("fsdp1", "use FSDP1"),
        ("hook", "the communication hook fp16_compress_hook"),
        ("join", "use join()"),
        ("subgroup", "DDP on a subset of the workers"),
        # The children must be those of the worker, and not of a pool of the tests.
        pytest.param("spawn", "spawn their own workers", marks=pytest.mark.cold),
        pytest.param("spawn-late", "spawn their own workers", marks=pytest.mark.cold),
        pytest.param("forkserver-late", "spawn their own workers", marks=pytest.mark.cold),
    ],
)
def test_what_cannot_work_stops_before_the_first_step(cli, trouble, words):
    assert words in the_error(cli(*RUN, SCRIPT, trouble, code=2))
    assert not (cli.folder / "stepped").exists()
    assert not (cli.folder / "interrupted").exists()


def test_attach_is_refused(cli):
    (cli.folder / "own.py").write_text(
        "import arignote, torch\narignote.attach(torch.nn.Linear(1, 1))"
    )
    assert "calls arignote.attach" in the_error(cli(*RUN, "own.py", code=2))


def test_a_run_without_ddp_fails(cli):
    ended = cli(*RUN, SCRIPT, "no-ddp", code=2)
    # A warning may come before the error.
    assert re.search("error: .*had no effect.*DistributedDataParallel", ended.err.splitlines()[-1])


def test_a_script_that_only_evaluates_ends_well(cli):
    (cli.folder / "evaluate.py").write_text(
        "import torch\n"
        "torch.distributed.init_process_group('gloo')\n"
        "model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1)).eval()\n"
        "with torch.no_grad():\n"
        "    print('shape', list(model(torch.ones(3, 1)).shape))\n"
        "torch.distributed.destroy_process_group()\n"
    )
    assert "[3, 1]" in cli(*RUN, "evaluate.py").out


def test_workers_that_the_child_of_a_wrapper_spawns_are_refused(cli):
    command = f"[sys.executable, {SCRIPT!r}, 'spawn']"
    (cli.folder / "wrapper.py").write_text(
        f"import subprocess, sys\nsys.exit(subprocess.run({command}).returncode)"
    )
    process = cli.start(*RUN, "wrapper.py")
    assert "spawn their own workers" in process.communicate()[1]
    assert process.returncode != 0
    assert not (cli.folder / "stepped").exists()


def test_drift_is_an_error(cli):
    assert "differ" in the_error(cli(*RUN, SCRIPT, "drift", code=2))


def test_on_one_host_no_rule_is_advised(cli):
    # A thread of gloo that frees its last operation while Python ends aborts the process, also
    # without Arignote. The pause lets it do so before.
    script = Path(SCRIPT).with_name("gan.py").read_text()
    (cli.folder / "gan.py").write_text(f"{script}import time\ntime.sleep(0.5)\n")
    ended = cli("run", "-n", "2", "gan.py")
    assert "--rule" not in ended.err
    assert " to synchronize " not in ended.err


def test_workers_that_a_wrapper_starts(cli):
    command = f"[sys.executable, {SCRIPT!r}, 'none']"
    (cli.folder / "wrapper.py").write_text(
        f"import subprocess, sys, torch\nsubprocess.run({command}, check=True)"
    )
    ended = cli(*RUN, "wrapper.py")
    assert ended.err.count("to synchronize DDP(Linear) with 5 parameters on 2 workers") == 1


def test_a_recorded_run_with_a_restart(cli):
    options = ("--rule", "diloco:period=4", "--restarts", "1", "--out", "out")
    ended = cli("run", "-n", "2", *options, SCRIPT, "death")
    assert "Restarting the script from the beginning" in ended.err
    assert len(list(cli.folder.glob("ended-*"))) == 2
    summary = json.loads((cli.folder / "out/summary.json").read_text())
    assert summary["steps"] == 40
    assert "diloco" in cli("watch", "out").out
    cli("report", "out")
    assert "diloco" in (cli.folder / "out/report.html").read_text()
