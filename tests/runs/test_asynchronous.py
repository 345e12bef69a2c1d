"""Asynchronous rules with real processes: they finish, stop, or are killed, and leave nothing."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from arignote.recorder.events import read_events

sys.path.insert(0, str(Path(__file__).parent))
from long_run import finish, start

PROGRAM = str(Path(__file__).parents[1] / "support/worker_checks/attached_asynchronous.py")


@pytest.mark.parametrize(
    ("rule", "servers"),
    [("easgd:period=4", 1), pytest.param("easgd:period=4", 0, marks=pytest.mark.slow)],
)
def test_main_job(cli: Any, summary_of: Any, rule: str, servers: int) -> None:
    some = ("--servers", str(servers)) if servers else ()
    length = ("--epochs", "8", "--out", "run")
    ended = cli("train", "digits-cnn", "-n", "2", "--rule", rule, *some, *length)
    assert ended.err == ""
    summary = summary_of(cli.folder / "run")
    assert (summary["status"], summary["workers"]) == ("finished", 2)
    assert summary["metrics"]["accuracy"] > 0.9
    assert sum(summary["worker_steps"]) == 2 * summary["steps"]
    assert summary["exchanges"] == sum(steps // 4 for steps in summary["worker_steps"])
    assert ("server_load" in summary["notes"]) == bool(servers)
    # Each exchange sends a vector to the servers and receives one.
    bytes_each = 2 * 4 * summary["parameters"] if servers else 0
    assert summary["wire_bytes"] == summary["exchanges"] * bytes_each


@pytest.mark.slow
@pytest.mark.parametrize("mpi_cli", ["mpich"], indirect=True)
def test_mpich_with_a_server(mpi_cli: Any, summary_of: Any) -> None:
    data = ("--data", "synthetic:1x8x8,10,train=500,validation=50", "--epochs", "3")
    mpi_cli(
        "train", "digits-mlp", "-n", "2", "--rule", "asgd", "--servers", "1", *data, "--out", "r"
    )
    assert summary_of(mpi_cli.folder / "r")["status"] == "finished"


def peers(folder: Path) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = next(
        e["peers"] for e in read_events(folder) if e["event"] == "start"
    )
    return found


@pytest.mark.slow
def test_a_signal_saves_and_resumes(
    cli: Any, wait_until: Any, reached: Any, summary_of: Any, worker_processes: Any
) -> None:
    process = start(
        cli, wait_until, reached, 2, "--epochs", "50", "--rule", "easgd", "--servers", "1"
    )
    process.send_signal(signal.SIGINT)
    err = finish(process)
    assert process.returncode == 128 + signal.SIGINT
    assert worker_processes() == []
    stopped = summary_of(cli.folder / "run")
    assert stopped["status"] == "stopped"
    assert f"saved at step {stopped['steps']}. To resume, run: arignote" in err
    assert stopped["samples"] == epochs_of(stopped["steps"])
    more = str(stopped["steps"] + 10)
    cli("train", "--resume", "run", "--steps", more)
    resumed = summary_of(cli.folder / "run")
    assert (resumed["status"], str(resumed["steps"])) == ("finished", more)
    assert resumed["samples"] == epochs_of(int(more))


def epochs_of(steps: int) -> int:
    """Samples of so many steps of 32, 125 of them an epoch of 4000."""
    return steps // 125 * 4000 + steps % 125 * 32


@pytest.mark.slow
def test_a_killed_server_ends_the_run(
    cli: Any, wait_until: Any, reached: Any, worker_processes: Any
) -> None:
    process = start(
        cli, wait_until, reached, 2, "--epochs", "50", "--rule", "asgd", "--servers", "1"
    )
    processes = peers(cli.folder / "run")
    assert [peer["kind"] for peer in processes] == ["worker", "worker", "server"]
    os.kill(processes[2]["pid"], signal.SIGKILL)
    err = finish(process)
    assert process.returncode == 1
    assert worker_processes() == []
    last = err.strip().splitlines()[-1]
    assert "server 2 (host" in last
    assert f"pid {processes[2]['pid']}) was killed by SIGKILL" in last


WITH_A_CLOCK = """
import os, time
from arignote.models.digits import DigitsMLP

def monotonic(real=time.monotonic):
    return real() + os.path.getsize("clock")

class Net(DigitsMLP):
    def loss(self, batch):
        time.monotonic = monotonic
        return super().loss(batch)
"""
"""The clock of this model's workers is ahead by a second for each byte of the file `clock`."""


@pytest.mark.slow
@pytest.mark.parametrize(("victim", "servers"), [(2, "1"), (1, "0")])
def test_a_stopped_worker_or_server_is_named(
    cli: Any, wait_until: Any, reached: Any, worker_processes: Any, victim: int, servers: str
) -> None:
    (cli.folder / "net.py").write_text(WITH_A_CLOCK)
    (cli.folder / "clock").touch()
    process = start(
        *(cli, wait_until, reached, 2, "--epochs", "50", "--rule", "asgd", "--servers", servers),
        *("--set", "train.timeout_seconds=500.0"),
        model="net.py:Net",
    )
    peer = peers(cli.folder / "run")[victim]
    os.kill(peer["pid"], signal.SIGSTOP)
    # A jump only ends a wait that has begun, so it is repeated.
    for jumps in range(1, 20):
        with suppress(subprocess.TimeoutExpired):
            process.wait(3)
            break
        os.truncate(cli.folder / "clock", 501 * jumps)
    err = finish(process)
    assert process.returncode == 1
    assert worker_processes() == []
    wanted = rf"{peer['kind']} {victim} \(host \S+, pid {peer['pid']}\) (did not|has held)"
    assert re.search(f"{wanted} .* 500 s", err), err


@pytest.mark.slow
@pytest.mark.parametrize(("rule", "servers"), [("asgd", "1"), ("local-sgd:period=4", "0")])
def test_attached(cli: Any, rule: str, servers: str) -> None:
    ended = cli("run", "-n", "2", "--servers", servers, PROGRAM, rule)
    assert ended.err == ""
    # Three epochs of 202 samples; only one worker prints.
    (match,) = re.findall(r"samples (\d+) loss (\S+)\n", ended.out)
    assert match[0] == "606"
    assert float(match[1]) < 4


@pytest.mark.slow
def test_servers_for_a_rule_without_a_parameter_server(cli: Any, worker_processes: Any) -> None:
    ended = cli("run", "-n", "2", "--servers", "1", PROGRAM, "bsp", code=2)
    (line,) = ended.err.strip().splitlines()
    assert line.startswith(
        "arignote: error: the run has 1 server, but bsp does not use a parameter server. "
        "Pass --servers 0, or"
    )
    assert worker_processes() == []


@pytest.mark.slow
def test_more_servers_than_elements(cli: Any) -> None:
    ended = cli("run", "-n", "2", "--servers", "2", PROGRAM, "easgd", "tiny", code=2)
    (line,) = ended.err.strip().splitlines()
    assert line.startswith(
        "arignote: error: cannot split a tensor of 1 elements across 2 parameter servers. "
        "Pass --servers 1"
    )
