"""Precompile Numba kernels in a helper process while the training script is starting.

A thread would hold the GIL, and forked data loaders could inherit its locks. The helper is not a
child process either, because a script may wait for any of its children. It ends when its work is
done, or when the process that has started it ends. A lock ensures that the workers of a host share
one helper.

Nothing depends on the helper: if it fails, each loop is compiled at its first call, as always.
"""

from __future__ import annotations

import atexit
import fcntl
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import NamedTuple

from arignote.base.internals.numba_cache import cache_folder, has_entry

_WAIT_SECONDS = 60.0
"""After waiting this long for a helper, a worker compiles the loops itself."""
_END_SECONDS = 2.0
_LOW_PRIORITY = 10
_DETACH = (
    "import os, signal, sys; signal.signal(signal.SIGINT, signal.SIG_IGN); "
    "os.fork() or os.execv(sys.argv[1], sys.argv[1:])"
)
"""Runs its arguments in the background. We avoid a shell's `&`, because a remote host downloads
every checkpoint before it starts a shell command whose files it cannot determine."""
_NAP_SECONDS = 0.1
_PACKAGES = Path(__file__).parents[2]
_FIRST_HELPER = Path(__file__)
"""The first helper locks this file's cache directory. Later ones lock their kernels' directory."""


class Loops(NamedTuple):
    """Identifies a module whose Numba kernels can be precompiled by calling its `compile_loops`."""

    rule: str
    module: str
    last: str
    """The name of the loop that is compiled last."""

    @property
    def source(self) -> Path:
        """The path of the module's source file, found without importing the module."""
        return _PACKAGES / f"{self.module.replace('.', '/')}.py"

    def are_cached(self) -> bool:
        """Guess whether the kernels are in Numba's cache. A wrong guess only costs time."""
        return has_entry(self.source, self.last)


_expected: dict[str, tuple[Loops, Callable[[str], None]]] = {}
_needed: set[Loops] = set()


def expect(loops: Loops, say: Callable[[str], None]) -> None:
    """Register kernels that `wait_for` should wait for. `say` tells the user about a long wait."""
    _expected[loops.module] = loops, say


def start(needed: Sequence[Loops], possible: Sequence[Loops] = ()) -> None:
    """Start compiling uncached kernels in a background process, unless one is already running.

    The `possible` kernels are compiled last and at low priority, so they do not slow training.
    """
    _needed.update(needed)
    modules = [[one.module for one in some if not one.are_cached()] for some in (needed, possible)]
    if any(modules):
        _start_unless_locked([" ".join(names) for names in modules], _FIRST_HELPER)


def _start_unless_locked(modules: Sequence[str], source: Path) -> None:
    with suppress(OSError, subprocess.SubprocessError):
        lock = _take_lock(source)
        try:
            _start_helper(modules, lock)
        finally:
            os.close(lock)


def wait_for(module: str) -> None:
    """Wait for the background compilation of a module's kernels, and report a long wait."""
    loops, say = _expected.pop(module, (None, None))
    if loops is None or say is None or loops.are_cached():
        return
    compile_notice = f"waiting for Numba to compile the CPU kernels for {loops.rule}"
    if not cache_folder(loops.source):
        say(
            f"{compile_notice}. To avoid this delay in every run, set NUMBA_CACHE_DIR to a "
            "writable path."
        )
    source = _FIRST_HELPER
    if loops not in _needed and _is_helper_running(source):
        # A busy machine may starve that helper, whose priority cannot be raised again. Without a
        # second one, each worker that shares the cache would compile the same loops.
        source = loops.source
        _start_unless_locked([module, ""], source)
    begun = time.monotonic()
    while _is_helper_running(source) and not loops.are_cached():
        seconds = time.monotonic() - begun
        if compile_notice and seconds > _WAIT_SECONDS / 3:
            say(f"{compile_notice} (only needed once)")
            compile_notice = ""
        if seconds > _WAIT_SECONDS:
            return
        time.sleep(_NAP_SECONDS)


def _take_lock(source: Path = _FIRST_HELPER) -> int:
    """Lock the Numba cache directory for `source`, and return the descriptor that holds the lock.

    Raises:
        BlockingIOError: another process has the lock.
        OSError: there is no cache, or its file system has no such locks.
    """
    folder = cache_folder(source)
    if folder is None:
        raise FileNotFoundError("Numba has no writable cache directory")
    folder.mkdir(parents=True, exist_ok=True)
    lock = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(lock)
        raise
    return lock


def _is_helper_running(source: Path = _FIRST_HELPER) -> bool:
    try:
        os.close(_take_lock(source))
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _start_helper(modules: Sequence[str], lock: int) -> None:
    # The helper is not a worker, but it must import the same packages as this process.
    environment = {name: text for name, text in os.environ.items() if "ARIGNOTE_" not in name}
    environment |= {"TORCH_DEVICE_BACKEND_AUTOLOAD": "0", "OMP_NUM_THREADS": "1"}
    path = [str(folder) for folder in (*sys.path, _PACKAGES) if folder]
    program = f"import sys; sys.path[:] = {path!r}; from {__name__} import _serve; _serve()"
    ours, theirs = socket.socketpair()
    os.register_at_fork(after_in_child=ours.close)
    atexit.register(_end_helper, ours)
    with theirs:
        command = sys.executable, "-c", program, str(theirs.fileno()), *modules
        subprocess.run(
            [sys.executable, "-IS", "-c", _DETACH, *command],
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=(lock, theirs.fileno()),
            check=False,
        )


def _end_helper(connection: socket.socket) -> None:
    """Ask the helper process to exit, and wait briefly for it to close the connection."""
    with suppress(OSError), connection:
        connection.shutdown(socket.SHUT_WR)
        connection.settimeout(_END_SECONDS)
        connection.recv(1)


def _serve() -> None:
    """Run the helper process: compile the requested modules' kernels, then exit."""
    _, connection, needed, possible = sys.argv

    def end_with_starter() -> None:
        os.read(int(connection), 1)
        os._exit(0)

    threading.Thread(target=end_with_starter, daemon=True).start()
    for modules in (needed, possible):
        for module in modules.split():
            import_module(module).compile_loops()
        os.nice(_LOW_PRIORITY)
    os._exit(0)  # Unloading torch would only take time from the workers.
