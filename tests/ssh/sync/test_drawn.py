"""Drawn programs and their user see what they see on one disk, and a fault costs no file."""

import hashlib
import json
import os
import random
import shutil
import subprocess
import time
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path

import drawn_files
import drawn_user
import psutil
import pytest
from drawn_files import USER, Rounds, draw_program, fill, history, run_user, state
from drawn_user import User
from limits import WAIT_SECONDS

SEED = int(os.environ.get("ARIGNOTE_HABIT_SEED", "0"))
EXAMPLES = int(os.environ.get("ARIGNOTE_HABIT_EXAMPLES", "12"))
PROGRAMS = """
import json
from drawn_files import Rounds, run_worker
for name, (program, _) in json.loads(Path("programs.json").read_text()).items():
    run_worker(name, program, Rounds(os.environ["HOMES"], name), rank, barrier)
"""
FINAL_STATES = """
import json
from drawn_files import history, state
for name, (program, final) in json.loads(Path("programs.json").read_text()).items():
    assert not (wrong := state(name).items() ^ final.items()), (name, wrong, history(program))
"""
TRAININGS = """
from drawn_files import Rounds
from drawn_user import train
for name in sys.argv[1:]:
    rounds = Rounds(os.environ["HOMES"], name)
    train(name, name, rounds, rank, barrier, in_place=Path.home().name == "b")
"""
BESIDE = """
import json
from drawn_files import Rounds, run_worker
name, program = json.loads(Path(f"{os.environ['HOMES']}/program.json").read_text())
def barrier_after_shell():
    # Neither a variable nor a pattern in a shell's line is a request for a file.
    os.system(f": $HOME '{sys.argv[2]}'*"), os.system(f": '{sys.argv[2]}'*"), barrier()
run_worker(Path(sys.argv[2]).parent, program, Rounds(os.environ["HOMES"], name), rank, barrier_after_shell)
"""  # noqa: E501
SIBLINGS = ("run", "run", "run.pt", "run_state.json", "run-last", "run notes", "run2", "run.é")
WORKERS = {
    "localhost,me@b": 2,
    "localhost,me@b,me@c": 3,
    "me@b:2,localhost": 3,
    "me@b,me@c": 2,
    "me@shared,me@b,localhost": 3,
}


def names_for(hosts, count):
    """Return the folders of some programs, whose names are also their seeds."""
    return [f"p{SEED}-{list(WORKERS).index(hosts)}-{number}" for number in range(max(count, 1))]


def prepare(site, names, ranks, outside=None, has_depot=False):
    """Every second program's folder is a link into `outside`, where it has a sibling."""
    drawn = {name: draw_program(name, ranks, has_depot=has_depot) for name in names}
    for number, name in enumerate(names):
        if outside and number % 2:
            (site.project / name).symlink_to(outside / name)
            (outside / name).mkdir(), (outside / f"{name}-SIBLING").write_text("SIBLING")
        fill(site.project / name, name)
        drawn_files.depot_of(site.project / name).mkdir()
    (site.project / "programs.json").write_text(json.dumps(drawn))
    return drawn


@contextmanager
def running(site, script, **given):
    """Yield a run and a maker of its `Rounds`, and wait for its end. Its stderr is `run.log`."""
    for module in (drawn_files, drawn_user):
        shutil.copy(module.__file__, site.project)
    log = site.homes / "run.log"

    def check_run():
        assert run.poll() is None, log.read_text()

    with log.open("w") as file, site.start(script, stdout=file, stderr=file, **given) as run:
        try:
            yield run, lambda name: Rounds(site.homes, name, check_run)
            run.wait()
        except BaseException:
            kill(site.processes)
            raise


def kill(find_processes, meanwhile=lambda: None):
    """Stop all before any is killed, so that none sees the end of another, as in a power cut."""
    stopped = set()
    while new := set(find_processes()) - stopped:
        stopped |= new
        for process in new:
            with suppress(psutil.NoSuchProcess):
                process.suspend()
    meanwhile()
    for process in stopped:
        with suppress(psutil.NoSuchProcess):
            process.kill()


def victims(site, run, fault):
    for process in site.processes():
        with suppress(psutil.Error):
            variables, words = process.environ(), process.cmdline()
            is_far = variables.get("HOME", "").endswith("/b")
            if {
                "launcher": process.pid == run.real_pid,
                "worker": "train.py" in words and variables.get("RANK") == "0",
                "link": is_far and "agent import main" in " ".join(words),
                "host": is_far,
                "everything": True,
            }[fault]:
                yield process


