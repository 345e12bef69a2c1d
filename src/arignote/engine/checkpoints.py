"""The checkpoints of a run: `RUN/checkpoints/step-00000120/`, each complete or absent.

    weights.safetensors        the weights to validate and to use
    common.safetensors         position, optimizer, rule: what is equal on all workers
    worker-00000.safetensors   random states, counters, own optimizer: what each worker has itself
    manifest.json              the format, and the SHA-256 of each file

All workers write to a hidden folder and flush their files. Only after all have succeeded, worker 0
writes the manifest and renames the folder. So a power failure never leaves a checkpoint that looks
complete and is not.

A state is nested dicts, lists, tuples, plain values and tensors. Its tensors are stored as
safetensors, the structure around them as JSON in the file's metadata, with a checksum for the
copies in memory, which have no manifest. Nothing is pickled.
"""

from __future__ import annotations

import hashlib
import json
import math
import operator
import shutil
from collections.abc import Callable, Collection, Mapping
from functools import cache
from pathlib import Path
from typing import IO, Any

import safetensors
import safetensors.torch
import torch
import xxhash
from torch.utils.dlpack import from_dlpack

from arignote.base.errors import CheckpointError, UserError
from arignote.base.files import file_sha256, flush, read_bytes
from arignote.comm.base import Communicator
from arignote.formats import FORMAT, require_known
from arignote.formats.checkpoint import renamed

FOLDER = "checkpoints"
WEIGHTS, COMMON = "weights.safetensors", "common.safetensors"
MANIFEST, BEST = "manifest.json", "best.json"
_STRUCTURE, _CHECKSUM = "structure", "xxh3"
_UNREADABLE = (OSError, ValueError, KeyError, TypeError, RecursionError)
"""What reading a damaged JSON file may raise."""


def worker_file(rank: int) -> str:
    """The name of a worker's own file."""
    return f"worker-{rank:05d}.safetensors"


class CheckpointStore:
    """Writes and reads the checkpoints of one run, with all workers together.

    Args:
        run_folder: must be the same for all workers.
        keep_last: how many of the newest checkpoints to keep, besides the best.
    """

    def __init__(self, run_folder: Path, comm: Communicator, *, keep_last: int) -> None:
        self.folder = run_folder / FOLDER
        self.comm, self.keep_last = comm, keep_last

    def path(self, step: int) -> Path:
        """The folder of the checkpoint of `step`."""
        return self.folder / f"step-{step:08d}"

    def names(self) -> list[str]:
        """The complete checkpoints, oldest first."""
        if not self.folder.is_dir():
            return []
        return sorted(path.name for path in self.folder.iterdir() if path.name.startswith("step-"))

    def save(self, step: int, weights: dict[str, torch.Tensor], common: Any, own: Any) -> str:
        """Save a checkpoint; collective. Returns what went wrong; empty if nothing did.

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
            states: those that this worker writes, by the names of their files; if it is bytes, the
                content of the file.
        """
        hidden, rank = self.folder / f".saving-step-{step:08d}", self.comm.rank
        digests: dict[str, str] = {}

        def write() -> None:
            for name, state in states.items():
                if isinstance(state, bytes):
                    (hidden / name).write_bytes(state)
                else:
                    save_state(hidden / name, state)
                flush(hidden / name)
                digests[name] = file_sha256(hidden / name)

        problem = self._try(lambda: self._create(hidden)) or self._try(write)
        if not problem:
            every = self.comm.allgather_object(digests, "saving a checkpoint")
            files = {name: digest for own_files in every for name, digest in own_files.items()}
            manifest = {"format": FORMAT, "step": step, "workers": workers, "files": files}
            problem = self._try(lambda: self._complete(hidden, step, manifest))
        if problem and rank == 0:
            shutil.rmtree(hidden, ignore_errors=True)
        return problem

    def _try(self, work: Callable[[], object]) -> str:
        """Run `work` on every worker; returns the first failure on any of them, or nothing."""
        problem = ""
        try:
            work()
        except OSError as error:
            problem = f"worker {self.comm.rank}: {error}"
        return next(filter(None, self.comm.allgather_object(problem, "saving a checkpoint")), "")

    def _create(self, hidden: Path) -> None:
        if self.comm.rank:
            return
        shutil.rmtree(hidden, ignore_errors=True)
        # Without its parents: if the user has deleted the run's folder, it must not reappear.
        self.folder.mkdir(exist_ok=True)
        hidden.mkdir()

    def _complete(self, hidden: Path, step: int, manifest: dict[str, Any]) -> None:
        if self.comm.rank:
            return
        (hidden / MANIFEST).write_text(json.dumps(manifest, indent=1))
        flush(hidden / MANIFEST)
        flush(hidden)
        final = self.path(step)
        shutil.rmtree(final, ignore_errors=True)
        hidden.rename(final)
        flush(self.folder)
        self._prune(newest=step)

    def _prune(self, newest: int) -> None:
        """Keep the last ones and the best. Delete those newer than `newest`, too: they are damaged,
        or belong to a future that the run has abandoned."""
        past = [name for name in self.names() if name <= self.path(newest).name]
        keep = {*past[-self.keep_last :], self.best()[0]}
        for name in self.names():
            if name not in keep:
                shutil.rmtree(self.folder / name, ignore_errors=True)

    def best(self) -> tuple[str, float, str]:
        """The best checkpoint so far, its validation result, and the metric if that is stored.

        If there is none, the result is ("", NaN, "").
        """
        try:
            record = json.loads(read_bytes(self.folder / BEST))
            return str(record["name"]), float(record["value"]), str(record.get("metric", ""))
        except _UNREADABLE:
            return "", math.nan, ""

    def note_best(self, step: int, value: float, metric: str) -> None:
        """On worker 0: record that the checkpoint of `step` is the best, with result `value`."""
        temporary = self.folder / f".{BEST}"
        record = {"name": self.path(step).name, "value": value, "metric": metric}
        temporary.write_text(json.dumps(record))
        temporary.replace(self.folder / BEST)
        self._prune(newest=step)

    def newest_sound(self, after: int = -1) -> tuple[str | None, list[str]]:
        """The newest undamaged checkpoint, and what is wrong with each newer one; collective.

        Only those of steps later than `after` are considered.

        Raises:
            UserError: the checkpoint has a newer format.
        """
        name, problems, refusal = None, [], ""
        try:
            # This holds for -1 too, because "-" sorts before all digits.
            names = [] if self.comm.rank else [n for n in self.names() if n > self.path(after).name]
            for candidate in reversed(names):
                problem = damage(self.folder / candidate)
                if problem is None:
                    name = candidate
                    break
                problems.append(problem)
        except UserError as error:
            refusal = str(error)
        found = [name, problems, refusal]
        name, problems, refusal = self.comm.allgather_object(found, "the choice of a checkpoint")[0]
        if refusal:
            raise UserError(refusal)
        return name, problems

    def load(self, name: str, part: str) -> Any:
        """The state in one file of a checkpoint.

        Raises:
            CheckpointError: this host does not see the file.
        """
        path = self.folder / name / part
        if not path.is_file():
            raise CheckpointError(
                f"{path} is missing: all hosts must see the same run folder (--out on a shared "
                "file system)"
            )
        return load_state(path)

    def load_own(self, name: str, workers: int) -> list[Any]:
        """Return this worker's state.

        If the number of workers has changed, return the states of all `workers` that saved.
        """
        ranks = [self.comm.rank] if workers == self.comm.size else range(workers)
        return [self.load(name, worker_file(rank)) for rank in ranks]


