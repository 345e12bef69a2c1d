"""With an empty cache, a helper compiles Numba's loops while the script starts."""

import os
import runpy
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import numba
import psutil
import pytest
import torch
from pretended_hosts import run_on_hosts

from arignote.base import precompile
from arignote.base.internals.numba_cache import cache_folder, has_entry
from arignote.drop_in import precompile as first_start
from arignote.drop_in.precompile import QSGD, TRICKLE

WORKER = {"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "1"}


@pytest.fixture
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path / "numba"))
    monkeypatch.setattr(precompile, "_expected", {})
    return tmp_path / "numba"


@pytest.mark.parametrize(
    ("rule", "variables", "arguments", "wanted"),
    [
        ("auto", WORKER, "", [QSGD, TRICKLE]),
        ("qsgd:bits=4", {}, "--nnodes=2 train.py", [QSGD]),
        ("auto", {}, "--nnodes 12 train.py", [QSGD, TRICKLE]),
        ("bsp/trickle", {}, "", [TRICKLE]),
        ("qsgd:bits=32", WORKER, "", []),
        ("auto", WORKER | {"LOCAL_WORLD_SIZE": "2"}, "", []),
        ("auto", {}, "--nnodes=1 train.py", []),
        ("bsp", WORKER, "", []),
    ],
)
def test_only_the_loops_of_the_rule_are_compiled(
    cache, monkeypatch, rule, variables, arguments, wanted
):
    started = []
    monkeypatch.setattr(os, "environ", variables | {"ARIGNOTE_RULE": rule})
    monkeypatch.setattr(sys, "argv", ["torchrun", *arguments.split()])
    monkeypatch.setattr(precompile, "start", lambda now, later: started.extend(now + later))
    monkeypatch.setattr(first_start, "_GPU_DRIVERS", [])
    first_start.prepare()
    assert started == wanted


@pytest.mark.parametrize(("visible", "wanted"), [("0", []), ("", [TRICKLE])])
def test_nothing_is_compiled_beside_a_gpu(cache, monkeypatch, visible, wanted):
    started = []
    monkeypatch.setenv("ARIGNOTE_RULE", "trickle")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(first_start, "_GPU_DRIVERS", [__file__])
    monkeypatch.setattr(precompile, "start", lambda now, later: started.extend(now + later))
    first_start.prepare()
    assert started == wanted


@pytest.mark.parametrize("is_given", [True, False])
def test_we_look_where_numba_writes(tmp_path, monkeypatch, is_given):
    given = str(tmp_path) if is_given else ""
    monkeypatch.setenv("NUMBA_CACHE_DIR", given)
    monkeypatch.setattr(numba.config, "CACHE_DIR", given)
    written = numba.njit(cache=True)(lambda: 0).stats.cache_path
    assert cache_folder(Path(__file__)) == Path(written)


def test_an_entry_counts_until_its_source_changes(cache, tmp_path, monkeypatch):
    monkeypatch.setattr(numba.config, "CACHE_DIR", str(cache))
    source = tmp_path / "loops.py"
    source.write_text("from arignote.base.jit import jit\n@jit\ndef one(): return 1\n")
    for seconds in (2e9, 3e9):
        # An installation may give an unchanged file a new time.
        os.utime(source, (seconds, seconds))
        runpy.run_path(source, run_name=__name__)["one"]()
        assert has_entry(source, "one") and not has_entry(source, "other")
    source.write_text("")
    assert not has_entry(source, "one")


def test_a_stuck_helper_gets_one_line_and_a_deadline(cache, monkeypatch):
    lines = []
    monkeypatch.setattr(precompile, "_WAIT_SECONDS", 0.05)
    monkeypatch.setattr(precompile, "_needed", {QSGD})
    precompile.expect(QSGD, lines.append)
    lock = precompile._take_lock()
    assert precompile._is_helper_running()
    for _ in range(2):
        precompile.wait_for(QSGD.module)
    os.close(lock)
    assert len(lines) == 1 and "for Numba to compile the CPU kernels for qsgd" in lines[0]


