"""Upload files to a remote host by running rsync or tar over the existing ssh connection."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING, cast

from arignote.base.errors import UserError
from arignote.base.files import memory_file
from arignote.ssh.channel import CHUNK_BYTES, Channel, Kind, write_all
from arignote.ssh.files import rsh
from arignote.ssh.protocol.agent import Transfer

if TYPE_CHECKING:
    from arignote.ssh.connection import AgentConnection

_RSYNC = ["rsync", "--perms", "--times", "--ignore-times", "--from0", "--ignore-missing-args"]
# Only the POSIX format preserves sub-second timestamps.
_PACK = ["tar", "-c", "-f-", "--format=posix", "--hard-dereference", "--ignore-failed-read"]
_PACK += ["--no-recursion", "--null", "-T-"]
_UNPACK = ["tar", "-x", "-f-", "-p", "--no-same-owner", "--warning=no-timestamp"]
_HARMLESS = {"rsync": (0, 24), "tar": (0, 1)}
"""The exit codes for success, and for a file that vanished or changed during the transfer."""
_START_SECONDS = _END_SECONDS = 60.0


class Receiver(Transfer):
    """Runs the rsync or tar process that receives uploaded files on the remote host."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._input: IO[bytes] | None = None
        self._wait: Callable[[], str] = str

    def begin(self, command: list[str], folder: str) -> None:
        """Start the receiving rsync or tar `command` in the directory `folder`."""
        process, errors = _start(command, Path(folder), subprocess.PIPE, subprocess.PIPE)
        self._input, output = process.stdin, cast("IO[bytes]", process.stdout)

        def wait() -> str:
            with output:
                _send_all(output, lambda data: self._channel.send(Kind.TRANSFER, data))
            return _problem(process, errors)

        self._wait = wait

    def end(self) -> str:
        """Forward the process's output until it exits, and return its error message or ""."""
        return self._wait()

    def receive(self, data: bytes) -> None:
        """Write data from the launcher to the process's stdin. Empty data closes stdin."""
        if self._input is not None:
            _deliver(self._input, data)


def upload(
    connection: AgentConnection,
    program: str,
    paths: Sequence[str],
    folder: Path,
    there: str,
    count: Callable[[int], None],
    *,
    follows_symlinks: bool = False,
) -> None:
    """Upload `paths` from the local directory `folder` to the remote directory `there`.

    Args:
        count: called with the number of bytes in each transferred chunk.
        follows_symlinks: whether to send a symlink's target instead of the symlink.

    Raises:
        UserError: rsync or tar failed on either host.
    """
    with ExitStack() as stack:
        names = stack.enter_context(open(memory_file("names"), "w+b", 0))  # noqa: PTH123
        # Prefix each name with `./`, because rsync treats a leading `#` as a comment.
        write_all(names, b"".join(b"./" + os.fsencode(path) + b"\0" for path in paths))
        names.seek(0)
        pack = [_PACK[0], *(["--dereference"] if follows_symlinks else []), *_PACK[1:]]
        if program == "rsync":
            near, errors, far, source, target = _start_rsync(names, folder, follows_symlinks)
        else:
            near, errors = _start(pack, folder, names, subprocess.PIPE)
            far, source, target = _UNPACK, cast("IO[bytes]", near.stdout), names
        stack.enter_context(errors)
        stack.callback(near.wait)
        stack.callback(near.kill)

        def receive(data: bytes) -> None:
            count(len(data))
            _deliver(target, data)

        def send(data: bytes) -> None:
            connection.send_transfer(data)
            count(len(data))

        connection.on_transfer = receive
        connection.agent.transfer.begin(far, there)
        sender = threading.Thread(target=_send_all, args=(source, send), daemon=True)
        sender.start()
        problem = connection.agent.transfer.end()
        if problem and near.args == pack:
            near.kill()
        problem = problem or _problem(near, errors)
        sender.join(_END_SECONDS)
        source.close()
    if problem:
        raise UserError(
            f"could not copy files to {connection.name} ({problem}). Use df to check the free disk "
            "space on both hosts, then try again."
        )


def _start_rsync(
    names: IO[bytes], folder: Path, follows_symlinks: bool
) -> tuple[subprocess.Popen[bytes], IO[bytes], list[str], IO[bytes], IO[bytes]]:
    """Start rsync, and return its process, its stderr, the remote command and its two pipes."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with ours, theirs:
        words = [sys.executable, "-SI", rsh.__file__, str(theirs.fileno())]
        # rsync has its own quoting rules.
        shell = " ".join("'" + word.replace("'", "''") + "'" for word in words)
        # The mirror's directories already exist, and rsync must not change their permissions.
        ends = [*(["--copy-links"] if follows_symlinks else []), "--no-implied-dirs", ".", "h:."]
        command = [*_RSYNC, "--files-from=-", "-e", shell, *ends]
        process, errors = _start(command, folder, names, subprocess.DEVNULL, theirs.fileno())
        theirs.close()
        ours.settimeout(_START_SECONDS)
        text, files, *_ = socket.recv_fds(ours, CHUNK_BYTES, 2)
    if not text:
        raise UserError(
            f"rsync failed to start ({_problem(process, errors)}). Upgrade to rsync 3.1 or later."
        )
    for file in files:
        os.set_blocking(file, True)
    source, target = os.fdopen(files[0], "rb", 0), os.fdopen(files[1], "wb", 0)
    return process, errors, json.loads(text), source, target


def _start(
    command: list[str], folder: Path, stdin: IO[bytes] | int, stdout: int, *passed: int
) -> tuple[subprocess.Popen[bytes], IO[bytes]]:
    # Keep stderr in memory, so that a "disk full" error is not lost.
    errors = open(memory_file("errors"), "w+b")  # noqa: PTH123, SIM115
    process = subprocess.Popen(
        command,
        bufsize=0,
        cwd=folder,
        env={name: value for name, value in os.environ.items() if name != "TAR_OPTIONS"},
        stdin=stdin,
        stdout=stdout,
        stderr=errors,
        pass_fds=passed,
        start_new_session=True,
    )
    return process, errors


def _problem(process: subprocess.Popen[bytes], errors: IO[bytes]) -> str:
    """Wait for a process to exit, and return the first line of its stderr if it failed."""
    with errors:
        try:
            code = process.wait(_END_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            code = process.wait()
        errors.seek(0)
        said = errors.readline().decode(errors="replace").strip()
    program = cast("list[str]", process.args)[0]
    return "" if code in _HARMLESS[program] else said or f"{program} exited with code {code}"


def _send_all(source: IO[bytes], send: Callable[[bytes], None]) -> None:
    with suppress(OSError, ValueError):
        while data := source.read(CHUNK_BYTES):
            send(data)
    send(b"")


def _deliver(target: IO[bytes], data: bytes) -> None:
    # If the process has exited, `_problem` reports the reason.
    with suppress(OSError, ValueError):
        if data:
            write_all(target, data)
        else:
            target.close()
