"""`arignote.spawn`, called by scripts that stand for cells, and by a real kernel."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import psutil
import pytest

import arignote
from arignote.base.segments import mapped_segments

ROOT = Path(__file__).parents[2]
NOTEBOOK = ROOT / "examples/notebook.ipynb"
IMPORTS = "import os, signal, sys, threading, time, traceback\nimport arignote\n"
RAISED = """
def raised(function, workers=2):
    try:
        arignote.spawn(function, workers=workers)
    except Exception as error:
        return error
"""
FOREVER = """
def forever():
    arignote.barrier()
    arignote.print("begun", end="\\r")
    time.sleep(3600)
"""


@pytest.fixture
def caller(cli: Any, wait_until: Any) -> Iterator[Any]:
    """`cli` with a temporary folder of its own; no process and no file may be left."""
    # The name is short, because Open MPI puts sockets there.
    with tempfile.TemporaryDirectory() as name:
        cli.environment["TMPDIR"] = name
        yield cli
        wait_until(lambda: not processes_of(cli), "processes are left")
        # Torch creates the folder for its compiler's cache.
        assert [path for path in Path(name).iterdir() if "torchinductor" not in path.name] == []


def processes_of(caller: Any) -> list[psutil.Process]:
    found = []
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if process.environ().get("TMPDIR") == caller.environment["TMPDIR"]:
                found.append(process)
    return found


def start(caller: Any, code: str) -> subprocess.Popen[bytes]:
    (caller.folder / "cells.py").write_text(IMPORTS + RAISED + code)
    return subprocess.Popen(
        [sys.executable, "-W", "error::ResourceWarning", "cells.py"],
        cwd=caller.folder,
        env=caller.environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
    )


def run(caller: Any, code: str) -> tuple[str, str]:
    """Run `code`, which must succeed, and return its stdout and stderr."""
    with start(caller, code) as process:
        try:
            out, err = (text.decode() for text in process.communicate())
        finally:
            process.kill()
    assert process.returncode == 0, f"{out}\n{err}"
    return out, err


def test_cells_train_on_two_workers(caller: Any) -> None:
    (caller.folder / "a folder").mkdir()
    (caller.folder / "a folder/helper.py").write_text("RATE = 0.5")
    code = """
import contextlib, io
sys.path.append("a folder")
import helper
assert arignote.spawn and "torch" not in sys.modules
import torch

class Net(torch.nn.Linear):
    def scale(self):
        return SCALE

def make(factor):
    def train(model):
        optimizer = torch.optim.SGD(model.parameters(), helper.RATE)
        arignote.attach(model, optimizer)
        model(torch.tensor([factor * (arignote.rank() + 1.0)])).backward()
        optimizer.step()
        print("wörker", arignote.rank())
        os.system("echo from a child")
        sys.stderr.write("10%\\r")
        assert type(arignote.broadcast_object(model)) is Net
        return arignote.rank(), model, torch.ones(10_000_000)
    return train