def damage(checkpoint: Path, needed: Collection[str] | None = None) -> str | None:
    """What is wrong with a checkpoint, or with its files `needed`; None if it is sound.

    Raises:
        UserError: it has a newer format. That is no damage: a run that went on from an older
            checkpoint would delete this one.
    """
    problem = f"checkpoint {checkpoint.name} is damaged:"
    try:
        manifest = json.loads(read_bytes(checkpoint / MANIFEST, most_bytes=2**26))
        if "format" in manifest:
            require_known(operator.index(manifest["format"]), checkpoint)
        files, workers = dict(manifest["files"]), manifest["workers"]
    except _UNREADABLE:
        return f"{problem} its {MANIFEST} cannot be read"
    expected = {WEIGHTS, COMMON, *(worker_file(rank) for rank in range(len(files) - 2))}
    if set(files) != expected or workers != len(files) - 2:
        return f"{problem} its {MANIFEST} does not name its files"
    for name, digest in files.items():
        if needed is not None and name not in needed:
            continue
        path = checkpoint / name
        if not path.is_file():
            return f"{problem} {name} is missing"
        if file_sha256(path) != digest:
            return f"{problem} {name} has another SHA-256"
    return None


def fitting_weights(
    name: str,
    model: str,
    theirs: Mapping[str, torch.Tensor],
    ours: Mapping[str, torch.Tensor],
) -> dict[str, torch.Tensor]:
    """Return the weights of a checkpoint under today's names, if they fit a model's tensors.

    Args:
        name: of the checkpoint.
        model: that it was saved from.

    Raises:
        CheckpointError: a name or a shape differs.
    """
    theirs = renamed(theirs, ours)
    there, here = ({key: tuple(t.shape) for key, t in each.items()} for each in (theirs, ours))
    for key in sorted(here.keys() | there.keys()):
        if here.get(key) != there.get(key):
            raise CheckpointError(
                f"checkpoint {name} is of another model ({model}): {key} is "
                f"{there.get(key, 'missing')} there and {here.get(key, 'missing')} here"
            )
    return theirs


