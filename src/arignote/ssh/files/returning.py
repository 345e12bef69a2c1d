"""Put the files that have come back into the user's folder, where nothing may be lost."""

from __future__ import annotations

import filecmp
import os
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from arignote.ssh.files.aside import Aside
from arignote.ssh.files.listing import Listing, Type, entry_at, is_same
from arignote.ssh.files.merge import Plan


class Arrived(NamedTuple):
    """What one disk has written, and the folder in which we have those files."""

    host: str
    written: Listing
    folder: Path


class Returned(NamedTuple):
    """The paths that `apply` has put in place, and those that it has kept aside."""

    placed: list[str]
    conflicts: list[str]
    deleted: list[str]
    replaced: list[str]


def apply(
    plan: Plan,
    disks: Sequence[Arrived],
    here: int,
    base: Listing,
    aside: Aside,
    *,
    may_be_torn: bool,
) -> Returned:
    """Carry out a plan. The only files that we replace are those that are still as in `base`.

    Args:
        base: the working folder as the hosts have got it.
        may_be_torn: whether a worker may have been ended while it wrote. Then the files that we
            replace are kept aside too.
    """
    root = disks[here].folder
    done = Returned([], [], [], [])
    times = _times_of_folders(plan, disks)

    def keep_aside(path: str, disk: Arrived) -> None:
        aside.keep(disk.folder / path, f"{disk.host}/{path}")

    for path in plan.deleted:
        entry = entry_at(root, path) if _has_only_folders_above(root, path) else None
        if entry is not None and entry.type == Type.FOLDER:
            with suppress(OSError):
                (root / path).rmdir()
        elif entry is not None:
            keep_aside(path, disks[here])
            done.deleted.append(path)
    for path, index in plan.losers:
        winner = disks[plan.winners[path]].folder / path
        if index == here and os.path.lexists(root / path) and not _is_equal(root / path, winner):
            keep_aside(path, disks[here])
            done.conflicts.append(path)
    others = [(path, index) for path, index in plan.losers if index != here]
    for path, index in [*sorted(plan.winners.items()), *others]:
        source, target = disks[index].folder / path, root / path
        if index == here or not os.path.lexists(source):
            continue
        is_reachable = _has_only_folders_above(root, path)
        if disks[index].written[path].type == Type.FOLDER:
            if is_reachable and not os.path.lexists(target):
                target.mkdir(parents=True)
            continue
        is_equal = is_reachable and _is_equal(source, target)
        # The user may have saved the file since we have listed the folder.
        is_free = not os.path.lexists(target) or (
            path in base and base[path].type != Type.FOLDER
            and is_same(entry_at(root, path), base[path])
        )  # fmt: skip
        if is_reachable and is_free and plan.winners[path] == index:
            target.parent.mkdir(parents=True, exist_ok=True)
            if may_be_torn and not is_equal and os.path.lexists(target):
                keep_aside(path, disks[here])
                done.replaced.append(path)
            elif target.is_symlink():
                target.unlink()
            shutil.move(source, target)
            done.placed.append(path)
        elif not is_equal:
            keep_aside(path, disks[index])
            done.conflicts.append(path)
    for path, time_ns in times.items():
        if _has_only_folders_above(root, f"{path}/*"):
            with suppress(OSError):
                os.utime(root / path, ns=(time_ns, time_ns))
    return done


def _times_of_folders(plan: Plan, disks: Sequence[Arrived]) -> dict[str, int]:
    """The Trainer deletes the checkpoint whose folder is the oldest, so the run's times stay."""
    entries = {path: disks[index].written[path] for path, index in plan.winners.items()}
    return {path: one.mtime_ns for path, one in entries.items() if one.type == Type.FOLDER}


def _has_only_folders_above(root: Path, path: str) -> bool:
    """A link on the way could lead out of the working folder."""
    parents = [root / parent for parent in Path(path).parents][:-1]
    return all(
        not os.path.lexists(one) or (one.is_dir() and not one.is_symlink()) for one in parents
    )


def _is_equal(one: Path, other: Path) -> bool:
    with suppress(OSError):
        if one.is_symlink() or other.is_symlink():
            return one.readlink() == other.readlink()
        filecmp.clear_cache()
        return filecmp.cmp(one, other, shallow=False)
    return False
