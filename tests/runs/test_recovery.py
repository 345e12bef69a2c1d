"""A run whose workers die goes on by itself, with the weights of an undisturbed one."""

from __future__ import annotations

import os
import re
import signal
import time
from pathlib import Path
from typing import Any

import pytest

from arignote.recorder.events import read_events

SHORT = ("--epochs", "5")
SCRIPT = """
import os, pathlib, sys
import torch
import arignote

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
arignote.attach(model, optimizer)
done = arignote.load("saved", model=model, optimizer=optimizer).get("step", 0) {load}
for step in range(done, 20):
    if step == 7 and arignote.rank() == 1 and sys.argv[1:] and not pathlib.Path("killed").exists():
        pathlib.Path("killed").touch()
        os._exit(3)
    optimizer.zero_grad()
    model(torch.full((2, 4), float(step % 3))).square().mean().backward()
    optimizer.step()
    arignote.save("saved", model=model, optimizer=optimizer, step=step + 1)
print(model.weight.tolist())
"""


def survive(cli: Any, *arguments: str, faults: int = 1, seed: int = 0) -> str:
    """What `arignote chaos` prints about a run that survived all its faults."""
    ended = cli("chaos", *arguments, "--kills", str(faults), "--seed", str(seed))
    assert "after the fault" in ended.out
    assert "weights equal: yes" in ended.out
    return str(ended.out)


def test_faults_of_all_quick_kinds_in_one_run(cli: Any, worker_processes: Any) -> None:
    kinds = ("two at once", "segfault", "exit", "error", "mpirun")
    chosen = [word for kind in kinds for word in ("--kind", kind)]
    # With this seed each happens once, one of them during a restart.
    out = survive(cli, "digits-mlp", "-n", "2", *SHORT, *chosen, faults=len(kinds), seed=35)
    assert "fault not triggered" not in out
    assert re.search(r"worker \d \(host \S+, pid \d+\) was killed by SIGSEGV", out), out
    assert "MemoryError" in out
    assert worker_processes() == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["hang", "fork server"])
def test_slow_kinds(cli: Any, worker_processes: Any, kind: str) -> None:
    survive(cli, "digits-mlp", "-n", "2", *SHORT, "--kind", kind)
    assert worker_processes() == []


@pytest.mark.slow
def test_a_script_starts_again_and_loads(cli: Any) -> None:
    (cli.folder / "mine.py").write_text(SCRIPT.format(load=""))
    undisturbed = cli("run", "-n", "2", "mine.py")
    (cli.folder / "saved").rename(cli.folder / "before")
    killed = cli("run", "-n", "2", "--restarts", "1", "mine.py", "kill")
    assert re.search(
        "worker 1 exited in the middle of the run .* Restarting the script", killed.err
    )
    assert killed.out == undisturbed.out != ""


@pytest.mark.slow
def test_a_script_without_our_load_starts_again_and_is_told_what_that_means(cli: Any) -> None:
    (cli.folder / "mine.py").write_text(SCRIPT.format(load="if False else 0"))
    killed = cli("run", "-n", "2", "--restarts", "1", "mine.py", "kill")
    assert "the script from the beginning, so it must load its own checkpoint" in killed.err


def test_a_single_worker_starts_again_too(cli: Any) -> None:
    once = "import os\nif not os.path.exists('x'): os.mkdir('x'); os.kill(os.getpid(), 9)\nprint(1)"
    (cli.folder / "mine.py").write_text(once)
    assert cli("run", "-n", "1", "--restarts", "1", "mine.py").out == "1\n"


@pytest.mark.slow
def test_workers_that_die_as_they_join_leave_no_shared_memory(cli: Any) -> None:
    (cli.folder / "mine.py").write_text(
        "import os\nfrom mpi4py import MPI\n"
        "open('maps', 'a').write(open('/proc/self/maps').read())\nos.kill(os.getppid(), 9)"
    )
    cli("run", "-n", "2", "mine.py", code=1)
    segments = re.findall(r"/dev/shm/\S+", (cli.folder / "maps").read_text())
    assert segments
    assert not any(Path(segment).exists() for segment in segments)


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0.0, 0.3])
def test_ctrl_c_just_after_a_death_saves_the_state_in_memory(
    cli: Any, wait_until: Any, seconds: float
) -> None:
    endless = ("--epochs", "100000", "--set", "checkpoint.every_epochs=0")
    with cli.start("train", "digits-mlp", "-n", "2", "--out", "run", *endless) as process:
        run = cli.folder / "run"
        wait_until(lambda: any(e["event"] == "epoch" for e in read_events(run)), "an epoch")
        os.kill(read_events(run)[0]["peers"][1]["pid"], signal.SIGKILL)
        time.sleep(seconds)
        process.send_signal(signal.SIGINT)
        errors = process.communicate()[1]
    saved = re.search(r"stopped by SIGINT, saved at step (\d+)", errors)
    assert saved, errors
    assert int(saved[1]) > 11
