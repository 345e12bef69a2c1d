"""Find or start this host's fork server, the process from which workers are forked.

The server (`launch/forkserver`) runs any command that it receives, so its socket is in a directory
that only its user can access. An abstract socket would be open to all containers on the host's
network.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import platform
import socket
import stat
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from arignote.base.channel import peer_of
from arignote.base.env_vars import LAUNCHER_VARIABLE

FORK_SERVER = "arignote.launch.forkserver.server"
STUB = "arignote.launch.forkserver.stub"
"""The module for a *stub*, the process that the launcher starts in place of a forked worker."""
SHARED_SERVER = "ARIGNOTE_FORK_SERVER"
"""Holds the process ID and name of a server that is shared by several consecutive runs."""
FILES_VARIABLE = "ARIGNOTE_MEMORY_FILES"
"""Tells a script which of its open files hold copies of its state, as JSON keyed by rank."""
DYING_SECONDS = 60.0
"""How long new workers wait for killed ones, which hold their GPU's memory until they are gone."""
_RANK_PREFIXES = ("OMPI_", "PMIX_", "PMI_", "SLURM_PROCID", "SLURM_LOCALID")
"""These variables belong to a single rank, so the server must not inherit them."""
_ATTEMPTS = 5
_TEMPORARY = "/tmp"
"""Preferred to TMPDIR, which may be on a shared file system or differ between job steps."""


def connect(run_folder: str) -> socket.socket | None:
    """Connect to this host's fork server, starting it if necessary. Return None on failure."""
    for _ in range(_ATTEMPTS):
        channel = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            channel.connect(str(_address(run_folder)))
        except OSError:
            channel.close()
            # This fails if another stub has just started the server.
            with suppress(OSError):
                start_server(run_folder, os.environ)
            continue
        if peer_of(channel)[1] == os.getuid():
            return channel
        channel.close()
        break
    return None


def _address(run_folder: str) -> Path:
    """Return the path of the socket for a run's fork server.

    Raises:
        OSError: no private directory is available for the socket.
    """
    return _private_folder() / _socket_name(run_folder, os.environ)


def _socket_name(run_folder: str, environment: Mapping[str, str]) -> str:
    shared = environment.get(SHARED_SERVER, "").partition(" ")[2]
    return _digest(shared or run_folder + environment.get(LAUNCHER_VARIABLE, ""))


def _private_folder() -> Path:
    """Return the directory for this user's sockets on this host, creating it if necessary.

    Raises:
        OSError: the directory cannot be created, or other users have access to it.
    """
    # Hosts may share /tmp, and the path of a socket must be short.
    name = f"arignote-sockets-{os.getuid()}-{_digest(platform.node())[:8]}"
    for parent in filter(None, (_TEMPORARY, os.environ.get("TMPDIR"))):
        folder = Path(parent, name)
        with suppress(OSError):
            if _is_private(_create(folder)):
                return folder
    raise PermissionError(f"{Path(_TEMPORARY, name)} is not a private directory of this user")


def _create(folder: Path) -> os.stat_result:
    """Create `folder` unless it exists, and return its status."""
    while True:
        with suppress(FileExistsError):
            folder.mkdir(mode=0o700)
        # An exiting server may remove the directory at any time.
        with suppress(FileNotFoundError):
            return folder.lstat()


def _is_private(status: os.stat_result) -> bool:
    is_own = stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid()
    return is_own and not status.st_mode & 0o077


def _digest(text: str) -> str:
    return hashlib.sha256(os.fsencode(text)).hexdigest()[:24]


@contextmanager
def _locked_folder() -> Iterator[Path]:
    """Yield the private socket directory, locked so that no other process changes or removes it."""
    while True:
        folder = _private_folder()
        try:
            file = os.open(folder, os.O_RDONLY)
        except FileNotFoundError:
            continue
        try:
            fcntl.flock(file, fcntl.LOCK_EX)
            # The last holder of the lock may have removed the directory.
            locked = os.fstat(file)
            if _is_private(locked) and os.path.samestat(locked, _create(folder)):
                yield folder
                return
        finally:
            os.close(file)


def _remove_dead_sockets(folder: Path) -> None:
    """Remove stale socket files, such as those left behind by killed servers."""
    for path in folder.iterdir():
        # Probe with a datagram socket. For a live server, this fails with a different error, and
        # the server never sees the attempt.
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe, suppress(OSError):
            try:
                probe.connect(str(path))
            except ConnectionRefusedError:
                path.unlink()


def remove_sockets(*names: str) -> None:
    """Remove the named sockets and any stale ones, then the socket directory if it is empty."""
    with suppress(OSError), _locked_folder() as folder:
        for name in names:
            (folder / name).unlink(missing_ok=True)
        _remove_dead_sockets(folder)
        folder.rmdir()


def end_server(
    server: subprocess.Popen[bytes], run_folder: str, environment: Mapping[str, str]
) -> None:
    """Kill a fork server that `start_server` started, and remove its socket."""
    server.kill()
    server.wait()
    # Remove the socket by name: the server's child listens briefly, so it does not look stale yet.
    remove_sockets(_socket_name(run_folder, environment))


def start_server(
    run_folder: str, environment: Mapping[str, str], *, lasts: bool = False
) -> subprocess.Popen[bytes]:
    """Start this host's fork server for a run.

    Args:
        lasts: keep the server alive until this process exits, rather than until its last stub does.

    Raises:
        OSError: a server is already running, or there is no private directory for its socket.
    """
    try:
        _private_folder()
    except OSError as error:
        if lasts:
            sys.stderr.write(
                f"arignote: cannot create a private temporary directory ({error}). If a worker "
                "dies, the run will have to resume from its latest checkpoint. Set TMPDIR to a "
                "writable directory to avoid this.\n"
            )
        raise
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        with _locked_folder() as folder:
            _remove_dead_sockets(folder)
            listener.bind(str(folder / _socket_name(run_folder, environment)))
            listener.listen(socket.SOMAXCONN)
        number = listener.fileno()
        command = [sys.executable, "-m", FORK_SERVER, str(number)]
        return subprocess.Popen(
            [*command, str(os.getpid())] if lasts else command,
            pass_fds=[number],
            env={k: v for k, v in environment.items() if not k.startswith(_RANK_PREFIXES)},
            # Launchers signal process groups, and a signal for one worker must not reach the
            # server.
            start_new_session=True,
            # The launcher waits until all processes have closed these streams.
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
