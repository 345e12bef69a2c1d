"""Save and load checkpoints atomically, in directories like `RUN/checkpoints/step-00000120/`.

    weights.safetensors        the weights for validation and inference
    common.safetensors         state shared by all workers: progress, optimizer and rule
    worker-00000.safetensors   per-worker state: RNG states, counters and local optimizer
    manifest.json              the format, the SHA-256 of each file, and the run's ID ("origin")

All workers write to a hidden directory and flush their files. Once all have succeeded, worker 0
writes the manifest and renames the directory. So a power failure never leaves a partial checkpoint
that looks complete.

Without a shared file system, workers see different directories under the same path. Each of them
gets the whole checkpoint, so a run can resume from any host. The worker that succeeds in creating
the hidden directory on a disk is that disk's owner: it receives the missing files and finalizes the
checkpoint there. Before a checkpoint is loaded, it is copied to the hosts that do not have it.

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
"""The exceptions that reading a corrupted JSON file may raise."""


def worker_file(rank: int) -> str:
    """Return the name of the checkpoint file that holds the per-worker state of `rank`."""
    return f"worker-{rank:05d}.safetensors"


class CheckpointStore:
    """Saves and loads the checkpoints of a run, coordinating across all workers.

    Args:
        run_folder: need not be shared by the workers.
        keep_last: how many of the newest checkpoints to keep, besides the best.
        records: extra files by name, such as the event log, to copy to other hosts with
            checkpoints.
        has_originals: whether worker 0 keeps its records when it receives another host's
            checkpoint.

    Attributes:
        is_owner: whether this worker finalized the last checkpoint on its file system.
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
        """Return the directory of the checkpoint for `step`."""
        return self.folder / f"step-{step:08d}"

    def names(self) -> list[str]:
        """Return the names of the checkpoints that are visible to this worker, oldest first."""
        if not self.folder.is_dir():
            return []
        return sorted(path.name for path in self.folder.iterdir() if path.name.startswith("step-"))

    def all_names(self) -> list[str]:
        """Return the names of the checkpoints visible to any worker, oldest first.

        All ranks must call this.
        """
        every = self.comm.allgather_object(self.names(), "looking for checkpoints")
        return sorted(set().union(*every))

    def save(self, step: int, weights: dict[str, torch.Tensor], common: Any, own: Any) -> str:
        """Save a checkpoint. Return an error message, or "" on success. All ranks must call this.

        `weights` and `common` are taken from worker 0, `own` from each worker. A failure leaves
        older checkpoints as they were.
        """
        files = {worker_file(self.comm.rank): own}
        if self.comm.rank == 0:
            files |= {WEIGHTS: weights, COMMON: common}
        return self.save_files(step, files, workers=self.comm.size)

    def save_files(self, step: int, states: Mapping[str, Any], *, workers: int) -> str:
        """Save the given files as a checkpoint of a run with `workers` workers.

        All ranks must call this.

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
            # A run keeps the ID ("origin") that was derived from its first checkpoint.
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
        """Write the manifest and rename the temporary directories to finalize a checkpoint.

        Worker 0 renames first, so another host can only have a newer checkpoint if the run
        continued without worker 0's host. All ranks must call this.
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
        """Create the temporary directory for a checkpoint on worker 0, and return its name."""
        # No parents are created: if the user has deleted the run directory, it must not reappear.
        self.folder.mkdir(exist_ok=True)
        name = _hidden_name(final)
        self._claim(self.folder / name)
        return name

    def _claim(self, hidden: Path) -> bool:
        """Create the temporary directory. Return False if another worker has already created it."""
        self.folder.mkdir(parents=True, exist_ok=True)
        try:
            hidden.mkdir()
        except FileExistsError:
            return False
        # Any other hidden directories are left over from interrupted saves.
        for unfinished in set(self.folder.glob(f"{_HIDDEN}*")) - {hidden}:
            shutil.rmtree(unfinished, ignore_errors=True)
        return True

    def _fill(self, hidden: Path, *, own: Collection[str], files: Collection[str]) -> str:
        """Copy checkpoint files and run records between hosts, so every host has a full set."""
        offers = {name: hidden / name for name in own}
        missing = [name for name in files if self.is_owner and not os.path.lexists(hidden / name)]
        wants = {name: hidden / name for name in missing}
        if self.comm.rank == 0:
            offers |= self._records
        elif self.is_owner:
            wants |= self._records
        return copy_files(self.comm, offers, wants)

    def _origin(self) -> str:
        """Return the ID of the training run that wrote the local checkpoints, or "" if unknown."""
        for name in reversed(self.names()):
            with suppress(*_UNREADABLE):
                return str(_read_manifest(self.folder / name)["origin"])
        return ""

    def _other_trainings(self, origins: Sequence[str]) -> str:
        """Return an error message if the hosts have checkpoints from different runs, or else ""."""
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
        """Delete all checkpoints except the `keep_last` most recent ones and the best one.

        Checkpoints after step `newest` are deleted too, because they are corrupted or come from an
        attempt that the run has abandoned.
        """
        past = [name for name in self.names() if name <= self.path(newest).name]
        keep = {*past[-self.keep_last :], self.best()[0]}
        for name in self.names():
            if name not in keep:
                shutil.rmtree(self.folder / name, ignore_errors=True)

    def best(self) -> tuple[str, float, str]:
        """Return the name, validation score and metric name of the best checkpoint so far.

        If there is none, the result is ("", NaN, "").
        """
        try:
            record = json.loads(read_bytes(self.folder / BEST))
            return str(record["name"]), float(record["value"]), str(record.get("metric", ""))
        except _UNREADABLE:
            return "", math.nan, ""

    def note_best(self, step: int, value: float, metric: str) -> None:
        """Record the checkpoint of `step` as the best so far, and prune old checkpoints.

        Only workers with `is_owner` set should call this.
        """
        temporary = self.folder / f".{BEST}"
        record = {"name": self.path(step).name, "value": value, "metric": metric}
        temporary.write_text(json.dumps(record))
        temporary.replace(self.folder / BEST)
        self._prune(newest=step)

    def newest_sound(self, after: int, warn: Callable[[str], None]) -> tuple[str | None, list[str]]:
        """Return the name of the newest valid checkpoint, and an error for each newer corrupt one.

        Only steps later than `after` are considered. If this checkpoint or the best one is missing
        on some hosts, it is copied there and `warn` is called. All ranks must call this.

        Raises:
            UserError: the checkpoint has a newer format.
            CheckpointError: the hosts have checkpoints from different runs, or copying failed.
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
        """Copy a valid checkpoint to the hosts that do not have it. All ranks must call this."""
        source = _first_sound(digests)
        if lacking := [rank for rank, digest in enumerate(digests) if digest != digests[source]]:
            warn(self._spread(self.folder / name, source, lacking))

    def _inspect(self, checkpoint: Path) -> tuple[list[str], str]:
        """Verify a checkpoint once per file system that has it. All ranks must call this.

        Returns:
            The digest of the manifest that each worker sees (empty unless its checkpoint is valid),
            and a description of the first corruption found.
        """
        identity = None
        with suppress(OSError):
            # Unlike st_dev, the inode and mtime are equal on all clients of a shared file system.
            status = checkpoint.lstat()
            identity = [status.st_ino, status.st_mtime_ns]
        identities = self.comm.allgather_object(identity, _CHOOSING)
        # If several workers see the same directory, only the first one verifies its files.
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
        """Copy a checkpoint from rank `source` to the ranks in `lacking`, and return a warning.

        Raises:
            CheckpointError: the checkpoint could not be copied to one of the hosts.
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
        """Load and return the state stored in one file of a checkpoint.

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
        """Load this rank's per-worker state from a checkpoint, and return it in a list.

        If the number of workers has changed, return the states of all `workers` that saved.
        """
        if workers == self.comm.size:
            return [self.load(name, worker_file(self.comm.rank))]
        return [self.load(name, worker_file(rank)) for rank in range(workers)]


def _first_sound(digests: Sequence[str]) -> int:
    """Return the lowest rank that has a valid checkpoint according to `_inspect`, or else 0."""
    return next((rank for rank, digest in enumerate(digests) if digest), 0)


def _hidden_name(checkpoint: Path) -> str:
    """Return a unique name for the temporary directory in which a checkpoint is written."""
    return f"{_HIDDEN}{checkpoint.name}-{uuid.uuid4().hex}"


def _write(path: Path, state: Any) -> str:
    """Write a state or raw bytes to a file, flush it to disk, and return its SHA-256 digest."""
    if isinstance(state, bytes):
        path.write_bytes(state)
    else:
        save_state(path, state)
    flush(path)
    return file_sha256(path)


def _rename(hidden: Path, final: Path) -> None:
    """Rename a finished checkpoint directory into place, syncing it to survive a power failure."""
    flush(hidden)
    shutil.rmtree(final, ignore_errors=True)
    hidden.rename(final)
    flush(final.parent)


def _read_manifest(checkpoint: Path) -> Any:
    return json.loads(read_bytes(checkpoint / MANIFEST, most_bytes=2**26))


def _first_origin(files: Mapping[str, str]) -> str:
    """Derive the ID of a training run from the file digests of its first checkpoint."""
    return hashlib.sha256(json.dumps(files, sort_keys=True).encode()).hexdigest()[:16]


def damage(checkpoint: Path, needed: Collection[str] | None = None) -> str | None:
    """Verify a checkpoint (or only the `needed` files). Return an error message, or None if valid.

    Raises:
        UserError: the checkpoint has a newer format. This is not treated as corruption, because
            resuming from an older checkpoint would delete this one.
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
    """Return a checkpoint's weights under their current names, checking that they fit the model.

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
