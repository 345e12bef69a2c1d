"""Workers that are forked from one process train, stop and die like any others."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Iterator
from typing import Any

import psutil
import pytest
import supplied_timings

from arignote.recorder.events import read_events

NO_VALIDATION = ("--set", "train.validate_every_epochs=0")
"""Otherwise, a run of a few steps warns that it has learned nothing."""
FORKED = ("--set", "launch.fork_workers=true", "--set", "launch.threads=1")


@pytest.fixture
def running(cli: Any, wait_until: Any, reached: Any) -> Iterator[tuple[Any, list[psutil.Process]]]:
    """A long run that has come to step 5, and its two workers."""
    length = ("--epochs", "100000", "--set", "recorder.every_seconds=0.05", "--restarts", "0")
    process = cli.start("train", "digits-mlp", "-n", "2", *FORKED, *length, "--out", "run")
    with process:
        try:
            wait_until(
                lambda: process.poll() is not None or reached(cli.folder / "run", 5), "step 5"
            )
            assert process.poll() is None, process.communicate()
            events = read_events(cli.folder / "run")
            peers = next(event["peers"] for event in events if event["event"] == "start")
            yield process, [psutil.Process(peer["pid"]) for peer in peers]
        finally:
            process.kill()


@pytest.mark.slow
def test_they_train_to_the_same_weights(mpi_cli: Any, train: Any, summary_of: Any) -> None:
    # Under MPICH, a worker's PMI is an open file of its stub.
    more = ("--steps", "2", "--exchange", "asa:fp32", "--out", "run")
    ended = mpi_cli("train", "digits-mlp", "-n", "2", *FORKED, *more, *NO_VALIDATION)
    assert ended.err == ""
    alike = train(2, {"train.steps": 2, "run.exchange": "asa:fp32"}, folder="threads")
    assert summary_of(mpi_cli.folder / "run")["weights_sha256"] == alike.sha


@pytest.mark.slow
def test_they_save_on_sigterm(running: Any, cli: Any, summary_of: Any) -> None:
    process, workers = running
    (server,) = {worker.ppid() for worker in workers}
    assert "arignote.launch.forkserver.server" in psutil.Process(server).cmdline()
    process.send_signal(signal.SIGTERM)
    err = process.communicate()[1]
    assert process.returncode == 128 + signal.SIGTERM
    steps = summary_of(cli.folder / "run")["steps"]
    assert f"stopped by SIGTERM, saved at step {steps}" in err


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["stub", "worker", "server"])
def test_a_killed_process_ends_the_run(running: Any, worker_processes: Any, victim: str) -> None:
    process, workers = running
    family = psutil.Process(process.pid).children(recursive=True)
    stubs = [one for one in family if one.cmdline()[2:3] == ["arignote.launch.forkserver.stub"]]
    (stub,) = (one for one in stubs if one.environ()["OMPI_COMM_WORLD_RANK"] == "1")
    pids = {"worker": workers[1].pid, "stub": stub.pid, "server": workers[1].ppid()}
    os.kill(pids[victim], signal.SIGKILL)
    err = process.communicate()[1]
    assert process.returncode == 1
    (line,) = err.strip().splitlines()
    # All workers die with the server that forked them.
    rank = r"\d" if victim == "server" else "1"
    assert re.match(rf"arignote: error: worker {rank} \(host .*, pid \d+\) was killed by SIG", line)
    assert worker_processes() == []


@pytest.mark.slow
@pytest.mark.parametrize("fork", ["true", "false"])
def test_files_that_user_code_leaves_open_are_flushed(cli: Any, fork: str) -> None:
    """One belongs to a module, the other to a model that is part of a reference cycle."""
    # With all that torch imports, as users have it.
    cli.environment["PYTHONPATH"] = supplied_timings.FOLDER
    (cli.folder / "mine.py").write_text(
        "import io, os\n"
        "from torch import nn\n"
        "from arignote import Model\n"
        "LOG = open(f'module.{os.getpid()}', 'w')\n"
        "DETACHED = io.TextIOWrapper(io.BytesIO())\n"
        "DETACHED.detach()\n"
        "class Mine(Model):\n"
        "    defaults = {'run.data': 'digits'}\n"
        "    def build(self):\n"
        "        self.log = open(f'cycle.{os.getpid()}', 'w')\n"
        "        net = nn.Sequential(nn.Flatten(), nn.Linear(64, 10))\n"
        "        net.register_forward_hook(self.note)\n"
        "        return net\n"
        "    def note(self, *_):\n"
        "        self.log.write('a line\\n')\n"
        "        LOG.write('a line\\n')\n"
    )
    more = ("--set", f"launch.fork_workers={fork}", "--steps", "3", "--out", "run")
    assert cli("train", "mine.py:Mine", "-n", "2", *more, *NO_VALIDATION).err == ""
    written = [*cli.folder.glob("module.*"), *cli.folder.glob("cycle.*")]
    assert len(written) == 4
    assert all(path.read_text().count("a line\n") >= 3 for path in written)
