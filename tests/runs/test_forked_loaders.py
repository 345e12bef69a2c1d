"""The workers of `arignote run` fork their DataLoader processes."""

import os
import subprocess
import sys

import pytest

from arignote.launch_common import gpu_advice
from arignote.launch_common.hosts import Host

WITHOUT_MAIN_GUARD = """
import multiprocessing, warnings
lock = multiprocessing.Lock()
import torch, torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset
class Stream(IterableDataset):
    def __iter__(self):
        rank, size = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)
        return iter(range(rank, 6, size))
dist.init_process_group("gloo")
warnings.simplefilter("always")
print(f"samples {[int(one) for one in DataLoader(Stream(), num_workers=1)]}", flush=True)
try:
    list(DataLoader([0], num_workers=1, collate_fn=lambda _: dist.barrier()))
except Exception as error:
    print(str(error).splitlines()[-1], flush=True)
dist.barrier()
dist.destroy_process_group()
"""
HEAD = """
import gc, multiprocessing, os, sys, threading, time, warnings
from arignote.base.internals.forks import install
def in_child(function):
    (child := multiprocessing.Process(target=function)).start()
    child.join()
    assert child.exitcode == 0
"""
PROGRAMS = {
    "the script can still choose": """
install()
assert multiprocessing.get_start_method(allow_none=True) is None
multiprocessing.set_start_method("spawn")
assert multiprocessing.get_start_method() == "spawn"
""",
    "an earlier choice is kept": """
multiprocessing.set_start_method("forkserver")
install()
assert multiprocessing.get_start_method() == "forkserver"
""",
    "an earlier use is not a choice": """
multiprocessing.Lock()
install()
assert multiprocessing.get_start_method() == "fork"
""",
    "only the warning about threads is hidden": """
install()
threading.Thread(target=time.sleep, args=[3600], daemon=True).start()
with warnings.catch_warnings(record=True) as shown:
    warnings.simplefilter("default")
    for epoch in range(3):
        in_child(int)
        warnings.warn("once")
assert [str(one.message) for one in shown] == ["once"]
""",
    "a thread is writing to stderr": """
install()
from multiprocessing import util
util._flush_std_streams = int  # The thread starts to write after this flush.
real, (source, target) = os.dup(2), os.pipe()
os.dup2(target, 2)
threading.Thread(target=sys.stderr.write, args=["x" * 10**7], daemon=True).start()
os.read(source, 1)
os.dup2(real, 2)
in_child(lambda: print("from the child", file=sys.stderr))
os._exit(0)
""",
    "a thread is compiling": """
install()
from arignote.base.own_builtins import own_builtins
compiler, has_begun = threading.Lock(), threading.Event()
def compile_kernel():
    with own_builtins(), compiler:
        has_begun.set()
        time.sleep(0.3)
threading.Thread(target=compile_kernel).start()
has_begun.wait()
in_child(lambda: sys.exit(compiler.locked()))
""",
    "garbage and exit handlers stay with the worker": """
install()
import atexit, weakref
class Group: pass
worker, group = os.getpid(), Group()
def close():
    os.getpid() == worker or os._exit(1)
gc.disable()
group.cycle = group
weakref.finalize(group, close), atexit.register(close)
del group
in_child(gc.collect)
""",
    "the worker has used OpenMP": """
import torch
install()
torch.set_num_threads(2)
def compute():
    assert torch.ones(1 << 20).sum() == 1 << 20 and torch.get_num_threads() == 2
compute(), in_child(compute), compute()
""",
    "the worker handles SIGTERM": """
import signal
from arignote.engine.engine import StopFlag
install()
(flag := StopFlag()).install()
(child := multiprocessing.Process(target=signal.raise_signal, args=[signal.SIGTERM])).start()
child.join()
signal.raise_signal(signal.SIGTERM)
assert child.exitcode == -signal.SIGTERM and flag.is_set
""",
}


@pytest.mark.parametrize(
    "options",
    [
        ["--set=launch.launcher=ssh"],
        pytest.param([], marks=pytest.mark.slow),
        pytest.param(["--restarts=1"], marks=pytest.mark.slow),
    ],
    ids=["torchrun", "mpi", "mpi with restarts"],
)
@pytest.mark.cold
def test_a_loader_knows_its_rank_but_cannot_communicate(cli, options):
    (cli.folder / "train.py").write_text(WITHOUT_MAIN_GUARD)
    ended = cli("run", "-n", "2", *options, "train.py")
    assert "samples [0, 2, 4]" in ended.out and "samples [1, 3, 5]" in ended.out
    assert "barrier was called in a forked process" in ended.out
    assert "multi-threaded" not in ended.err


@pytest.mark.parametrize("case", PROGRAMS)
def test_forking(case):
    variables = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    subprocess.run([sys.executable, "-c", HEAD + PROGRAMS[case]], env=variables, check=True)


def test_other_programs_keep_pythons_default():
    program = "import torch, multiprocessing as m; assert m.get_start_method() != 'fork'"
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize(
    ("error", "is_of_fork"),
    [
        ("RuntimeError: Cannot re-initialize CUDA in forked subprocess. To use CUDA with", True),
        ("Caught it in DataLoader worker process 0.\n...\nCUDA error: initialization error", True),
        ("CUDA error: initialization error", False),
    ],
)
def test_the_error_about_cuda_in_a_forked_process_names_spawn(error, is_of_fork):
    advice = gpu_advice.for_error(error, 0, [Host("localhost", 1)], {})
    assert ('set_start_method("spawn")' in advice) == is_of_fork
