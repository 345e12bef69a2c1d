"""The checkpoints of a run: `RUN/checkpoints/step-00000120/`, each complete or absent.

    weights.safetensors        the weights to validate and to use
    common.safetensors         position, optimizer, rule: what is equal on all workers
    worker-00000.safetensors   random states, counters, own optimizer: what each worker has itself
    manifest.json              the format, the SHA-256 of each file, and the training's origin

All workers write to a hidden folder and flush their files. Only after all have succeeded, worker 0
writes the manifest and renames the folder. So a power failure never leaves a checkpoint that looks
complete and is not.

Workers may see different folders under the same path, as when each host has only its own disk. Each
such folder gets the whole checkpoint, so a run can go on from any one of them. The worker that
succeeds in creating the hidden folder there is its owner: it receives the files that are missing,
and does what worker 0 does in its own. Before a checkpoint is loaded, it is copied to the folders
that lack it.

`state_files.py` has the format of each file.
"""

from __future__ import annotations

import hashlib
import json
import math
import operator
import os
import shutil
import uuid
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch

from arignote.base.errors import CheckpointError, UserError
from arignote.base.files import file_sha256, flush, read_bytes
from arignote.comm.base import Communicator
from arignote.engine.state_files import load_state, save_state
from arignote.engine.transfer import copy_files
from arignote.formats import FORMAT, require_known
from arignote.formats.checkpoint import renamed

FOLDER = "checkpoints"
WEIGHTS = "weights.safetensors"
COMMON = "common.safetensors"
MANIFEST = "manifest.json"
BEST = "best.json"
_HIDDEN = ".saving-"
_SAVING = "saving a checkpoint"
_CHOOSING = "the choice of a checkpoint"
_UNREADABLE = (OSError, ValueError, KeyError, TypeError, RecursionError)
"""What reading a damaged JSON file may raise."""


def worker_file(rank: int) -> str:
    """Return the name of a worker's own file."""
    return f"worker-{rank:05d}.safetensors"