def test_at_a_hand_over_the_workers_share_one_helper_with_a_normal_priority(cache, monkeypatch):
    started, naps = [], []
    locks = [precompile._take_lock()]  # The first helper has a low priority by now.

    def start_helper(modules, lock):
        started.append(modules)
        locks.append(os.dup(lock))

    monkeypatch.setattr(precompile, "_needed", set())
    monkeypatch.setattr(precompile, "_start_helper", start_helper)
    monkeypatch.setattr(precompile, "has_entry", lambda *_: len(naps) == 2)
    monkeypatch.setattr(precompile, "time", SimpleNamespace(monotonic=lambda: 0, sleep=naps.append))
    for _ in range(3):
        naps.clear()
        precompile.expect(TRICKLE, print)
        precompile.wait_for(TRICKLE.module)
        assert len(naps) == 2
    for lock in locks:
        os.close(lock)
    assert started == [[TRICKLE.module, ""]]


def helpers(cache):
    return [
        one
        for one in psutil.process_iter(["cmdline", "environ"])
        if (one.info["environ"] or {}).get("NUMBA_CACHE_DIR") == str(cache)
        and "_serve()" in "".join(one.info["cmdline"] or ())
    ]


STARTER = """
import os, sys, psutil
from arignote.base.precompile import Loops, start
for _ in range(2):
    start([Loops("trickle", "arignote.rules.trickle.passes.with_numba", "_one_pass")])
assert not psutil.Process().children()
if not os.fork():
    os.read(int(sys.argv[1]), 1)  # This loader outlives its worker.
    os._exit(0)
print(flush=True)
sys.stdin.read()
"""


@pytest.mark.cold
@pytest.mark.parametrize("is_killed", [True, False])
def test_one_helper_runs_and_ends_with_its_starter(cache, wait_until, is_killed):
    loader_reads, ends_loader = os.pipe()
    command = sys.executable, "-c", STARTER, str(loader_reads)
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "pass_fds": [loader_reads]}
    with subprocess.Popen(command, **pipes) as starter:
        try:
            assert starter.stdout.readline()
            wait_until(lambda: len(helpers(cache)) == 1, "there is not one helper")
            starter.kill() if is_killed else starter.stdin.close()
            wait_until(lambda: not helpers(cache), "the helper stays")
            assert not TRICKLE.are_cached()
        finally:
            os.close(loader_reads)
            os.close(ends_loader)
        starter.stdout.read()


SCRIPT = """
import torch, torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from arignote.base import precompile
precompile._WAIT_SECONDS = 200  # The machine may be busy.
dist.init_process_group("gloo")
model = DistributedDataParallel(torch.nn.Linear(200, 100))
optimizer = torch.optim.AdamW(model.parameters())
for _ in range(6):
    model(torch.ones(2, 200)).square().mean().backward()
    optimizer.step()
import sys
from arignote.base.jit import Loop
modules = [module for name, module in sys.modules.items() if name.endswith("with_numba")]
loops = [one for module in modules for one in vars(module).values() if isinstance(one, Loop)]
stats = [loop._compiled.stats for loop in loops]
print(sum(len(one.cache_hits) for one in stats), sum(len(one.cache_misses) for one in stats))
dist.destroy_process_group()
"""


@pytest.mark.slow
@pytest.mark.cold
@pytest.mark.parametrize("rule", ["qsgd:bits=4", "trickle"])
def test_the_workers_compile_nothing_themselves(cli, cache, rule):
    (cli.folder / "train.py").write_text(SCRIPT)
    variables = {"LOCAL_WORLD_SIZE": "1", "ARIGNOTE_RULE": rule, "NUMBA_CACHE_DIR": str(cache)}
    for most_lines in (1, 0):
        for ended in run_on_hosts(cli, "ab", "train.py", **variables):
            hits, misses = map(int, ended.stdout.split()[-2:])
            assert hits and not misses
            assert ended.stderr.count("waiting for Numba") <= most_lines
        assert not helpers(cache)
