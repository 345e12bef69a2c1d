"""Drawn programs that write, append, read, list, rename and remove files between barriers.

A program is a list of rounds, and a round a list of (rank, operation, arguments). Within a round,
no worker touches what another one changes, so one process can run it and get the only right result.
No host writes over a file that another host has written, which is the exception of the contract.
"""

import hashlib
import os
import random
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

NAMES = ("a", "b.pt", "c d", "é", "e.json")
SIZES = (0, 7, 7, 300, 200_000, 700_000)


def contents(seed, size):
    """Return bytes that show whether they are whole: they end with their own hash."""
    data = random.Random(seed).randbytes(size)
    return data + hashlib.md5(data).digest()


def fill(top, seed):
    """Create the files that the user has before the run."""
    draw = random.Random(seed)
    for path in ("a", "b.pt", "e.json/a", "e.json/b.pt", "c d/é/a"):
        Path(top, path).parent.mkdir(parents=True, exist_ok=True)
        Path(top, path).write_bytes(contents(f"{seed} {path}", draw.choice(SIZES)))


def state(top):
    """Return the hash of each file, and None for each folder."""
    return {
        str(path.relative_to(top)): None if path.is_dir() else _hash(path)
        for path in sorted(Path(top).rglob("*"))
    }


def perform(top, operation, *arguments):
    """Return what the worker sees."""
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
    elif operation == "remove":
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    elif operation == "read":
        return _hash(path) if path.exists() else None
    elif operation == "list":
        with os.scandir(path) as entries:
            return sorted([one.name, one.is_file() and one.stat().st_size] for one in entries)
    return None


def draw_program(seed, hosts, rounds=8):
    """Return the rounds, what each worker must see, and the final state.

    Args:
        hosts: the disk of each worker.
    """
    draw, program, seen = random.Random(seed), [], [[] for _ in hosts]
    writers = {}
    with TemporaryDirectory() as top:
        fill(top, seed)
        for _ in range(rounds):
            program.append([])
            claims = []
            for _ in range(draw.randint(2, 12)):
                rank = draw.randrange(len(hosts))
                step = _draw_step(draw, top)
                touched = step[1:3] if step[0] == "rename" else step[1:2]
                changes = step[0] not in ("read", "list")
                is_race = any(
                    other != rank and (changes or writes) and _overlap(one, path)
                    for other, path, writes in claims
                    for one in touched
                )
                is_writing = step[0] in ("write", "replace", "append", "rename")
                there = (host for path, host in writers.items() if _overlap(path, touched[-1]))
                if is_race or (is_writing and set(there) - {hosts[rank]}):
                    continue
                before = state(top)
                seen[rank].append(perform(top, *step))
                claims += [(rank, path, changes) for path in touched]
                program[-1].append([rank, *step])
                after = state(top)
                new = {path for path in after if after[path] and path not in before}
                new |= {touched[-1]} if is_writing and after[touched[-1]] else set()
                writers |= dict.fromkeys(new, hosts[rank])
            # Until here, a path that was removed and is written again would count as replaced.
            writers = {path: host for path, host in writers.items() if Path(top, path).is_file()}
        return program, seen, state(top)


def run_program(top, program, rank, barrier):
    """Run one worker's part, and return what it has seen."""
    seen = []
    for steps in program:
        seen += [perform(top, *step) for worker, *step in steps if worker == rank]
        barrier()
    return seen


def _draw_step(draw, top):
    found = state(top)
    files = [path for path in found if found[path]]
    folders = ["."] + [path for path in found if not found[path]]
    free = os.path.normpath(f"{draw.choice(folders)}/{draw.choice(NAMES)}")
    data = draw.random(), draw.choice(SIZES)
    steps = [["list", draw.choice(folders)]]
    if free not in folders:
        steps += [["write", free, *data], ["replace", free, *data], ["read", free]]
    if free not in found:
        steps += [["mkdir", free]]
        steps += [["rename", one, free] for one in folders[1:] if not _overlap(one, free)][:1]
    if files:
        file = draw.choice(files)
        steps += [["read", file]] * 3 + [["write", file, *data], ["append", file, *data]]
        steps += [["rename", file, free]] * 2 * (free not in folders and free != file)
        steps += [["remove", draw.choice(list(found))]]
    return draw.choice(steps)


def _overlap(one, other):
    return Path(one).is_relative_to(other) or Path(other).is_relative_to(one)


def _hash(path):
    return hashlib.md5(path.read_bytes()).hexdigest()
