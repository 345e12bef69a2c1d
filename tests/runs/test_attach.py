"""Training loops written by users, started as one worker and as several."""

from __future__ import annotations

import difflib
import importlib.util
import os
import pty
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import arignote

ROOT = Path(__file__).parents[2]
PROGRAMS = ROOT / "tests/support/worker_checks"
RUN_ENDLESS = (
    *("-m", "arignote", "run", "-n", "2", "--set", "launch.grace_seconds=60"),
    str(PROGRAMS / "endless.py"),
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mpi_cli", "workers"),
    [("openmpi", "2"), ("openmpi", "1"), ("mpich", "3")],
    indirect=["mpi_cli"],
)
def test_habits(mpi_cli: Any, workers: str) -> None:
    program = PROGRAMS / "habits.py"
    habits = re.findall(r"^def (\w+)\(\) -> None:", program.read_text(), re.MULTILINE)
    if workers != "1":
        # Each worker would import torch's compiler.
        habits.remove("compiled_before_and_after")
    printed = mpi_cli("run", "-n", workers, str(program), *habits).out
    assert re.findall(r"^holds: (\w+)$", printed, re.MULTILINE) == habits


def load_scripts() -> Any:
    spec = importlib.util.spec_from_file_location("scripts", PROGRAMS / "scripts.py")
    assert spec and spec.loader
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_scripts_need_three_lines() -> None:
    scripts = load_scripts()
    for name in scripts.CHANGES:
        before = (scripts.SCRIPTS / f"{name}.py").read_text().splitlines()
        after = scripts.changed(name).splitlines()
        added = [line for line in difflib.ndiff(before, after) if line.startswith("+")]
        saving = [line for line in added if "is_main()" in line]
        assert len(added) - len(saving) == 3, (name, added)


@pytest.mark.slow
def test_scripts_train_as_one_process_does(cli: Any) -> None:
    program, folder = str(PROGRAMS / "scripts.py"), cli.folder
    threads = ("--set", "launch.threads=1")
    cli("run", "-n", "1", *threads, program, str(folder), "plain", "1")
    cli("run", "-n", "2", *threads, program, str(folder), "ddp", "2", str(folder / "store"))
    for workers in ("1", "2", "3"):
        cli("run", "-n", workers, *threads, program, str(folder), "attached", workers)
        for rank in range(int(workers)):
            own = folder / f"attached-{workers}-{rank}"
            names = {path.name for path in own.glob("*.weights")}
            assert names == {f"{name}.weights" for name in load_scripts().CHANGES}
            for name in names:
                # The sum over a batch is no mean over a larger one: there DDP is the reference.
                summed = name == "vae.weights" and workers != "1"
                if summed and workers == "3":
                    continue
                other = folder / ("ddp-2-0" if summed else "plain-1-0") / name
                found, wanted = torch.load(own / name), torch.load(other)
                assert (found - wanted).norm() <= 1e-12 * wanted.norm(), (name, workers)


@pytest.mark.slow
@pytest.mark.parametrize("workers", ["2", "1"])
def test_a_resumed_script_ends_with_the_same_bits(cli: Any, workers: str) -> None:
    program = str(PROGRAMS / "resumed.py")
    threads = ("--set", "launch.threads=1")
    whole = cli("run", "-n", "2", *threads, program, "begin").out
    resumed = cli("run", "-n", workers, *threads, program, "go-on")
    assert len(whole.splitlines()) == len(resumed.out.splitlines()) == 3
    assert (resumed.out == whole) == (workers == "2")
    assert ("was saved by 2 workers, but this run has 1" in resumed.err) == (workers == "1")


def trains(cli: Any) -> bool:
    """Whether both workers of `RUN_ENDLESS` do."""
    return all((cli.folder / f"trains-{rank}").exists() for rank in range(2))