class CheckpointStore:
    """Writes and reads the checkpoints of one run, with all workers together.

    Args:
        run_folder: need not be shared by the workers.
        keep_last: how many of the newest checkpoints to keep, besides the best.
        records: files by name, such as the events, that go with a checkpoint to the other folders.
        has_originals: whether worker 0 keeps its records even if it gets a checkpoint of another.

    Attributes:
        is_owner: whether this worker has completed the last checkpoint in the folder that it sees.
    """

    def __init__(
        self,
        run_folder: Path,
        comm: Communicator,
        *,
        keep_last: int,
        records: Mapping[str, Path] | None = None,
        has_originals: bool = False,
    ) -> None:
        self.folder = run_folder / FOLDER
        self.comm = comm
        self.keep_last = keep_last
        self._records = dict(records or {})
        self._has_originals = has_originals
        self.is_owner = comm.rank == 0

    def path(self, step: int) -> Path:
        """Return the folder of the checkpoint of `step`."""
        return self.folder / f"step-{step:08d}"

    def names(self) -> list[str]:
        """Return the complete checkpoints in the folder that this worker sees, oldest first."""
        if not self.folder.is_dir():
            return []
        return sorted(path.name for path in self.folder.iterdir() if path.name.startswith("step-"))

    def all_names(self) -> list[str]:
        """Return the complete checkpoints that any worker sees, oldest first; collective."""
        every = self.comm.allgather_object(self.names(), "looking for checkpoints")
        return sorted(set().union(*every))

    def save(self, step: int, weights: dict[str, torch.Tensor], common: Any, own: Any) -> str:
        """Save a checkpoint, and return what went wrong, or an empty string; collective.

        `weights` and `common` are taken from worker 0, `own` from each worker. A failure leaves
        older checkpoints as they were.
        """
        files = {worker_file(self.comm.rank): own}
        if self.comm.rank == 0:
            files |= {WEIGHTS: weights, COMMON: common}
        return self.save_files(step, files, workers=self.comm.size)

    def save_files(self, step: int, states: Mapping[str, Any], *, workers: int) -> str:
        """Like `save`, for a run with that many `workers`; collective.

        Args:
            states: the states that this worker writes, by the names of their files. A state that
                is bytes is the content of its file.
        """
        final = self.path(step)

        def create() -> str | None:
            return self._create(final) if self.comm.rank == 0 else None

        created, problem = self._try(create)
        if problem:
            return problem
        # All workers use the name that worker 0 has chosen.
        hidden = self.folder / created[0]
        self.is_owner = self.comm.rank == 0

        def write() -> list[Any]:
            self.is_owner = self.is_owner or self._claim(hidden)
            digests = {name: _write(hidden / name, state) for name, state in states.items()}
            origin = self._origin() if self.is_owner else ""
            return [digests, self.is_owner, origin]

        written, problem = self._try(write)
        if not problem:
            digests, owners, origins = zip(*written, strict=True)
            files = {name: digest for own_files in digests for name, digest in own_files.items()}
            # A training keeps the origin of its first checkpoint.
            origin = next(filter(None, origins), "") or _first_origin(files)
            manifest = {"format": FORMAT, "step": step, "workers": workers, "files": files}
            problem = self._other_trainings(origins)
            if not problem and sum(owners) > 1:
                # There are several disks, and each has only the files of its own workers so far.
                problem = self._fill(hidden, own=states, files=files)
            if not problem:
                problem = self._complete(hidden, step, {**manifest, "origin": origin})
        if problem and self.is_owner:
            shutil.rmtree(hidden, ignore_errors=True)
        return problem

    def _complete(self, hidden: Path, step: int, manifest: Mapping[str, Any]) -> str:
        """Turn the hidden folders into checkpoints, if all have room for the manifest; collective.

        Worker 0 is the first, so others only get ahead of it in a part of the run that it misses.
        """
        final = self.path(step)
        is_first = self.comm.rank == 0

        def write_manifest() -> None:
            if self.is_owner:
                _write(hidden / MANIFEST, json.dumps(manifest, indent=1).encode())

        def rename_first() -> None:
            if is_first:
                _rename(hidden, final)

        def rename_others_and_prune() -> None:
            if self.is_owner:
                if not is_first:
                    _rename(hidden, final)
                self._prune(newest=step)

        for stage in (write_manifest, rename_first, rename_others_and_prune):
            _, problem = self._try(stage)
            if problem:
                return problem
        return ""

    def _try(self, work: Callable[[], object]) -> tuple[tuple[Any, ...], str]:
        """Run `work` on every worker, and return their results and the first failure, if any."""
        result = None
        problem = ""
        try:
            result = work()
        except OSError as error:
            problem = f"worker {self.comm.rank}: {error}"
        every = self.comm.allgather_object([result, problem], _SAVING)
        results, problems = zip(*every, strict=True)
        return results, next(filter(None, problems), "")

    def _create(self, final: Path) -> str:
        """On worker 0: create the hidden folder for a checkpoint, and return its name."""
        # No parents are created: if the user has deleted the run's folder, it must not reappear.
        self.folder.mkdir(exist_ok=True)
        name = _hidden_name(final)
        self._claim(self.folder / name)
        return name

    def _claim(self, hidden: Path) -> bool:
        """Create a hidden folder; return False if a worker that sees the same disk has done so."""
        self.folder.mkdir(parents=True, exist_ok=True)
        try:
            hidden.mkdir()
        except FileExistsError:
            return False
        # Other hidden folders are what interrupted saves have left.
        for unfinished in set(self.folder.glob(f"{_HIDDEN}*")) - {hidden}:
            shutil.rmtree(unfinished, ignore_errors=True)
        return True

    def _fill(self, hidden: Path, *, own: Collection[str], files: Collection[str]) -> str:
        """Give each owner the `files` that were written on other disks, and the records."""
        offers = {name: hidden / name for name in own}
        missing = [name for name in files if self.is_owner and not os.path.lexists(hidden / name)]
        wants = {name: hidden / name for name in missing}
        if self.comm.rank == 0:
            offers |= self._records
        elif self.is_owner:
            wants |= self._records
        return copy_files(self.comm, offers, wants)

    def _origin(self) -> str:
        """Return what tells the training in this worker's folder from others; empty if unknown."""
        for name in reversed(self.names()):
            with suppress(*_UNREADABLE):
                return str(_read_manifest(self.folder / name)["origin"])
        return ""

    def _other_trainings(self, origins: Sequence[str]) -> str:
        """Return a message if the workers' folders belong to different trainings, else nothing."""
        first_ranks = [origins.index(origin) for origin in dict.fromkeys(origins) if origin]
        if len(first_ranks) < 2:
            return ""
        one, other = (self.comm.peers[rank].host for rank in first_ranks[:2])
        return (
            f"{self.folder} contains checkpoints from different training runs on hosts {one} and "
            f"{other}. Delete or move the directory on the host whose run you do not want to "
            "resume."
        )

    def _prune(self, newest: int) -> None:
        """Delete all checkpoints but the last ones and the best.

        Those newer than `newest` are deleted too, because they are damaged, or belong to a future
        that the run has abandoned.
        """
        past = [name for name in self.names() if name <= self.path(newest).name]
        keep = {*past[-self.keep_last :], self.best()[0]}
        for name in self.names():
            if name not in keep:
                shutil.rmtree(self.folder / name, ignore_errors=True)

    def best(self) -> tuple[str, float, str]:
        """Return the best checkpoint so far, its validation result, and the metric, if stored.

        If there is none, the result is ("", NaN, "").
        """
        try:
            record = json.loads(read_bytes(self.folder / BEST))
            return str(record["name"]), float(record["value"]), str(record.get("metric", ""))
        except _UNREADABLE:
            return "", math.nan, ""

    def note_best(self, step: int, value: float, metric: str) -> None:
        """On an owner: record that the checkpoint of `step` is the best, with result `value`."""
        temporary = self.folder / f".{BEST}"
        record = {"name": self.path(step).name, "value": value, "metric": metric}
        temporary.write_text(json.dumps(record))
        temporary.replace(self.folder / BEST)
        self._prune(newest=step)

    def newest_sound(self, after: int, warn: Callable[[str], None]) -> tuple[str | None, list[str]]:
        """Return the newest undamaged checkpoint, and the damage of each newer one; collective.

        Only those of steps later than `after` are considered. If some workers do not see the
        checkpoint or the best one, it is copied to their folders, and `warn` is told so.

        Raises:
            UserError: the checkpoint has a newer format.
            CheckpointError: the hosts hold different trainings, or one cannot take the checkpoint.
        """
        own = [self.names(), self._origin(), self.best()[0]]
        names, origins, bests = zip(*self.comm.allgather_object(own, _CHOOSING), strict=True)
        if conflict := self._other_trainings(origins):
            raise CheckpointError(conflict)
        # This holds for -1 too, because "-" sorts before all digits.
        later = [name for name in set().union(*names) if name > self.path(after).name]
        problems = []
        for name in sorted(later, reverse=True):
            digests, problem = self._inspect(self.folder / name)
            if not any(digests):
                if problem:
                    problems.append(problem)
                continue
            best = bests[_first_sound(digests)]
            has_best = [best in theirs for theirs in names]
            if best != name and any(has_best) and not all(has_best):
                self._share(best, self._inspect(self.folder / best)[0], warn)
            self._share(name, digests, warn)
            return name, problems
        return None, problems

    def _share(self, name: str, digests: Sequence[str], warn: Callable[[str], None]) -> None:
        """Copy a checkpoint to the folders that lack it, if any has it undamaged; collective."""
        source = _first_sound(digests)
        if lacking := [rank for rank, digest in enumerate(digests) if digest != digests[source]]:
            warn(self._spread(self.folder / name, source, lacking))

    def _inspect(self, checkpoint: Path) -> tuple[list[str], str]:
        """Check a checkpoint once in each folder that has it; collective.

        Returns:
            For each worker the digest of its manifest, which is empty unless it sees a sound
            checkpoint; and the first damage that was found.
        """
        identity = None
        with suppress(OSError):
            # Unlike the device, these are equal on all clients of a shared file system.
            status = checkpoint.lstat()
            identity = [status.st_ino, status.st_mtime_ns]
        identities = self.comm.allgather_object(identity, _CHOOSING)
        # Of the workers that see the same folder, only the first one reads its files.
        checkers = [identities.index(theirs) for theirs in identities]
        digest = problem = refusal = ""
        if identity is not None and checkers[self.comm.rank] == self.comm.rank:
            try:
                problem = damage(checkpoint) or ""
                if not problem:
                    digest = file_sha256(checkpoint / MANIFEST)
            except UserError as error:
                # All workers raise this error below, so that none waits for this one.
                refusal = str(error)
        if problem and len(set(checkers)) > 1:
            problem += f" on host {self.comm.peers[self.comm.rank].host}"
        every = self.comm.allgather_object([digest, problem, refusal], _CHOOSING)
        digests, problems, refusals = zip(*every, strict=True)
        if any(refusals):
            raise UserError(next(filter(None, refusals)))
        return [digests[checker] for checker in checkers], next(filter(None, problems), "")

    def _spread(self, checkpoint: Path, source: int, lacking: list[int]) -> str:
        """Copy a checkpoint from worker `source` to the folders of others; return a line on that.

        Raises:
            CheckpointError: one of them cannot take it.
        """
        rank = self.comm.rank
        peers = self.comm.peers
        files = []
        if rank == source:
            files = [*_read_manifest(checkpoint)["files"], MANIFEST]
        offers = {name: checkpoint / name for name in files}
        every = self.comm.allgather_object([files, _hidden_name(checkpoint)], _CHOOSING)
        files, hidden_name = every[source]
        hidden = self.folder / hidden_name
        owners, problem = self._try(lambda: rank in lacking and self._claim(hidden))

        def rename() -> None:
            if owners[rank]:
                _rename(hidden, checkpoint)

        wants = {name: hidden / name for name in files if owners[rank]}
        if rank == source:
            offers |= self._records
        elif owners[rank] and not (rank == 0 and self._has_originals):
            wants |= self._records
        if not problem:
            problem = copy_files(self.comm, offers, wants)
        if not problem:
            _, problem = self._try(rename)
        hosts = ", ".join(dict.fromkeys(peers[other].host for other in lacking))
        missing_checkpoint = f"{checkpoint} is missing or differs on host {hosts}"
        if problem:
            if owners[rank]:
                shutil.rmtree(hidden, ignore_errors=True)
            raise CheckpointError(
                f"{missing_checkpoint}, and copying it from host {peers[source].host} failed "
                f"({problem}). Make sure that the checkpoint directory is writable and has enough "
                "free space on all hosts."
            )
        return f"{missing_checkpoint}, so it was copied from host {peers[source].host}"

    def load(self, name: str, part: str) -> Any:
        """Return the state in one file of a checkpoint.

        Raises:
            CheckpointError: the file is gone or damaged.
        """
        path = self.folder / name / part
        if not path.is_file():
            raise CheckpointError(
                f"{path} was deleted while it was being loaded. Run the command again."
            )
        return load_state(path)

    def load_own(self, name: str, workers: int) -> list[Any]:
        """Return this worker's state.

        If the number of workers has changed, return the states of all `workers` that saved.
        """
        if workers == self.comm.size:
            return [self.load(name, worker_file(self.comm.rank))]
        return [self.load(name, worker_file(rank)) for rank in range(workers)]


