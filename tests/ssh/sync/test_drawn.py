"""Drawn programs see what they see on one disk, and a fault costs the user no file."""

import json
import os
import random
import shutil
import signal
import time
from pathlib import Path

import drawn_files
import pytest
from drawn_files import draw_program, fill, state

SEED = int(os.environ.get("ARIGNOTE_HABIT_SEED", "0"))
EXAMPLES = int(os.environ.get("ARIGNOTE_HABIT_EXAMPLES", "12"))
SCRIPT = """
import json
from drawn_files import run_program
for name, program in json.loads(Path("programs.json").read_text()).items():
    seen = run_program(name, program, rank, barrier)
    Path(os.environ["HOMES"], f"seen-{name}-{rank}").write_text(json.dumps(seen))
"""
DISKS = {
    "localhost,me@b": "hb",
    "localhost,me@b,me@c": "hbc",
    "me@b:2,localhost": "bbh",
    "me@b,me@c": "bc",
    "me@shared,me@b,localhost": "hbh",
}


def prepare(site, hosts, seeds):
    drawn = {f"p{seed}": draw_program(seed, DISKS[hosts]) for seed in seeds}
    for seed in seeds:
        fill(site.project / f"p{seed}", seed)
    programs = {name: program for name, (program, _, _) in drawn.items()}
    (site.project / "programs.json").write_text(json.dumps(programs))
    shutil.copy(drawn_files.__file__, site.project)
    return drawn


@pytest.mark.parametrize("hosts", DISKS)
def test_each_worker_sees_what_it_sees_on_one_disk(site, hosts):
    first = 10**6 * SEED + 10**4 * list(DISKS).index(hosts)
    drawn = prepare(site, hosts, range(first, first + EXAMPLES))
    _, err = site.run(SCRIPT, hosts=hosts)
    for name, (program, seen, final) in drawn.items():
        for rank, expected in enumerate(seen):
            assert json.loads((site.homes / f"seen-{name}-{rank}").read_text()) == expected, program
        assert state(site.project / name) == final, program
    assert "have written" not in err and "already replaced" not in err
    # The next run finds nothing that was left behind, and gives the mirror the same files.
    assert "has not brought back" not in site.run("", hosts=hosts)[1]
    assert all(state(site.mirror() / name) == final for name, (_, _, final) in drawn.items())


@pytest.mark.parametrize("fault", ["launcher", "worker", "link", "everything"])
@pytest.mark.parametrize("seed", range(SEED, SEED + max(EXAMPLES // 6, 1)))
def test_a_fault_at_a_drawn_moment_loses_no_file_and_leaves_none_partial(site, fault, seed):
    """Only the worker on the other host changes files, so the user's are at our mercy alone."""
    draw = random.Random(f"{fault} {seed}")
    drawn = {f"p{n}": draw_program(100 * seed + n, "bb") for n in range(10)}
    versions = set()
    for number, (name, (program, _, _)) in enumerate(drawn.items()):
        for top in (site.project / name, site.homes / name):
            fill(top, 100 * seed + number)
        for step in (step for steps in program for step in steps):
            versions.update(state(site.homes / name).values())
            drawn_files.perform(site.homes / name, *step[1:])
            step[:2] = 1, step[1].replace("write", "replace")
        versions.update(state(site.homes / name).values())
        for steps in program:
            steps.append([0, "list", "."])
    before = {name: state(site.project / name) for name in drawn}
    programs = {name: program for name, (program, _, _) in drawn.items()}
    (site.project / "programs.json").write_text(json.dumps(programs))
    shutil.copy(drawn_files.__file__, site.project)

    with site.start(f"{SCRIPT}time.sleep(100)") as run:
        while not (site.homes / f"seen-p{draw.randrange(8)}-1").exists():
            assert run.poll() is None, run.communicate()
            time.sleep(0.002)
        time.sleep(draw.random() / 10)
        processes = {one: (one.environ(), one.cmdline()) for one in site.processes()}
        for process, (variables, words) in processes.items():
            is_far = variables["HOME"].endswith("/b")
            if {
                "launcher": process.pid == run.pid,
                "worker": "train.py" in words and variables.get("RANK") == "0",
                "link": is_far and "agent import main" in words[-1],
                "everything": True,
            }[fault]:
                process.send_signal(signal.SIGKILL)
        run.communicate(timeout=100)
    deadline = time.monotonic() + 60
    while site.processes() and fault != "link" and time.monotonic() < deadline:
        time.sleep(0.05)
    if fault == "everything":
        site.start("", hosts="localhost,me@c").communicate(timeout=100)

    assert not [path for path in site.project.rglob("*") if path.is_symlink()]
    now = {path: one for path, one in state(site.project).items() if one and "/" in path}
    found = {one for path, one in now.items() if "__pycache__" not in path}
    # A worker that is killed may leave a part of its own file, as it does on one disk.
    partial = [path for path, one in now.items() if one in found - versions]
    assert len(partial) <= (fault == "worker"), partial
    users = {one for files in before.values() for one in files.values() if one}
    assert users <= found
    assert not list(Path(site.project, ".arignote").glob("awaited*"))
