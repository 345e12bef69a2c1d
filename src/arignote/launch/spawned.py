"""The worker side of `arignote.spawn`, and the files that workers share with the caller.

The files are in a temporary directory that only the user can read, so the caller and its workers
only unpickle data that one of them wrote.
"""

from __future__ import annotations

import linecache
import multiprocessing
import os
import pickle
import platform
import sys
import traceback
from contextlib import suppress
from io import BytesIO
from pathlib import Path
from typing import IO, Any

import cloudpickle

import arignote
from arignote.base import failure, own_stderr
from arignote.base.errors import UserError

CALL = "call"
"""The file with the pickled function, its arguments and classes, and notebook cell sources."""
RESULT = "result-{rank}"
"""The file with the function's return value on one worker."""
ERROR = "error"
"""The file with the traceback and the pickled exception of the worker that failed first."""
STREAMS = ("stdout", "stderr")
"""The files to which all processes append their output, and which the caller follows."""


class StateOfOneProcess:
    """A placeholder that replaces the caller's Accelerate state in workers, and raises if used.

    The real state is set up for a single process, so with it each worker would train alone. The
    function can still read hyperparameters from a `TrainingArguments` that holds this placeholder.
    """

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        raise UserError(
            "spawn: the function uses a TrainingArguments, Trainer or Accelerator object that was "
            "created outside of it. That object is set up for a single process, so every worker "
            "would train on the whole dataset. Create it inside the function, after calling "
            "init_process_group."
        )


class _AnswerPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickles a worker's result, referring to the caller's classes by their index in `classes`.

    If such a class went back by value, cloudpickle would replace the methods of the caller's class
    with copies that no longer see the variables of the notebook.
    """

    def __init__(self, file: IO[bytes], classes: list[type]) -> None:
        super().__init__(file)
        self._positions = {id(kind): position for position, kind in enumerate(classes)}

    def persistent_id(self, item: object) -> int | None:
        return self._positions.get(id(item))


def one_line(error: BaseException) -> str:
    """Return the type and the message of `error` on one line."""
    return " ".join(f"{type(error).__name__}: {error}".split())


def work(shared: str) -> None:
    """Join the run, call the function pickled in the directory `shared`, and save its result."""
    folder = Path(shared)
    # MPI's launchers forward only whole lines, which would hold back progress bars.
    for name in STREAMS:
        stream = (folder / name).open("a", buffering=1, encoding="utf-8", errors="backslashreplace")
        own_stderr.add_launcher_stream(stream)
        setattr(sys, name, stream)
    # All workers join now, so that none waits for a worker that returns without having joined.
    rank, pid = arignote.rank(), os.getpid()
    # Only a forked process, such as a data loader, has the classes of a notebook's cells.
    multiprocessing.set_start_method("fork", force=True)
    classes: list[type] = []
    try:
        with (folder / CALL).open("rb") as file:
            function, arguments, sources, classes = pickle.load(file)
        linecache.cache.update(sources)
        # Plain pickle, as in `broadcast_object`, looks for the class of a cell in `__main__`.
        in_cells = {kind.__name__: kind for kind in classes if kind.__module__ == "__main__"}
        vars(sys.modules["__main__"]).update(in_cells)
        _write_result(folder, rank, _call(function, arguments), classes)
    except BaseException as error:
        if os.getpid() != pid:
            raise  # This is a child that the function has forked.
        try:
            _write_error(folder, rank, error, classes)
            sys.stderr.flush()
        finally:
            failure.report_and_exit(error, rank)


def _call(function: Any, arguments: tuple[Any, ...]) -> Any:
    try:
        return function(*arguments)
    except SystemExit as error:
        # Re-raising SystemExit in the caller would silently end the user's script.
        raise UserError(
            f"spawn: the function called sys.exit({error.code!r}). Return a result or raise an "
            "exception instead."
        ) from error


def _write_result(folder: Path, rank: int, result: Any, classes: list[type]) -> None:
    with (folder / RESULT.format(rank=rank)).open("wb") as file:
        try:
            _AnswerPickler(file, classes).dump(result)
        except OSError:
            raise  # The disk is full, which is not the fault of the result.
        except Exception as error:
            raise UserError(
                f"spawn: the result of worker {rank} cannot be pickled ({one_line(error)}). Return "
                "numbers, tensors or a state_dict() instead."
            ) from None


def _write_error(folder: Path, rank: int, error: BaseException, classes: list[type]) -> None:
    """Save the exception for the calling process, unless another worker failed first."""
    frames = error.__traceback__
    while frames is not None and frames.tb_next and frames.tb_frame.f_globals is globals():
        frames = frames.tb_next
    trace = "".join(traceback.format_exception(type(error), error, frames))
    text = f"worker {rank} on {platform.node()} failed:\n{trace.rstrip()}"
    pickled = BytesIO()
    # If pickling fails, the caller raises an error with the traceback text instead.
    with suppress(Exception):
        _AnswerPickler(pickled, classes).dump(error)
    own = folder / f"{ERROR}-{rank}"
    own.write_bytes(pickle.dumps((text, pickled.getvalue())))
    # Only one worker can create the link, and its content is complete from the start.
    with suppress(FileExistsError):
        os.link(own, folder / ERROR)