def _first_sound(digests: Sequence[str]) -> int:
    """Return the first worker that has a sound checkpoint according to `_inspect`, or else 0."""
    return next((rank for rank, digest in enumerate(digests) if digest), 0)


def _hidden_name(checkpoint: Path) -> str:
    """Return a name that no earlier attempt has used, so that creating it elects one owner."""
    return f"{_HIDDEN}{checkpoint.name}-{uuid.uuid4().hex}"


def _write(path: Path, state: Any) -> str:
    """Write a state, or bytes as they are, to the disk; return the file's SHA-256."""
    if isinstance(state, bytes):
        path.write_bytes(state)
    else:
        save_state(path, state)
    flush(path)
    return file_sha256(path)


def _rename(hidden: Path, final: Path) -> None:
    """Put a finished folder in place, so that it survives a power failure."""
    flush(hidden)
    shutil.rmtree(final, ignore_errors=True)
    hidden.rename(final)
    flush(final.parent)


def _read_manifest(checkpoint: Path) -> Any:
    return json.loads(read_bytes(checkpoint / MANIFEST, most_bytes=2**26))


def _first_origin(files: Mapping[str, str]) -> str:
    """Return the origin of a training whose first checkpoint has files with these digests."""
    return hashlib.sha256(json.dumps(files, sort_keys=True).encode()).hexdigest()[:16]