@pytest.mark.slow
def test_a_script_that_checks_for_stop_requests_ends_by_itself(cli: Any, wait_until: Any) -> None:
    process = subprocess.Popen(
        [sys.executable, *RUN_ENDLESS, "asks"],
        cwd=cli.folder,
        env=cli.environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdin
    process.stdin.write("hello\n")
    process.stdin.flush()
    wait_until(lambda: trains(cli), "training")
    process.send_signal(signal.SIGUSR1)
    out, _ = process.communicate()
    assert (process.returncode, out) == (0, "line> stopped alike: True; read hello\n")


@pytest.mark.parametrize(
    "mpi_cli", ["openmpi", pytest.param("mpich", marks=pytest.mark.slow)], indirect=True
)
def test_worker_0_reads_the_terminal_and_ctrl_c_reaches_all(mpi_cli: Any, wait_until: Any) -> None:
    """Worker 0 prompts and reads; Ctrl-C is an exception in every worker."""
    pid, terminal = pty.fork()
    if not pid:
        os.chdir(mpi_cli.folder)
        command = [sys.executable, *RUN_ENDLESS, "runs"]
        os.execve(sys.executable, command, mpi_cli.environment)
    shown = b""
    while not shown.endswith(b"line> "):
        shown += os.read(terminal, 1024)
    os.write(terminal, b"hello\n")
    wait_until(lambda: trains(mpi_cli), "training")
    os.write(terminal, b"\x03")
    with suppress(OSError):  # Linux's way to say that all have closed it.
        while text := os.read(terminal, 1024):
            shown += text
    os.close(terminal)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 128 + signal.SIGINT
    assert all((mpi_cli.folder / f"interrupted-{rank}").exists() for rank in range(2))
    assert shown.startswith(b"line> hello\r\n")
    assert b"mpiexec" not in shown


@pytest.mark.slow
def test_a_terminal_shows_the_error_of_worker_0_once(cli: Any) -> None:
    (cli.folder / "fails.py").write_text(
        "import arignote\nif arignote.rank() == 0:\n    raise ValueError('no good')\n"
        "arignote.barrier()\n"
    )
    pid, terminal = pty.fork()
    if not pid:
        os.chdir(cli.folder)
        command = [sys.executable, "-m", "arignote", "run", "-n", "2", "fails.py"]
        os.execve(sys.executable, command, cli.environment)
    shown = b""
    with suppress(OSError):  # Linux raises EIO once every process has closed the terminal.
        while text := os.read(terminal, 1024):
            shown += text
    os.close(terminal)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 1
    assert shown.count(b"ValueError: no good") == 1, shown


@pytest.mark.slow
@pytest.mark.parametrize(("status", "code"), [("0", 2), ("3", 3)])
def test_a_worker_that_leaves_its_loop_early_is_named(cli: Any, status: str, code: int) -> None:
    ended = cli(*RUN_ENDLESS[2:], "leaves", status, code=code)
    (line,) = ended.err.strip().splitlines()
    assert "1 of 2 workers left the training loop while the others are still at step 12" in line


def test_rules_and_exchanges_that_are_refused() -> None:
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with pytest.raises(arignote.UserError, match="unknown rule 'bps': did you mean 'bsp'"):
        arignote.attach(model, optimizer, rule="bps")
    with pytest.raises(arignote.UserError, match="unknown exchange 'alreduce'"):
        arignote.attach(model, optimizer, exchange="alreduce")
    with pytest.raises(
        arignote.UserError, match=r"^bsp:delay=1 is only supported by `arignote train`, "
    ):
        arignote.attach(model, optimizer, rule="bsp:delay=1")


@pytest.mark.slow
def test_a_message_for_sys_exit_is_printed_once(cli: Any) -> None:
    (cli.folder / "text.py").write_text(
        "import sys, arignote\narignote.barrier()\nsys.exit('nothing to do')"
    )
    assert cli("run", "-n", "2", "text.py", code=1).err == "arignote: error: nothing to do\n"


EXITS_EARLY = """
import os, sys, time
if "0" not in (os.environ.get("OMPI_COMM_WORLD_RANK"), os.environ.get("PMI_RANK")):
    os.symlink(f"/proc/{os.getpid()}/cwd", "other")
    sys.exit(0)
while not os.path.islink("other") or os.path.exists("other"):
    time.sleep(0.01)
os.execv(sys.executable, [sys.executable, "attaches.py"])
"""
"""Worker 0 only goes on when the other has ended."""


@pytest.mark.slow
def test_a_worker_that_exits_before_it_attaches(mpi_cli: Any) -> None:
    (mpi_cli.folder / "early.py").write_text(EXITS_EARLY)
    (mpi_cli.folder / "attaches.py").write_text(
        "import arignote\n"
        "from torch import nn, optim\n"
        "model = nn.Linear(2, 1)\n"
        "arignote.attach(model, optim.SGD(model.parameters(), lr=0.1))\n"
    )
    limit = ("--set", "launch.start_timeout_seconds=1.0")
    ended = mpi_cli("run", "-n", "2", *limit, "early.py", code=1)
    assert "not all 2 workers joined within 1 s of the first" in ended.err
