"""Simulate a user who randomly modifies checkpoints while workers save and rotate them.

These are races, so no single result is right. But whenever the user looks, each file is whole, and
what was saved before the last finished barrier is there.

    step-N/shard-RANK.pt    written once, in round N; worker 0 removes an odd step two rounds later
    last-RANK.pt            written over in each round
    best-RANK.pt            written over in each round, and also modified by the user
    train.log               everybody appends lines
"""

import os
import random
import re
import shutil
import time
from collections import Counter, defaultdict
from contextlib import suppress
from functools import lru_cache
from itertools import count, product
from pathlib import Path

from drawn_files import SIZES, contents

ROUNDS = 8
_NOTES = re.compile(rb"(note \d+\n)*")


@lru_cache(maxsize=128)
def _version(seed, kind, step, rank):
    title = f"{kind} {step} {rank}\n"
    key = f"{seed} {title}"
    return title.encode() + contents(key, random.Random(key).choice(SIZES))


def _pause(draw):
    time.sleep(draw.choice((0, 0, 0.002, 0.01, 0.05)))


def _append(path, data, flags=0):
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_APPEND | flags, 0o644), "wb") as file:
        file.write(data)


def train(top, seed, rounds, rank, barrier, *, in_place):
    """Save and rotate checkpoints as one worker of the simulated training run.

    Args:
        in_place: write without a temporary file, which exposes partial files on the user's disk.
    """
    draw = random.Random(f"{seed} {rank}")

    def save(path, data):
        written = path if in_place else path.with_suffix(".tmp")
        # As on one disk, a save fails if the user has just taken its folder away.
        for _ in range(20):
            with suppress(FileNotFoundError, FileExistsError):
                path.parent.mkdir(parents=True, exist_ok=True)
                with written.open("wb", buffering=0) as file:
                    file.write(data[: len(data) // 2])
                    _pause(draw)
                    file.write(data[len(data) // 2 :])
                if not in_place:
                    written.replace(path)
                return
        raise AssertionError(f"worker {rank} cannot save {path}")

    for step in rounds.of_worker(ROUNDS, rank, barrier):
        save(Path(top, f"step-{step}/shard-{rank}.pt"), _version(seed, "shard", step, rank))
        # The second save may happen while the first is still being transferred.
        for kind in ("last", "best", "last"):
            save(Path(top, f"{kind}-{rank}.pt"), _version(seed, kind, step, rank))
        _append(Path(top, "train.log"), f"step {step} of {rank}\n".encode(), os.O_CREAT)
        if rank == 0 and step % 2:
            shutil.rmtree(Path(top, f"step-{step - 2}"), ignore_errors=True)


class User:
    """A simulated user who copies, moves, appends to and deletes files in the directory `top`.

    Args:
        outside: a new folder on the same disk, outside of the working folder.
    """

    def __init__(self, top, outside, seed, rounds, workers):
        self._top, self._outside, self._seed, self._rounds = top, outside, seed, rounds
        self._ranks, self._draw, self._numbers = range(workers), random.Random(seed), count()
        self._history, self._lines = [], []
        self._places = {step: [top / f"step-{step}"] for step in range(ROUNDS)}
        """The folders in which the shards of a step may be. A deleted step has no entry."""
        self._rescued = set()
        """The steps that were moved after their barrier and before their rotation."""
        self._notes = defaultdict(bytes)
        outside.mkdir()

    def work(self, lose_host=None):
        """Perform random actions in every round, or stop in a random round and call `lose_host`."""
        draw = self._draw
        last = draw.randrange(2, ROUNDS - 1) if lose_host else ROUNDS - 1
        for step in range(last + 1):
            self._rounds.wait_for(step)
            actions = draw.choices([self._copy, self._delete, *[self._move, self._note] * 2], k=3)
            # What comes after `let_end` may run beside the barrier, or beside the next round.
            actions += [self._rounds.let_end, lambda _: self.look(), lambda _: self.look()]
            for action in draw.sample(actions, len(actions)):
                _pause(draw)
                action(step)
        if lose_host:
            _pause(draw)
            lose_host()

    def look(self, *, has_ended_well=False):
        """Assert that all checkpoints are intact and that no saved file or log entry is lost."""
        saved = self._rounds.finished()
        found = self._read(self._top) | self._read(self._outside)
        if has_ended_well:
            for aside in self._top.parent.glob(f".arignote/aside/**/{self._top.name}"):
                found |= self._read(aside)
                self._check(not (aside / "train.log").exists(), "the log has had a conflict")
        for step, rank in product(self._places.keys() & range(saved), self._ranks):
            if self._may_be_rotated(step) and step not in self._rescued:
                continue
            places, shard = self._places[step], ("shard", step, rank, self._notes[step, rank])
            is_there = shard in (found.get(place / f"shard-{rank}.pt") for place in places)
            # A file in transit to a moved directory may only appear as a backup after the run.
            if step not in self._rescued and any(place.parent == self._outside for place in places):
                is_there = shard in found.values() or not has_ended_well
            self._check(is_there, f"{shard} is missing after {saved} barriers")
        if not saved:
            return
        for rank in self._ranks:
            last = found.get(self._top / f"last-{rank}.pt")
            self._check(last and last[1] >= saved - 1, f"last-{rank}.pt: {last} in round {saved}")
        lines = Counter((self._top / "train.log").read_text().splitlines())
        of_workers = [f"step {step} of {rank}" for step, rank in product(range(saved), self._ranks)]
        for line in of_workers + self._lines:
            self._check(lines[line] == 1, f"the log has '{line}' {lines[line]} times")

    def _check(self, holds, problem):
        assert holds, "\n".join([f"{self._top}: {problem}, after", *self._history])

    def _may_be_rotated(self, step):
        return step % 2 == 1 and self._rounds.finished() >= step + 2

    def _read(self, top):
        """Check each checkpoint under `top`, and return its kind, step, rank and appended text."""
        found = {}
        for path in (Path(folder, name) for folder, _, names in os.walk(top) for name in names):
            self._check(not path.is_symlink(), f"{path} is a link")
            if path.suffix != ".pt":
                continue
            with suppress(FileNotFoundError):
                data = path.read_bytes()
                problem = f"{path} is not whole: {len(data)} bytes, {data[:12]} to {data[-12:]}"
                self._check(title := re.match(rb"(\w+) (\d+) (\d+)\n", data), problem)
                key = title[1].decode(), int(title[2]), int(title[3])
                whole = _version(self._seed, *key)
                notes = data[len(whole) :]
                self._check(data.startswith(whole) and _NOTES.fullmatch(notes), problem)
                found[path] = (*key, notes)
        return found

    def _choose(self, action, step):
        """Pick a recent step at random, log the action, and return the step and its directory."""
        chosen = max(step - self._draw.choice((0, 0, 1, 2)), 0)
        folder = self._top / f"step-{chosen}"
        names = [name for _, _, names in os.walk(folder) for name in names]
        self._history.append(f"round {self._rounds.finished()}: {action}, step-{chosen} {names}")
        return chosen, folder

    def _copy(self, step):
        _, folder = self._choose("copy", step)
        backup = self._outside / "backup"
        with suppress(FileNotFoundError, shutil.Error):
            shutil.copytree(folder, backup, symlinks=True)
        self._read(backup)
        # A copy that stayed could hide the loss of its original.
        shutil.rmtree(backup, ignore_errors=True)

    def _move(self, step):
        target = self._draw.choice((self._top, self._outside)) / f"kept-{next(self._numbers)}"
        step, folder = self._choose(f"move to {target.parent.name}/{target.name}", step)
        is_complete = step < self._rounds.finished() and self._places.get(step) == [folder]
        with suppress(FileNotFoundError):
            folder.rename(target)
            if is_complete and not self._may_be_rotated(step):
                self._rescued.add(step)
                self._places[step] = [target]
            elif step in self._places:
                self._places[step].append(target)

    def _note(self, step):
        rank, line = self._draw.choice(self._ranks), f"note {next(self._numbers)}"
        step, folder = self._choose(f"append '{line}' for worker {rank}", step)
        note = f"{line}\n".encode()
        with suppress(FileNotFoundError):
            _append(folder / f"shard-{rank}.pt", note)
            self._notes[step, rank] += note
        with suppress(FileNotFoundError):
            _append(self._top / f"best-{rank}.pt", note)
        with suppress(FileNotFoundError):
            _append(self._top / "train.log", note)
            self._lines.append(line)

    def _delete(self, step):
        step, folder = self._choose("delete", step)
        if folder.exists():
            self._check(step not in self._rescued, f"{folder.name} has come back")
            self._places.pop(step, None)
            # A worker on this disk may be adding a file.
            shutil.rmtree(folder, ignore_errors=True)
        (self._top / f"best-{self._draw.choice(self._ranks)}.pt").unlink(missing_ok=True)