def damage(checkpoint: Path, needed: Collection[str] | None = None) -> str | None:
    """Return what is wrong with a checkpoint, or with its files `needed`; None if it is sound.

    Raises:
        UserError: it has a newer format. That is no damage: a run that went on from an older
            checkpoint would delete this one.
    """
    problem = f"checkpoint {checkpoint.name} is corrupted:"
    try:
        manifest = _read_manifest(checkpoint)
        if "format" in manifest:
            require_known(operator.index(manifest["format"]), checkpoint)
        files = dict(manifest["files"])
        workers = manifest["workers"]
    except _UNREADABLE:
        return f"{problem} its {MANIFEST} cannot be read"
    # Besides the weights and the common state, there is one file for each worker.
    worker_files = len(files) - 2
    expected = {WEIGHTS, COMMON, *(worker_file(rank) for rank in range(worker_files))}
    if set(files) != expected or workers != worker_files:
        return f"{problem} its {MANIFEST} does not list the expected files"
    for name, digest in files.items():
        if needed is not None and name not in needed:
            continue
        path = checkpoint / name
        if not path.is_file():
            return f"{problem} {name} is missing"
        if file_sha256(path) != digest:
            return f"{problem} {name} does not match its SHA-256 checksum"
    return None


def fitting_weights(
    name: str,
    model: str,
    theirs: Mapping[str, torch.Tensor],
    ours: Mapping[str, torch.Tensor],
) -> dict[str, torch.Tensor]:
    """Return the weights of a checkpoint under today's names, if they fit a model's tensors.

    Args:
        name: the name of the checkpoint.
        model: the model that it was saved from.

    Raises:
        CheckpointError: a name or a shape differs.
    """
    theirs = renamed(theirs, ours)
    there = {key: tuple(tensor.shape) for key, tensor in theirs.items()}
    here = {key: tuple(tensor.shape) for key, tensor in ours.items()}
    for key in sorted(here.keys() | there.keys()):
        if here.get(key) != there.get(key):
            raise CheckpointError(
                f"checkpoint {name} belongs to a different model ({model}): {key} is "
                f"{there.get(key, 'missing')} in the checkpoint but {here.get(key, 'missing')} in "
                "the current model"
            )
    return theirs
