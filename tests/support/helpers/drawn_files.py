"""Generate and run random sequences of file operations, for testing file synchronization.

A program is a list of rounds separated by barriers, and a round is a list of steps. Within a round,
no worker touches a path that another worker changes, so a single process can compute the only
correct result. A simulated user also takes part, from an unpatched process. See `drawn_user` for
race conditions.
"""

import hashlib
import os
import random
import shutil
import time
from pathlib import Path
from tempfile import TemporaryDirectory

NAMES = ("a", "b.pt", "c d", "é", "e.json", "f.safetensors")
SIZES = (0, 7, 7, 300, 200_000, 1_100_000, 1_100_000)
"""Files of the largest size are transferred lazily if they are named like checkpoints."""
USER = -1
"""The user's rank in a program."""


class Rounds:
    """Synchronizes the simulated user with the workers' barriers through marker files.

    Args:
        idle: called while this process waits.
    """

    def __init__(self, folder, name, idle=lambda: None):
        self._folder, self._name, self._idle = Path(folder), name, idle
        self._finished = 0

    def _mark(self, kind, number):
        return self._folder / f"{self._name}-{kind}-{number}"

    def _wait_for(self, mark):
        deadline = time.monotonic() + 300
        while not mark.exists():
            assert time.monotonic() < deadline, f"{mark.name} has not come"
            self._idle()
            time.sleep(0.002)

    def of_worker(self, count, rank, barrier):
        """Yield the numbers of the rounds, and end each with a barrier."""
        for number in range(count + 1):
            if self._folder.exists():  # It is enough that worker 0 sees the folder.
                self._mark("begun", number).touch()
            if number < count:
                yield number
                if rank == 0:
                    self._wait_for(self._mark("may-end", number))
                barrier()

    def wait_for(self, number):
        """Wait until some worker has begun a round."""
        self._wait_for(self._mark("begun", number))

    def let_end(self, number):
        self._mark("may-end", number).touch()

    def finished(self):
        """Return the number of barriers from which some worker has returned."""
        while self._mark("begun", self._finished + 1).exists():
            self._finished += 1
        return self._finished


def contents(seed, size):
    """Return random bytes followed by their hash, so that truncation can be detected."""
    data = random.Random(seed).randbytes(size)
    return data + hashlib.md5(data).digest()


def fill(top, seed):
    """Create the files that the user has before the run."""
    draw = random.Random(seed)
    for path in ("a", "b.pt", "e.json/a", "e.json/b.pt", "c d/é/a"):
        Path(top, path).parent.mkdir(parents=True, exist_ok=True)
        Path(top, path).write_bytes(contents(f"{seed} {path}", draw.choice(SIZES)))


def depot_of(top):
    """Return a directory next to `top` that programs move directories into and out of.

    If `top` is a symlink, the two directories are under different roots.
    """
    return Path(f"{top}-depot")


def state(top):
    """Map each path under `top` to its hash, or to None for a directory."""
    return {
        str(path.relative_to(top)): None if path.is_dir() else _hash(path)
        for path in sorted(Path(top).rglob("*"))
    }


def perform(top, operation, *arguments):
    """Perform one file operation and return its result, which is None except for read and list."""
    path = Path(top, arguments[0])
    if operation == "write":
        path.write_bytes(contents(*arguments[1:]))
    elif operation == "replace":
        path.with_name(f"{path.name}.tmp").write_bytes(contents(*arguments[1:]))
        path.with_name(f"{path.name}.tmp").replace(path)
    elif operation == "append":
        with path.open("ab") as file:
            file.write(contents(*arguments[1:]))
    elif operation == "mkdir":
        path.mkdir()
    elif operation == "rename":
        path.replace(Path(top, arguments[1]))
    elif operation == "copy":
        (shutil.copytree if path.is_dir() else shutil.copy)(path, Path(top, arguments[1]))
    elif operation == "move out":
        path.rename(depot_of(top) / arguments[1])
    elif operation == "move in":
        (depot_of(top) / arguments[1]).rename(path)
    elif operation == "remove":
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    elif operation == "read":
        return _hash(path) if path.exists() else None
    elif operation == "list":
        with os.scandir(path) as entries:
            return sorted([item.name, item.is_file() and item.stat().st_size] for item in entries)
    return None


