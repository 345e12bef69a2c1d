"""`arignote.spawn`: run a function on fresh workers, for example from a notebook.

    caller (spawn)  ->  launcher (launch)  ->  mpirun  ->  workers (spawned.work)

The launcher is a separate process, so the caller keeps its signal handlers and can be any thread.
If the caller is killed, the launcher still terminates the workers and removes their files.
"""

from __future__ import annotations

import codecs
import linecache
import marshal
import operator
import os
import pickle
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from io import BytesIO
from pathlib import Path
from types import CodeType
from typing import IO, Any, cast

import cloudpickle

from arignote.base import orphans
from arignote.base.errors import ArignoteError, ForeignError, UserError, WorkerError, failed
from arignote.config.load import resolve
from arignote.launch.command import prepare
from arignote.launch.script import run_script, with_ranks
from arignote.launch.spawned import CALL, ERROR, RESULT, STREAMS, StateOfOneProcess, one_line, work
from arignote.launch_common.placement import place

_LAUNCHER_ERROR = "launcher-error"
"""The name of the file in which the launcher process pickles its error."""
_POLL_SECONDS = 0.05
_GRACE_SECONDS = 1.0
"""After an interrupt, the launcher kills the workers that are still there after this time."""
_LAUNCHER_SECONDS = 10.0
"""After an interrupt, the caller kills the launcher if it is still there after this time."""
_SCHEDULERS = ("SLURM_", "LSB_", "PBS_", "PMI_", "PMIX_")
"""With these variables, workers could start on other hosts, which cannot see the temp directory."""


def spawn[T](function: Callable[..., T], *args: Any, workers: int = 2) -> list[T]:
    """Call `function(*args)` on fresh workers on this machine, and return their results.

    The function may be defined in a notebook cell. Like a script under `arignote run`, it can use
    `arignote.attach`, the backend "arignote" of torch.distributed, or Horovod's interface. The
    workers' output is shown as it is printed, and an interrupt terminates them.

    Args:
        function: every worker gets a copy of it, and of the variables that it uses.
        args: its arguments, which are copied too.
        workers: the number of workers.

    Returns:
        The function's return value on each worker, ordered by rank.

    Raises:
        Exception: the exception raised by the function on the worker that failed first. Its
            `__cause__` names that worker and contains the worker's traceback.
        UserError: the function, an argument or a result cannot be pickled, the workers cannot be
            started, or the caller is a worker itself.
        ArignoteError: a worker was killed, or its exception cannot be pickled.
    """
    _check_call(function, workers)
    with tempfile.TemporaryDirectory(prefix="arignote-spawn-") as name:
        folder = Path(name)
        classes = _write_call(folder, function, args, workers)
        code = _run_launcher(folder, operator.index(workers))
        if (folder / ERROR).exists():
            raise _worker_error(folder, classes)
        if (folder / _LAUNCHER_ERROR).exists():
            raise pickle.loads((folder / _LAUNCHER_ERROR).read_bytes())
        results = [folder / RESULT.format(rank=rank) for rank in range(workers)]
        if code or not all(path.exists() for path in results):
            raise failed(
                f"spawn: the workers were killed or exited early (exit code {code}). Check their "
                "output for details."
            )
        return [_read_result(path, rank, classes) for rank, path in enumerate(results)]


def _check_call(function: object, workers: Any) -> None:
    if not callable(function):
        raise UserError(
            f"spawn: expected a function, but got an object of type {type(function).__name__}. "
            "Write spawn(train, argument) instead of spawn(train(argument))."
        )
    if isinstance(workers, bool) or not hasattr(workers, "__index__") or workers < 1:
        raise UserError(
            f"spawn: workers must be an integer of at least 1, but got workers={workers!r}"
        )
    sizes = (os.environ.get(name, "1") for name in ("OMPI_COMM_WORLD_SIZE", "PMI_SIZE"))
    if "ARIGNOTE_WORKERS" in os.environ or any(size != "1" for size in sizes):
        raise UserError(
            "spawn: this process is already a worker, so it cannot start more workers. Call the "
            "function directly, or call spawn from a notebook or from a script started with plain "
            "`python`."
        )


class _CallPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """A pickler that records the classes it pickles, so that workers' results can refer to them."""

    def __init__(self, file: IO[bytes], workers: int) -> None:
        super().__init__(file)
        self._workers = workers
        self.classes: list[type] = []

    def reducer_override(self, item: object) -> Any:
        if type(item) is CodeType:
            # cloudpickle would drop the name of the file or cell, which tracebacks need.
            return marshal.loads, (marshal.dumps(item),)
        if self._workers > 1 and type(item).__module__ == "accelerate.state":
            return StateOfOneProcess, ()
        if issubclass(type(item), type):
            self.classes.append(cast(type, item))
        return super().reducer_override(item)


class _AnswerUnpickler(pickle.Unpickler):
    """Unpickles a worker's result or exception, reusing the caller's original classes."""

    def __init__(self, file: IO[bytes], classes: list[type]) -> None:
        super().__init__(file)
        self._classes = classes

    def persistent_load(self, position: int) -> type:
        return self._classes[position]


