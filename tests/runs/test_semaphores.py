"""However a run ends, the semaphores, memory and folders of `multiprocessing` are removed."""

import json
import os
import signal
from pathlib import Path

import pytest

pytestmark = pytest.mark.cold

SCRIPT = """
import json, multiprocessing.connection, os, signal, sys, time
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path

if __name__ == "__main__" or sys.argv[1] == "refusal":
    import torch

def child(lock, ready):
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    ready.set()
    while sys.argv[1] == "refusal" and not Path("go").exists():
        time.sleep(0.05)
    if sys.argv[1] == "refusal":
        torch.distributed.init_process_group("gloo")
    multiprocessing.parent_process().join()

if __name__ == "__main__":
    if sys.argv[1] != "refusal":
        torch.distributed.init_process_group("gloo")
    context = multiprocessing.get_context("spawn")
    lock, ready, memory = context.Lock(), context.Event(), SharedMemory(create=True, size=8)
    context.Process(target=child, args=(lock, ready)).start()
    ready.wait()
    names = [f"sem.{lock._semlock.name[1:]}", memory.name]
    if sys.argv[1] != "refusal":
        names.append(os.path.dirname((listener := multiprocessing.connection.Listener()).address))
    Path(f"{os.getpid()}.new").write_text(json.dumps(names))
    os.rename(f"{os.getpid()}.new", f"{os.getpid()}.json")
    time.sleep(3600)
"""
ENDS = ["killed worker", "Ctrl-C", "lost launcher"]


def check(cli, wait_until, end, *options):
    (cli.folder / "train.py").write_text(SCRIPT)
    options += "-n2", "--rule=bsp", "--set=launch.grace_seconds=1"
    with cli.start("run", *options, "train.py", end) as run:
        try:
            wait_until(lambda: len(list(cli.folder.glob("*.json"))) == 2, "both workers")
            notes = list(cli.folder.glob("*.json"))
            files = [Path("/dev/shm", one) for n in notes for one in json.loads(n.read_text())]
            assert all(map(Path.exists, files))
            if end == "refusal":
                (cli.folder / "go").touch()
            elif end == "killed worker":
                os.kill(int(notes[0].stem), signal.SIGKILL)
            else:
                run.send_signal(signal.SIGINT if end == "Ctrl-C" else signal.SIGKILL)
            _, err = run.communicate()
        finally:
            run.kill()
    assert "resource_tracker" not in err
    assert ("does not support scripts that spawn" in err) == (end == "refusal")
    if end == "lost launcher":
        wait_until(lambda: not any(map(Path.exists, files)), f"{files} are removed: {err}")
    assert not any(map(Path.exists, files)), err


def slow_except(fast, ends):
    return [end if end == fast else pytest.param(end, marks=pytest.mark.slow) for end in ends]


@pytest.mark.parametrize("end", slow_except("killed worker", ENDS))
def test_over_ssh(cli, wait_until, end):
    check(cli, wait_until, end, "--set=launch.launcher=ssh")


@pytest.mark.parametrize("end", slow_except("refusal", [*ENDS, "refusal"]))
def test_over_mpi(mpi_cli, wait_until, end):
    check(mpi_cli, wait_until, end)


@pytest.mark.slow
@pytest.mark.parametrize("end", ["Ctrl-C", "lost launcher"])
def test_with_a_fork_server(cli, wait_until, end):
    check(cli, wait_until, end, "--restarts=1")