def draw_program(
    seed, ranks, rounds=8, *, start=None, top_names=NAMES, has_depot=False, allows=None
):
    """Generate a random program, and return its rounds and the expected final state of the files.

    Each step in a round is a list of the rank, the expected result and the call.

    Args:
        start: a directory with the initial files, used instead of `fill`.
        top_names: the allowed names for new paths in the top directory.
        has_depot: whether directories also move to `depot_of(top)` and back.
        allows: given a rank, a call and the top folder, returns whether that step may be drawn.
    """
    draw, program, removed = random.Random(seed), [], []
    with TemporaryDirectory() as folder:
        depot_of(top := Path(folder, "top")).mkdir()
        shutil.copytree(start, top) if start else fill(top, seed)
        for _ in range(rounds):
            program.append([])
            claims = []
            for _ in range(draw.randint(2, 14)):
                rank, call = draw.choice(ranks), _draw_call(draw, top, top_names)
                if has_depot and draw.random() < 0.25:
                    call = _draw_move(draw, top, removed) or call
                has_two = call[0] in ("rename", "copy", "move out", "move in")
                touched = call[1:3] if has_two else call[1:2]
                changes = call[0] not in ("read", "list")
                is_race = any(
                    other != rank and (changes or writes) and _overlap(path, claimed)
                    for other, claimed, writes in claims
                    for path in touched
                )
                if not is_race and (allows is None or allows(rank, call, top)):
                    program[-1].append([rank, perform(top, *call), call])
                    removed += call[1:2] if call[0] in ("remove", "rename", "move out") else []
                    claims += [(rank, path, changes) for path in touched]
        return program, state(top)


def run_worker(top, program, rounds, rank, barrier):
    """Run one worker's steps of a program and check their results."""
    for number in rounds.of_worker(len(program), rank, barrier):
        run_round(top, program, number, rank)


def run_user(top, program, rounds):
    """Run the simulated user's steps of a program and check their results."""
    for number in range(len(program)):
        rounds.wait_for(number)
        run_round(top, program, number, USER)
        rounds.let_end(number)


def history(program):
    """Format the steps of a program that modify files, for use in a failure message."""
    return "\n".join(
        f"round {number}, rank {rank}: {call}"
        for number, steps in enumerate(program)
        for rank, _, call in steps
        if call[0] not in ("read", "list")
    )


def run_round(top, program, number, rank):
    """Run the steps that one rank has in a round."""
    for _, expected, call in (step for step in program[number] if step[0] == rank):
        try:
            seen = perform(top, *call)
        except OSError as error:
            seen = error
        assert seen == expected, (
            f"{Path(top).name}, round {number}, rank {rank}: {call} gives {seen} instead of "
            f"{expected}, after\n{history(program[: number + 1])}"
        )


def _draw_move(draw, top, removed):
    """Pick a random step that moves a directory out of `top`, or back to a removed path."""
    folders = [str(path.relative_to(top)) for path in sorted(top.rglob("*")) if path.is_dir()]
    steps = [["move out", folder, f"depot {draw.randrange(10**6)}"] for folder in folders]
    free = [path for path in removed if (top / path).parent.is_dir() and not (top / path).exists()]
    if free and (stored := sorted(path.name for path in depot_of(top).iterdir())):
        steps = [*steps[:1], *(["move in", path, draw.choice(stored)] for path in free)]
    return steps and draw.choice(steps)


def _draw_call(draw, top, top_names):
    found = {str(path.relative_to(top)): path.is_file() for path in sorted(Path(top).rglob("*"))}
    files = [path for path in found if found[path]]
    folders = ["."] + [path for path in found if not found[path]]
    folder = draw.choice(folders)
    free = os.path.normpath(f"{folder}/{draw.choice(top_names if folder == '.' else NAMES)}")
    data = draw.randrange(10**6), draw.choice(SIZES)
    steps = [["list", draw.choice(folders)]]
    if free not in folders:
        steps += [["write", free, *data], ["replace", free, *data], ["read", free]]
    if free not in found:
        steps += [["mkdir", free]]
        if others := [folder for folder in folders if not _overlap(folder, free)]:
            steps += [[draw.choice(("rename", "rename", "copy")), draw.choice(others), free]]
    if files:
        file = draw.choice(files)
        steps += [["read", file]] * 3 + [["write", file, *data], ["append", file, *data]]
        if free not in (*folders, file):
            steps += [[operation, file, free] for operation in ("rename", "rename", "copy")]
        steps += [["remove", draw.choice(list(found))]]
    return draw.choice(steps)


def _overlap(one, other):
    return Path(one).is_relative_to(other) or Path(other).is_relative_to(one)


def _hash(path):
    return hashlib.md5(path.read_bytes()).hexdigest()