def _write_call(
    folder: Path, function: object, arguments: tuple[Any, ...], workers: int
) -> list[type]:
    """Pickle the function and its arguments for the workers, and return the classes they use."""
    # Tracebacks need the source of notebook cells, which are linecache entries without an mtime.
    cached = linecache.cache.copy()
    sources = {name: entry for name, entry in cached.items() if entry[1:2] == (None,)}
    with (folder / CALL).open("wb") as file:
        pickler = _CallPickler(file, workers)
        try:
            # The list of classes comes last, so it is complete when the pickler reaches it.
            pickler.dump((function, arguments, sources, pickler.classes))
        except OSError:
            raise  # The disk is full, which is not the fault of the function.
        except Exception as error:
            raise UserError(
                "spawn: the function, one of its arguments or a variable that it uses cannot be "
                f"pickled ({one_line(error)}). Create that object inside the function."
            ) from None
    return pickler.classes


def _read_result(path: Path, rank: int, classes: list[type]) -> Any:
    with path.open("rb") as file:
        try:
            return _AnswerUnpickler(file, classes).load()
        except Exception as error:
            raise UserError(
                f"spawn: the result of worker {rank} cannot be unpickled in the calling process "
                f"({one_line(error)}). Return numbers, CPU tensors or a state_dict() instead."
            ) from error


def _worker_error(folder: Path, classes: list[type]) -> BaseException:
    """Return the exception of the worker that failed first, with its traceback as the cause."""
    text, pickled = pickle.loads((folder / ERROR).read_bytes())
    try:
        error: BaseException = _AnswerUnpickler(BytesIO(pickled), classes).load()
        error.__cause__ = ForeignError(text)
    except Exception:
        return WorkerError(text)
    return error


def _python_calling(function: Callable[..., None], *arguments: str | int) -> list[str]:
    """Return a command that calls `function` in a new interpreter with the current `sys.path`."""
    paths = [str(Path(entry).absolute()) for entry in sys.path if isinstance(entry, str)]
    module, name = function.__module__, function.__name__
    code = f"import sys; sys.path[:] = {paths!a}; import {module}; {module}.{name}(*{arguments!a})"
    return [sys.executable, "-c", code]


class _Tail:
    """Follows a file like `tail -f`, copying new text to `sys.stdout` or `sys.stderr`."""

    def __init__(self, file: IO[bytes], stream_name: str) -> None:
        self._file, self._stream_name = file, stream_name
        self._decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")

    def show(self) -> None:
        text, stream = self._decoder.decode(self._file.read()), getattr(sys, self._stream_name)
        if text and stream is not None:
            encoding = getattr(stream, "encoding", None) or "utf-8"
            stream.write(text.encode(encoding, "replace").decode(encoding))
            stream.flush()


def _run_launcher(folder: Path, workers: int) -> int:
    """Run the launcher process, stream all output to the caller, and return the exit code."""
    with ExitStack() as files:
        stdout, stderr = (files.enter_context((folder / name).open("ab")) for name in STREAMS)
        tails = [_Tail(files.enter_context((folder / name).open("rb")), name) for name in STREAMS]
        launcher = subprocess.Popen(
            _python_calling(launch, str(folder), workers, os.getpid()),
            env={k: v for k, v in os.environ.items() if not k.startswith(_SCHEDULERS)},
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
            # Use a new session, because Jupyter signals the kernel's whole process group.
            start_new_session=True,
        )
        try:
            while launcher.poll() is None:
                for tail in tails:
                    tail.show()
                time.sleep(_POLL_SECONDS)
        finally:
            _end(launcher)
            for tail in tails:
                tail.show()
        return launcher.returncode


def _end(launcher: subprocess.Popen[bytes]) -> None:
    """Stop the launcher gracefully, and kill it after a timeout or a second interrupt."""
    try:
        launcher.terminate()
        with suppress(subprocess.TimeoutExpired):
            launcher.wait(_LAUNCHER_SECONDS)
    finally:
        launcher.kill()
        launcher.wait()


def launch(shared: str, workers: int, caller_pid: int) -> None:
    """Entry point of the launcher process: run the workers until they or the caller exit."""
    try:
        # While the workers run, `run_script` handles this signal by ending them.
        signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
        if os.getppid() != caller_pid:
            return
        orphans.die_with_parent(signal.SIGTERM, caller_pid)
        layer = {"launch": {"workers": workers, "grace_seconds": _GRACE_SECONDS}}
        settings = resolve([("spawn", layer)]).launch
        placement = place(settings)
        command = with_ranks(_python_calling(work, shared), placement)
        sys.exit(run_script(settings, prepare(settings, command, placement)))
    except ArignoteError as error:
        Path(shared, _LAUNCHER_ERROR).write_bytes(pickle.dumps(error))
    finally:
        if os.getppid() != caller_pid:
            shutil.rmtree(shared, ignore_errors=True)