@pytest.mark.parametrize(
    "hosts",
    [
        pytest.param(hosts, marks=[pytest.mark.slow] if hosts.count(",") > 1 else [])
        for hosts in WORKERS
    ],
)
def test_the_workers_and_the_user_see_what_they_see_on_one_disk(site, disk, hosts):
    # A host that shares the working folder would need `--copy` for the outside ones.
    outside = None if "shared" in hosts else disk
    drawn = prepare(
        site,
        names_for(hosts, 2 * EXAMPLES // 3),
        [*range(WORKERS[hosts]), USER],
        outside,
        has_depot=True,
    )
    with running(site, PROGRAMS, hosts=hosts) as (run, rounds):
        for name, (program, _) in drawn.items():
            run_user(site.project / name, program, rounds(name))
            fill(disk / f"SIBLING-of-{name}", name)
    log = (site.homes / "run.log").read_text()
    assert run.returncode == 0, log
    assert b"SIBLING" not in site.traces_on()
    # Nothing conflicts, so only the user's own files may be kept aside.
    assert not list(site.project.glob(".arignote/aside/*/*[bc]")), log
    assert not site.processes() and not list(site.temporary.iterdir())
    for name, (program, final) in drawn.items():
        assert state(site.project / name) == final, f"{name}\n{history(program)}"
    # The next run finds nothing that was left behind, and shows all workers the same files.
    assert "interrupted run" not in site.run(FINAL_STATES, hosts=hosts)[1]


def is_excluded(path):
    return not {"b.pt", "e.json"}.isdisjoint(Path(path).parts)


def needs_no_excluded_file(call, top):
    """A remote worker may create and overwrite excluded paths, but cannot see what is there."""
    operation, path, *rest = call
    if operation in ("write", "replace", "mkdir"):
        return True
    below = (str(one.relative_to(top)) for one in (top / path).rglob("*"))
    return not any(map(is_excluded, [path, *below])) and (
        operation != "copy" or not is_excluded(rest[0])
    )


def secrets_and_backups(model, program, far):
    """Return the hashes that the rank `far` must never get, and those that need a backup."""
    seen = set(state(model).values())
    public = {digest for path, digest in state(model).items() if not is_excluded(path)}
    of_user, replaced = seen - public, set()
    for rank, _, (operation, path, *rest) in (step for steps in program for step in steps):
        before = state(model).get(path)
        drawn_files.perform(model, operation, path, *rest)
        now = state(model)
        is_saved = operation in ("write", "replace")
        if rank == far and is_saved and is_excluded(path) and before in of_user - public:
            replaced.add(before)
        # A copy counts as a file of this run, and a temporary name is not excluded.
        of_user -= {d for p, d in now.items() if operation == "copy" and p.startswith(rest[0])}
        if is_saved and (rank == far or operation == "replace"):
            public.add(now[path])
        public |= {digest for path, digest in now.items() if not is_excluded(path)}
        seen |= set(now.values())
    empty = hashlib.md5(drawn_files.contents(0, 0)).hexdigest()
    return seen - public - {empty}, replaced - {empty}


@pytest.mark.parametrize(("hosts", "far"), [("localhost,me@b", 1), ("me@b,localhost", 0)])
def test_excluded_files_are_never_sent_and_remote_writes_to_them_lose_nothing(site, hosts, far):
    def allows(rank, call, top):
        return rank != far or needs_no_excluded_file(call, top)

    names = [f"p{SEED}-excluded-{far}-{number}" for number in range(EXAMPLES)]
    drawn = {name: draw_program(name, [0, 1, far, USER], allows=allows) for name in names}
    (site.project / "programs.json").write_text(json.dumps(drawn))
    (site.project / ".arignoteignore").write_text("b.pt\ne.json\n")
    secrets, backups = {}, set()
    for name, (program, _) in drawn.items():
        fill(site.project / name, name), fill(site.homes / name, name)
        secrets[name], replaced = secrets_and_backups(site.homes / name, program, far)
        backups |= replaced
    assert backups and any(secrets.values())
    with running(site, PROGRAMS, hosts=hosts) as (run, rounds):
        for name, (program, _) in drawn.items():
            for number in range(len(program)):
                rounds(name).wait_for(number)
                assert not hashes_in(site.mirror() / name) & secrets[name], history(program)
                drawn_files.run_round(site.project / name, program, number, USER)
                rounds(name).let_end(number)
    log = (site.homes / "run.log").read_text()
    assert run.returncode == 0, log
    assert not hashes_in(site.homes / "b") & set().union(*secrets.values())
    for name, (program, final) in drawn.items():
        assert state(site.project / name) == final, f"{name}\n{history(program)}\n{log}"
    assert backups <= hashes_in(site.project / ".arignote/aside"), log
    assert "interrupted run" not in site.run("", hosts=hosts)[1]
    assert not [path for path in site.mirror().rglob("*") if is_excluded(path.name)]


def hashes_in(top):
    found = set()
    for folder, _, names in os.walk(top):
        for name in names:
            with suppress(OSError):
                found.add(hashlib.md5(Path(folder, name).read_bytes()).hexdigest())
    return found


def may_leave(model, program, far):
    """Run a program in one folder; yield for each round the hashes that `far` ranks may get."""
    named, allowed = {"run"}, set()
    for steps in program:
        versions = set(state(model).items())
        for rank, _, (operation, path, *rest) in steps:
            if rank in far and operation in ("read", "copy"):
                asked = (p for p in state(model).items() if Path(p[0]).is_relative_to(path))
                allowed |= {digest for _, digest in asked}
            drawn_files.perform(model, operation, path, *rest)
            versions |= state(model).items()
            if rank != USER and operation not in ("read", "list", "remove"):
                named.add(Path(rest[0] if operation in ("rename", "copy") else path).parts[0])
        allowed |= {digest for path, digest in versions if Path(path).parts[0] in named}
        yield set(allowed)


@pytest.mark.parametrize(
    ("hosts", "far"),
    [
        ("localhost,me@b", [1]),
        ("me@b,localhost", [0]),
        pytest.param("me@b,me@c,localhost", [0, 1], marks=pytest.mark.slow),
    ],
)
@pytest.mark.parametrize("seed", range(SEED, SEED + max(EXAMPLES // 12, 1)))
def test_every_run_shares_what_the_script_uses_beside_its_path_and_no_more(
    site, disk, hosts, far, seed
):
    """The first run creates `run`. The user has files whose names begin like it, and edits them."""
    for number, name in enumerate(("run notes", "run2", "run.é", "run of mine", "run_private")):
        fill(disk / name, f"{seed} {name}") if number % 2 else (disk / name).write_text(name)
    shutil.copytree(disk, model := site.homes / "model")
    ranks, allowed, checked = [*range(hosts.count(",") + 1), USER], set(), set()
    for name in (f"run {number} of {hosts} {seed}" for number in range(3)):
        program, final = draw_program(name, ranks, 5, start=model, top_names=SIBLINGS)
        (site.homes / "program.json").write_text(json.dumps([name, program]))
        for mark in site.homes.glob("barrier*"):
            mark.unlink()
        rounds_allowed = list(may_leave(model, program, far))
        with running(site, BESIDE, hosts=hosts, arguments=["--out", f"{disk}/run"]) as (
            run,
            rounds,
        ):
            for number in range(len(program)):
                rounds(name).wait_for(number)
                drawn_files.run_round(disk, program, number, USER)
                rounds(name).let_end(number)
                rounds(name).wait_for(number + 1)
                # The workers may be in the next round by now.
                allowed |= rounds_allowed[min(number + 1, len(program) - 1)]
                assert not outside_files_on(site.homes / "b") - allowed, history(program)
        assert run.returncode == 0, (site.homes / "run.log").read_text()
        assert state(disk) == final, history(program)
        assert not outside_files_on(site.homes / "b") - allowed, history(program)
        checked |= set(final.values()) - allowed
    assert checked, "all files were allowed to leave"


def outside_files_on(home):
    found = set()
    for folder, _, names in os.walk(home / ".cache/arignote/mirrors"):
        for path in (Path(folder, name) for name in names if "/work/only here" in folder):
            with suppress(OSError):
                data = path.read_bytes()
                # A file that a worker is just writing is no version yet.
                if data[-16:] == hashlib.md5(data[:-16]).digest() or data.startswith(b"run"):
                    found.add(hashlib.md5(data).hexdigest())
    return found


@pytest.mark.parametrize(
    ("hosts", "loses_host"),
    [
        ("localhost,me@b", False),
        ("me@b,me@c", False),
        ("localhost,me@b,me@c", True),
        ("me@b:2,localhost", True),
    ],
)
def test_a_user_finds_whole_files_and_all_that_a_barrier_has_saved(site, hosts, loses_host):
    def lose_host():
        # Without its home, the stand-in for ssh finds no such host.
        home = site.homes / "b"
        kill(lambda: victims(site, run, "host"), lambda: home.rename(home.with_name("lost")))

    names, users = names_for(hosts, EXAMPLES // 6), []
    with running(site, TRAININGS, hosts=hosts, arguments=names) as (run, rounds):
        for name in names:
            user = User(site.project / name, site.homes / name, name, rounds(name), WORKERS[hosts])
            user.work(lose_host if loses_host and name == names[-1] else None)
            users.append(user)
    assert (run.returncode != 0) == loses_host, (site.homes / "run.log").read_text()
    for user in users:
        user.look(has_ended_well=not loses_host)


@pytest.mark.parametrize("seed", range(SEED, SEED + max(EXAMPLES // 6, 1)))
def test_somebody_who_deletes_parts_of_the_cache_destroys_no_file(site, disk, seed):
    draw = random.Random(seed)
    drawn = prepare(site, [f"p{seed}-cache-{number}" for number in range(4)], [0, 1], disk)
    tops, goes_on = [site.project / name for name in drawn], site.homes / "goes on"
    waits = f"while not os.path.exists({str(goes_on)!r}): time.sleep(0.01)\nbarrier()"
    with running(site, PROGRAMS + waits) as (run, rounds):
        for name, (program, _) in drawn.items():
            run_user(site.project / name, program, rounds(name))
        rounds(name).wait_for(len(program))
        before = contents_in(*tops)
        cached = sorted((site.homes / "b/.cache/arignote/mirrors").glob("*/work/*/p*/**/*"))
        # With every other seed, the records go too.
        records = sorted(site.homes.glob("b/**/record.json")) if seed % 2 else []
        for path in [
            *draw.sample(records, len(records) // 2),
            *draw.sample(cached, len(cached) // 2),
        ]:
            subprocess.run(["rm", "-rf", path], check=True)
        goes_on.touch()
    found = contents_in(*tops, site.project / ".arignote/aside")
    assert not Counter(before.values()) - Counter(found.values()), (
        site.homes / "run.log"
    ).read_text()
    assert seed % 2 or (run.returncode == 0 and found.keys() != before.keys())


def contents_in(*folders):
    paths = (path for folder in folders for path in folder.rglob("*"))
    return {path: path.read_bytes() for path in paths if path.is_file()}


@pytest.mark.parametrize("fault", ["launcher", "worker", "link", "everything"])
@pytest.mark.parametrize("seed", range(SEED, SEED + max(EXAMPLES // 6, 1)))
def test_a_fault_at_a_drawn_moment_loses_no_file_and_leaves_none_partial(site, fault, seed):
    """Only the worker on the other host changes files, so the user's are at our mercy alone."""
    draw = random.Random(f"{fault} {seed}")
    drawn = prepare(site, [f"p{seed}-{fault}-{number}" for number in range(4)], [1])
    tops = [site.project / name for name in drawn]
    of_user = contents_in(*tops)
    versions = set(of_user.values())
    for name, (program, _) in drawn.items():
        fill(site.homes / name, name)
        for number, steps in enumerate(program):
            Rounds(site.homes, name).let_end(number)
            for _, _, call in steps:
                drawn_files.perform(site.homes / name, *call)
                if call[0] in ("write", "replace", "append"):
                    versions.add((site.homes / name / call[1]).read_bytes())

    with running(site, f"{PROGRAMS}time.sleep(3600)") as (run, rounds):
        rounds(draw.choice(tops[:-1]).name).wait_for(draw.randrange(8))
        time.sleep(draw.random() / 10)
        kill(lambda: victims(site, run, fault))
    deadline = time.monotonic() + WAIT_SECONDS
    while site.processes() and fault != "link" and time.monotonic() < deadline:
        time.sleep(0.05)

    assert "AssertionError" not in (site.homes / "run.log").read_text()
    assert not [path for path in site.project.rglob("*") if path.is_symlink()]
    found = contents_in(*tops, site.project / ".arignote/aside")
    # A worker that is ended may leave a part of its own file, as it does on one disk.
    partial = [path for path, data in found.items() if data not in versions]
    assert len(partial) <= (1 if fault == "worker" else 0), partial
    # A file to which the worker has appended still has the user's bytes.
    lost = [
        path
        for path, old in of_user.items()
        if not any(data.startswith(old) for data in found.values())
    ]
    assert not lost
