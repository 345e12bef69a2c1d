"""A process that is forked from a warm one behaves as one that starts cold."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from torch_launch import run_workers
from warm_start import pool

IS_WARM = "import sys, warm_start.stub as stub; print(stub.is_warm, flush=True)  # torch\n"
SURROUNDINGS = """
import atexit, os, psutil, resource, signal, tempfile, threading
print(sys.argv, sys.orig_argv, sys.path[0], sorted(globals()), input())
print("torch" in vars(sys)["modules"])
print(sorted(item for item in os.environ.items() if item[0] != "PYTHONPATH"))
print(os.getcwd(), os.umask(0), os.listdir("/proc/self/fd"), os.sched_getaffinity(0))
print(open("/proc/self/cmdline").read(), "OWN=1" in open("/proc/self/environ").read())
print(tempfile.gettempdir(), resource.getrlimit(resource.RLIMIT_NOFILE))
print([signal.getsignal(n) for n in range(1, 32)], signal.pthread_sigmask(signal.SIG_BLOCK, []))
print(os.getppid(), [one.pid for one in psutil.Process().parents()])
atexit.register(lambda: print("exit handler", hasattr(sys, "last_value")))
threading.Thread(target=lambda: (threading.main_thread().join(), print("thread"))).start()
"""
WAITS = IS_WARM + "import os, time; print(os.getpid(), flush=True); time.sleep(3600)"


@pytest.fixture(autouse=True)
def environment(request, cli):
    if request.config.getoption("cold"):
        pytest.skip("--cold")
    return cli.environment | {"OMP_NUM_THREADS": "1"}


def start(environment, *words):
    command = [sys.executable, *words]
    return subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True)


def has_ended(pid):
    with suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    return True


@pytest.mark.parametrize(
    "end", ["", "sys.exit(7)", "1 / 0", "raise KeyboardInterrupt", "os.kill(os.getpid(), 9)"]
)
@pytest.mark.parametrize("program", ["-u program.py", '-c "$(cat program.py)"'])
def test_a_fork_sees_the_same_and_ends_alike(environment, tmp_path, program, end):
    (tmp_path / "program.py").write_text(IS_WARM + SURROUNDINGS + end)
    shell = f"umask 27; ulimit -n 500; trap '' HUP; exec {sys.executable} {program} -u b 7<&0"

    def run(path):
        variables = environment | {"PYTHONPATH": path, "OWN": "1", "TMPDIR": str(tmp_path)}
        done = subprocess.run(
            shell, shell=True, cwd=tmp_path, env=variables, input=b"typed", capture_output=True
        )
        return [*done.stdout.splitlines(), done.stderr, done.returncode]

    warm = run(environment["PYTHONPATH"])
    cold = run(pool.without_pools(environment["PYTHONPATH"]))
    assert (warm[0], cold[0]) == (b"True", b"False")
    assert warm[1:] == cold[1:]


def test_workers_have_their_own_seeds_and_neighbors_their_own_hashes(cli):
    cli.environment.pop("PYTHONHASHSEED", None)
    program = IS_WARM + "import numpy, random, torch\n"
    program += "print(hash('a'), torch.initial_seed(), numpy.random.rand(), random.random())"
    rows = [ended.stdout.split() for ended in run_workers(cli, 3, "-c", program)]
    is_warm, hashes, *draws = zip(*rows, strict=True)
    assert set(is_warm) == {"True"}
    assert hashes[0] != hashes[1] != hashes[2]
    assert [len(set(values)) for values in draws] == [3, 3, 3]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1, signal.SIGKILL])
def test_a_signal_reaches_the_fork(environment, wait_until, number):
    with start(environment, "-c", WAITS) as process:
        assert process.stdout.readline() == "True\n"
        fork = int(process.stdout.readline())
        process.send_signal(number)
    assert process.returncode == -number
    wait_until(lambda: has_ended(fork), "the fork's end")


def test_a_launcher_finds_the_fork_and_takes_it_along(environment, wait_until):
    worker = "from arignote.base.orphans import die_with_parent; die_with_parent()\n" + WAITS
    launcher = """
import psutil, subprocess, sys
out = subprocess.Popen([sys.executable, "-c", sys.argv[1]], stdout=-1, text=True).stdout
print(out.readline(), out.readline(), *(one.pid for one in psutil.Process().children(True)))
"""
    is_warm, fork, *family = start(environment, "-c", launcher, worker).communicate()[0].split()
    assert is_warm == "True"
    assert fork in family
    wait_until(lambda: all(has_ended(int(pid)) for pid in family), "the worker's end")


@pytest.mark.parametrize("reason", ["option", "variable", "module"])
def test_what_a_fork_cannot_do_starts_cold(environment, tmp_path, reason):
    sets = "import os; os.environ['OMP_NUM_THREADS'] = '3'" if reason == "variable" else ""
    (tmp_path / "program.py").write_text(IS_WARM + sets)
    if reason == "module":
        (tmp_path / "numpy.py").touch()
    options = ["-O"] if reason == "option" else []
    assert start(environment, *options, tmp_path / "program.py").communicate()[0] == "False\n"


@pytest.mark.cold
def test_the_mark_turns_it_off(environment):
    assert start(environment, "-c", IS_WARM).communicate()[0] == "False\n"


@pytest.mark.cold
def test_nothing_outlives_the_pool(environment, wait_until):
    before = set(psutil.Process().children(recursive=True))
    with pool.started() as folder:
        environment["PYTHONPATH"] += os.pathsep + folder
        process = start(environment, "-c", WAITS)
        assert process.stdout.readline() == "True\n"
        family = set(psutil.Process().children(recursive=True)) - before
    process.communicate()
    wait_until(lambda: all(has_ended(one.pid) for one in family), "the end of all")
    assert not Path(folder).exists()


FRAMEWORKS = """
import os, sys
before = [name in vars(sys)["modules"] for name in ("scipy.stats", "transformers", "accelerate")]
import transformers, huggingface_hub
has_compiler = "torch._dynamo.eval_frame" in vars(sys)["modules"]
print(*before, has_compiler, huggingface_hub.constants.HF_HOME)
"""


@pytest.mark.slow
def test_a_framework_finds_its_libraries_with_its_own_variables(environment, tmp_path):
    for home in (tmp_path / "first", tmp_path / "second"):
        for has_libraries in [False] * pool.PLAIN_STARTS + [True]:
            process = start(environment | {"HF_HOME": str(home)}, "-c", IS_WARM + FRAMEWORKS)
            assert process.communicate()[0] == f"True\n{has_libraries} False False False {home}\n"