SCALE, model = 1, Net(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
# The caller has trained the model as one worker.
arignote.attach(model, torch.optim.SGD(model.parameters(), 0.1))
out, err = io.StringIO(), io.StringIO()
with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
    results = arignote.spawn(make(2), model)
SCALE = 2
for expected, (rank, trained, large) in enumerate(results):
    assert (rank, trained.weight.item(), large.sum()) == (expected, -1.5, 10_000_000)
    assert type(trained) is Net and trained.scale() == 2
assert len(results) == 2 and model.weight.item() == 0
assert sorted(out.getvalue().splitlines()) == ["from a child"] * 2 + ["wörker 0", "wörker 1"]
assert err.getvalue() == "10%\\r" * 2, err.getvalue()
"""
    assert run(caller, code) == ("", "")


def test_the_first_error_is_raised_while_others_wait(caller: Any) -> None:
    code = """
class Mistake(ValueError):
    pass

def fail():
    if arignote.rank() == 1:
        print("last words", end="")
        raise Mistake("no good")
    arignote.barrier()

error = raised(fail)
assert type(error) is Mistake and error.args == ("no good",), repr(error)
assert "torch" not in sys.modules
traceback.print_exception(error)
"""
    out, err = run(caller, code)
    assert out == "last words"
    assert re.match(r"\S+ worker 1 on \S+ failed:\nTraceback.*\n.*, in fail\n +raise Mistake", err)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_the_workers_end_with_the_caller(caller: Any, number: int, wait_until: Any) -> None:
    code = "signal.signal(signal.SIGINT, signal.default_int_handler)\n"
    with start(caller, f"{code}{FOREVER}arignote.spawn(forever)") as process:
        assert process.stdout is not None
        try:
            assert process.stdout.read(6) == b"begun\r"
            segments = [path for one in processes_of(caller) for path in mapped_segments(one.pid)]
        finally:
            os.killpg(process.pid, number)
        _, err = process.communicate()
    if number == signal.SIGINT:
        assert err.endswith(b"\nKeyboardInterrupt\n")
        assert processes_of(caller) == []
    assert segments
    wait_until(lambda: not any(path.exists() for path in segments), "shared memory is left")


@pytest.mark.parametrize(
    ("arguments", "workers", "message"),
    [
        ((None,), 2, "expected a function, but got an object of type NoneType. Write spawn"),
        *(((print,), n, "must be an integer of at least 1") for n in (0, -1, 2.0, "2", True)),
        ((print, threading.Lock()), 2, r"cannot be pickled \(TypeError: .*lock.*\)\. Create that"),
        ((lambda lock=threading.Lock(): 0,), 2, "cannot be pickled"),  # noqa: B008
        ((print,), 10**6, "spawn.*workers.*65536"),
    ],
)
def test_bad_input(arguments: tuple[Any, ...], workers: Any, message: str) -> None:
    with pytest.raises(arignote.UserError, match=message) as caught:
        arignote.spawn(*arguments, workers=workers)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("name", ["ARIGNOTE_WORKERS", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE"])
def test_a_worker_cannot_spawn(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(name, "2")
    with pytest.raises(arignote.UserError, match=r"is already a worker, .*\. Call the function"):
        arignote.spawn(print)


def test_the_notebook_has_no_outputs() -> None:
    assert not any(cell.get("outputs") for cell in json.loads(NOTEBOOK.read_text())["cells"])


ODD = """
class Odd(Exception):
    def __init__(self, first, second):
        super().__init__(first)

def throw(error):
    raise error

def kill_last():
    if arignote.rank() == arignote.size() - 1:
        os.kill(os.getpid(), signal.SIGKILL)
    arignote.barrier()
"""
FAILURES = {
    "killed": ("kill_last", "ArignoteError worker 1 was killed by SIGKILL[.] .*"),
    "killed alone": ("kill_last, 1", "ArignoteError .*worker.* was killed by SIGKILL[.] .*"),
    "exit": ("lambda: sys.exit(3), 1", r"UserError .* called sys.exit\(3\)\. Return a result .*"),
    "nested": ("lambda: arignote.spawn(print), 1", "UserError .* is already a worker, .*"),
    "result": ("threading.Lock, 1", "UserError .* result of worker 0 cannot be pickled .*"),
    "unreadable result": (
        "lambda: Odd(1, 2), 1",
        "UserError .* cannot be unpickled in the calling process .*",
    ),
    "odd error": ("lambda: throw(Odd(1, 2)), 1", "(?s)WorkerError worker 0 on .*Odd: 1"),
    "error with a lock": (
        "lambda: throw(KeyError(threading.Lock())), 1",
        "(?s)WorkerError worker 0 on .*KeyError: .*",
    ),
    "launcher ended": (
        "lambda: (os.kill(os.getppid(), signal.SIGTERM), time.sleep(3600)), 1",
        "ArignoteError spawn: the workers were killed or exited early .*",
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FAILURES)
def test_failures(caller: Any, name: str) -> None:
    arguments, pattern = FAILURES[name]
    out, err = run(caller, f"{ODD}error = raised({arguments})\nprint(type(error).__name__, error)")
    assert re.fullmatch(pattern, out.rstrip())
    assert err == ""


@pytest.mark.slow
def test_the_other_interfaces_one_after_the_other(mpi_cli: Any) -> None:
    """The second call comes from a thread, in what looks like a Slurm job with one slot."""
    code = """
from concurrent.futures import ThreadPoolExecutor

def distributed():
    import torch, torch.distributed as dist
    dist.init_process_group("arignote")
    dist.all_reduce(total := torch.tensor(dist.get_rank() + 1.0))
    return total.item()

def horovod():
    import torch, arignote.horovod as hvd
    hvd.init()
    return hvd.allreduce(torch.tensor(hvd.rank() + 1.0)).item()

print(arignote.spawn(distributed))
os.environ.update(SLURM_JOB_ID="1", SLURM_JOB_NODELIST="localhost", SLURM_TASKS_PER_NODE="1")
with ThreadPoolExecutor() as pool:
    print(pool.submit(arignote.spawn, horovod).result())
"""
    assert run(mpi_cli, code) == ("[3.0, 3.0]\n[1.5, 1.5]\n", "")


@pytest.mark.slow
@pytest.mark.parametrize("workers", [1, 2])
def test_the_page(caller: Any, workers: int) -> None:
    (code,) = re.findall(r"```python\n(.*?)```", (ROOT / "docs/notebooks.md").read_text(), re.S)
    code = code.replace("workers=2", f"workers={workers}")
    out, _ = run(caller, f"{code}assert (model.weight - 1).abs().max() < 0.1")
    assert out.count("loss") == 3


needs_kernel = pytest.mark.skipif(
    not (find_spec("ipykernel") and find_spec("nbclient")), reason="needs a kernel: make setup"
)


def run_with_kernel(caller: Any, code: str) -> str:
    """Run `code`, which starts a kernel, with none of the user's settings of Jupyter."""
    for name in ("IPYTHONDIR", "JUPYTER_DATA_DIR", "JUPYTER_CONFIG_DIR", "JUPYTER_RUNTIME_DIR"):
        caller.environment[name] = str(caller.folder / "jupyter")
    return run(caller, code)[0]


@pytest.mark.slow
@needs_kernel
def test_the_notebook(caller: Any) -> None:
    code = f"""
import nbclient, nbformat
notebook = nbclient.execute(nbformat.read({str(NOTEBOOK)!r}, as_version=4), timeout=None)
for cell in notebook.cells:
    print(*(output.text for output in cell.get("outputs", ())), sep="", end="")
"""
    out = run_with_kernel(caller, code)
    assert out.count("on worker 0 of 2\n") == 10
    assert float(out.split()[-1]) > 0.85


@pytest.mark.slow
@needs_kernel
def test_a_kernel_is_interrupted_and_goes_on(caller: Any) -> None:
    code = f"""
import psutil
from jupyter_client.manager import start_new_kernel
manager, client = start_new_kernel()

def execute(code):
    def interrupt(message):
        if "begun" in message["content"].get("text", ""):
            manager.interrupt_kernel()
    return client.execute_interactive(code, output_hook=interrupt)["content"]

try:
    reply = execute({IMPORTS + FOREVER + "arignote.spawn(forever)"!r})
    assert reply["ename"] == "KeyboardInterrupt", reply
    assert psutil.Process(manager.provisioner.pid).children() == []
    execute("def divide():\\n    return 1 / 0  # in an earlier cell")
    reply = execute("arignote.spawn(divide, workers=1)")
    print(reply["ename"], *reply["traceback"])
finally:
    client.stop_channels()
    manager.shutdown_kernel()
"""
    out = run_with_kernel(caller, code)
    assert out.startswith("ZeroDivisionError")
    assert re.search(r"(?s)worker 0 on .*return 1 / 0  # in an earlier cell", out)


def test_a_data_loader_has_the_classes_of_the_cells(caller: Any) -> None:
    code = """
import torch
class Squares:
    def __len__(self):
        return 3
    def __getitem__(self, index):
        return index**2
def load():
    return [int(one) for one in torch.utils.data.DataLoader(Squares(), num_workers=1)]
print(arignote.spawn(load, workers=1))
"""
    assert "[0, 1, 4]" in run(caller, code)[0]