def weights_sha256(tensors: Mapping[str, torch.Tensor]) -> str:
    """A digest that is equal exactly if the tensors are, bit by bit.

    It covers name, dtype, shape and row-major content of each tensor, sorted by name.
    """
    return _digest(tensors, hashlib.sha256())


def state_checksum(tensors: Mapping[str, torch.Tensor], structure: str) -> str:
    """Return a digest of a packed state, which takes no longer than reading it from memory."""
    return _digest(tensors, xxhash.xxh3_64(structure.encode()))


def _digest(tensors: Mapping[str, torch.Tensor], digest: Any) -> str:
    for name in sorted(tensors):
        tensor = tensors[name].detach().cpu().contiguous()
        digest.update(f"{name} {tensor.dtype} {tuple(tensor.shape)}\n".encode())
        digest.update(tensor.flatten().view(torch.uint8).numpy())
    return str(digest.hexdigest())


def pack(state: Any) -> tuple[dict[str, torch.Tensor], str]:
    """Split a state into its tensors by key, and its structure as JSON.

    Arrays of NumPy, JAX and others become tensors.

    Raises:
        TypeError: it holds something else than containers, plain values and tensors.
    """
    tensors: dict[str, torch.Tensor] = {}
    return tensors, json.dumps(_pack(state, tensors))


def _pack(value: Any, tensors: dict[str, torch.Tensor]) -> Any:
    # Not a closure: a recursive one is a reference cycle, which would keep all tensors alive.
    if hasattr(value, "__dlpack__") and not isinstance(value, torch.Tensor):
        value = from_dlpack(value)
    if isinstance(value, torch.Tensor):
        key = str(len(tensors))
        tensors[key] = value.detach().cpu().contiguous()
        return {"tensor": key}
    if isinstance(value, dict):
        # As pairs: JSON would turn the integer keys of an optimizer into text.
        return {"dict": [[_pack(part, tensors) for part in pair] for pair in value.items()]}
    if isinstance(value, (list, tuple)):
        kind = "tuple" if isinstance(value, tuple) else "list"
        return {kind: [_pack(item, tensors) for item in value]}
    if value is None or isinstance(value, (bool, int, float, str)):
        return value
    raise TypeError(f"a checkpoint cannot hold a {type(value).__name__}: {value!r}")


def _unpack(value: Any, tensors: Mapping[str, torch.Tensor]) -> Any:
    """The inverse of `pack`, except that the JSON is already parsed."""
    if not isinstance(value, dict):
        return value
    ((kind, content),) = value.items()
    if kind == "tensor":
        return tensors[content]
    if kind == "dict":
        return {_unpack(key, tensors): _unpack(item, tensors) for key, item in content}
    items = [_unpack(item, tensors) for item in content]
    return tuple(items) if kind == "tuple" else items


def save_state(path: Path, state: Any) -> None:
    """Write `state` to `path`, as a safetensors file.

    Raises:
        OSError: the file cannot be written.
    """
    with path.open("wb", buffering=0) as file:
        write_state(file, state)


def write_state(file: IO[bytes], state: Any) -> None:
    """Write `state` to an open file; safetensors' own functions would copy all tensors first."""
    tensors, structure = pack(state)
    metadata = {_STRUCTURE: structure, _CHECKSUM: state_checksum(tensors, structure)}
    header: dict[str, Any] = {"__metadata__": metadata}
    end = 0
    for key, tensor in tensors.items():
        begin, end = end, end + tensor.nbytes
        dtype, shape = _dtype_name(tensor.dtype), list(tensor.shape)
        header[key] = {"dtype": dtype, "shape": shape, "data_offsets": [begin, end]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    file.write(len(text).to_bytes(8, "little") + text)
    for tensor in tensors.values():
        content = tensor.flatten().view(torch.uint8).numpy().data
        while content:
            content = content[file.write(content) :]


@cache
def _dtype_name(dtype: torch.dtype) -> str:
    """The name of a data type in safetensors files."""
    file = safetensors.torch.save({"it": torch.empty(0, dtype=dtype)})
    return str(json.loads(file[8:])["it"]["dtype"])


def load_state(path: Path) -> Any:
    """Read what `save_state` wrote.

    Raises:
        CheckpointError: the file is damaged, or holds something else.
    """
    try:
        with safetensors.safe_open(path, framework="pt") as file:
            # Copied, because the tensors are mapped from a file that may be deleted.
            tensors = {key: file.get_tensor(key).clone() for key in file.keys()}  # noqa: SIM118
            metadata = file.metadata()
        structure = metadata[_STRUCTURE]
        if _CHECKSUM in metadata and metadata[_CHECKSUM] != state_checksum(tensors, structure):
            raise CheckpointError(f"{path} is damaged: its checksum does not match")
        return _unpack(json.loads(structure), tensors)
    except (safetensors.SafetensorError, ValueError, KeyError, TypeError, RecursionError) as error:
        raise CheckpointError(f"{path} holds nothing that Arignote saved ({error!r})") from None
