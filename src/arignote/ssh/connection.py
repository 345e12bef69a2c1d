"""The launcher's connection to the agent, the helper process that it starts on each host."""

from __future__ import annotations

import fcntl
import os
import queue
import select
import shlex
import signal
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import IO, Any, NamedTuple, cast

from arignote import __version__
from arignote.base.errors import ArignoteError, UserError
from arignote.launch_common.hosts import is_here
from arignote.ssh import login, tags
from arignote.ssh.channel import SILENT_SECONDS, Channel, Kind
from arignote.ssh.protocol.agent import Agent, Facts
from arignote.ssh.protocol.events import News, decode
from arignote.ssh.rpc.calls import Calls, ClosedError, RemoteError, StalledError
from arignote.ssh.rpc.interfaces import Request, Scheduling, stub
from arignote.ssh.tracebacks import crashes_in

_LOGIN_SECONDS = 60.0
_CLOSE_SECONDS = 3.0
_ENDING_SECONDS = 5.0
_PIPE_BYTES = 1 << 20
_MOST_LINES = 1000
_MOST_EVENTS = 1000
"""Stop reading above this many unhandled events, so that a slow terminal throttles the workers."""


class LostHostError(ArignoteError):
    """Raised when a host is unreachable, possibly only temporarily."""

    exit_code = 1


class CrashError(LostHostError):
    """Raised when a host's agent process has crashed with a traceback."""


class Event(NamedTuple):
    """A notification for the launcher, together with the name of the host that sent it."""

    host: str
    news: News


Events = queue.SimpleQueue[Event]


class AgentConnection:
    """The launcher's connection to one host.

    The connection starts as a shell, in which the launcher then starts Arignote's helper process
    (the agent).

    Call `log_in` first; `close` may be called at any time.

    Args:
        patience_seconds: how long ssh keeps an unresponsive connection open.

    Attributes:
        tag: the agent's unique identifier; see `tags.py`.
        away_seconds: how long the host has not responded to this connection or to new logins.
    """

    channel: Channel
    facts: Facts
    on_transfer: Callable[[bytes], None]
    """The callback for incoming rsync or tar data. Each transfer sets it before it begins."""

    def __init__(self, name: str, events: Events, patience_seconds: float = SILENT_SECONDS) -> None:
        self.name, self._events, self.patience_seconds = name, events, patience_seconds
        self.tag = tags.new_tag()
        self.away_seconds = 0.0
        self._has_ended = False
        self._why_given_up = ""
        self.is_remote = True
        self.version = self.python = ""
        """The agent's Arignote version and Python path, or empty if the host has no Arignote."""
        self.is_open = False
        self.said: deque[str] = deque(maxlen=50)
        """The last lines that ssh and the login scripts have printed to stderr."""
        self._log: deque[str] = deque(maxlen=_MOST_LINES)
        """The last lines on stderr since the agent has started."""
        self.crashes: dict[str, str] = {}
        """The agent's tracebacks by error message, filled in when the connection closes."""
        self.calls = Calls(lambda data: self.channel.send(Kind.CALL, data), name)
        self.agent = stub(Agent, self._call)
        self._process: subprocess.Popen[bytes] | None = None
        self.why_closed = f"the connection to {name} is closed"

    def log_in(self) -> None:
        """Start a shell on the host. Login errors are raised by the first call to `ask`."""
        # Logging in as another user requires ssh, even on the local host.
        self.is_remote = "@" in self.name or not is_here(self.name)
        command = login.ssh_command(
            self.name, "-oClearAllForwardings=yes", patience_seconds=self.patience_seconds
        )
        try:
            process = self._process = subprocess.Popen(
                [*command, "exec sh"] if self.is_remote else ["/bin/sh"],
                bufsize=0,
                env=login.ssh_environment() if self.is_remote else None,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                # Detach ssh from the terminal, so that it gets no Ctrl-C and cannot prompt.
                start_new_session=True,
            )
        except FileNotFoundError:
            raise UserError(
                "the ssh command was not found. Run `sudo apt install openssh-client` to install "
                "it."
            ) from None
        self._target = cast("IO[bytes]", process.stdin)
        self._source = cast("IO[bytes]", process.stdout)
        self._listener = threading.Thread(target=self._listen, args=[process.stderr], daemon=True)
        self._listener.start()

    def ask(self, script: bytes) -> str:
        """Run a script in the host's shell and return its one-line response."""
        with suppress(BrokenPipeError):
            self.write(script, _LOGIN_SECONDS)
        return self.answer(_LOGIN_SECONDS)

    def start_agent(self, script: bytes) -> bool:
        """Run a startup script from `login.py`, and return whether it started an agent."""
        self.version, _, self.python = self.ask(login.with_tag(self.tag, script)).partition(" ")
        if self.version:
            self.channel = Channel(self._source, self._target)
            self.is_open = True
            threading.Thread(target=self._read, args=[self._source], daemon=True).start()
        return bool(self.version)

    def write(self, data: bytes, seconds: float) -> None:
        """Write to the stdin of the host's shell, raising BrokenPipeError if it has exited.

        Raises:
            LostHostError: the host has not accepted any data for `seconds`.
        """
        rest, waiting = memoryview(data), select.poll()
        try:
            if len(data) >= _PIPE_BYTES:
                # Enlarge the pipe so that ssh stays busy while we read the next files.
                with suppress(OSError):
                    fcntl.fcntl(self._target, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)
            waiting.register(self._target, select.POLLOUT)
            os.set_blocking(self._target.fileno(), False)
            while rest:
                if not waiting.poll(1000 * seconds):
                    raise LostHostError(f"{self.name} has not accepted any data for {seconds:g} s")
                rest = rest[self._target.write(rest) or 0 :]
            os.set_blocking(self._target.fileno(), True)
        except ValueError:  # Another thread has closed the connection.
            raise BrokenPipeError from None

    def end_input(self) -> None:
        """Close the shell's stdin. Its output can still be read."""
        self._target.close()

    def answer(self, seconds: float) -> str:
        """Wait for an output line that starts with `login.GREETING`, and return the rest of it.

        Raises:
            LostHostError: the login failed, or no such line arrived within `seconds`.
        """
        deadline, line, source = time.monotonic() + seconds, bytearray(), self._source
        printed: deque[int] = deque(maxlen=4096)
        waiting = select.poll()
        waiting.register(source, select.POLLIN)
        while not (line.endswith(b"\n") and line.startswith(login.GREETING.encode())):
            if not waiting.poll(1000 * max(0.0, deadline - time.monotonic())):
                raise LostHostError(
                    f"{self.name} did not respond within {seconds:g} s. Check that `ssh "
                    f"{shlex.quote(login.destination(self.name))} true` completes without hanging."
                )
            # Frames follow the greeting, so we must not read past it.
            if not (byte := source.read(1)):
                self._listener.join(1.0)
                text = bytes(printed).decode(errors="replace")
                raise LostHostError(login.why_no_login(self.name, list(self.said), text))
            printed += byte
            if line.endswith(b"\n"):
                line.clear()
            line += byte
        return os.fsdecode(bytes(line)).removeprefix(login.GREETING).strip()

    def read(self, size: int, seconds: float) -> bytes:
        """Read exactly `size` bytes from the shell, raising LostHostError on timeout or EOF."""
        data, waiting = bytearray(), select.poll()
        waiting.register(self._source, select.POLLIN)
        while len(data) < size:
            if not (waiting.poll(1000 * seconds) and (more := self._source.read(size - len(data)))):
                raise LostHostError(self.why_closed)
            data += more
        return bytes(data)

    def send_transfer(self, data: bytes) -> None:
        """Send a chunk of rsync or tar data to the agent."""
        self.channel.send(Kind.TRANSFER, data)
        self.calls.active_at = time.monotonic()

    @property
    def seconds_left(self) -> float:
        """How many seconds the host's agent may keep running if it receives no more data."""
        if not self.version or self._has_ended:
            return 0.0
        return (
            max(0.0, self.channel.patience_seconds - self.channel.silent_seconds) + _ENDING_SECONDS
        )

    def give_up(self, why: str, *, has_ended: bool = False) -> None:
        """Declare the host lost if it sends no data within the next second.

        Pass `has_ended` if its agent is known to have exited.
        """
        self._why_given_up, self._has_ended = self._why_given_up or why, has_ended
        self.channel.is_given_up = True

    def close(self) -> None:
        """Close the connection, which makes the agent kill its child processes and exit."""
        if (process := self._process) is None:
            return
        if self.is_open:
            self.channel.close()
            with suppress(subprocess.TimeoutExpired):
                process.wait(_CLOSE_SECONDS)
        if process.poll() is None:
            # Signal the whole process group, which includes any ssh to a jump host.
            with suppress(OSError):
                os.killpg(process.pid, signal.SIGTERM)
            with suppress(subprocess.TimeoutExpired):
                process.wait(_CLOSE_SECONDS)
            process.kill()
            process.wait()
        cast("IO[bytes]", process.stdin).close()

    def _call(self, request: Request, arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
        if request.scheduling is not Scheduling.IN_TURN:
            return self.calls.call(request, arguments, options)
        try:
            return self.calls.call(request, arguments, options)
        except RemoteError as error:
            raise UserError(f"{self.name}: {with_advice(str(error.strerror))}") from None
        except StalledError as error:
            self.close()
            raise LostHostError(str(error.strerror)) from None
        except ClosedError:
            raise (CrashError if self.crashes else LostHostError)(self.why_closed) from None

    def _listen(self, errors: IO[bytes]) -> None:
        has_started = False
        with errors:
            for line in errors:
                text = line.decode(errors="replace").rstrip()
                if text == login.GREETING:
                    has_started = True
                elif has_started:
                    self._log.append(text)
                elif text:
                    self.said.append(text.strip())

    def _read(self, source: IO[bytes]) -> None:
        with source:
            for kind, data in self.channel.frames():
                if kind is Kind.TRANSFER:
                    self.calls.active_at = time.monotonic()
                    self.on_transfer(data)
                elif kind is Kind.CALL:
                    self.calls.receive(data)
                else:
                    while self._events.qsize() > _MOST_EVENTS:
                        time.sleep(0.01)
                    self._events.put(Event(self.name, decode(data)))
        if not self.channel.fell_silent:
            # The traceback is sent on stderr, and may arrive after stdout has closed.
            self._listener.join(1.0)
        # Another version may fail to import the agent, which `checks.py` reports more clearly.
        if self.version == __version__:
            self.crashes = crashes_in("\n".join(self._log.copy()))
        if self.crashes:
            self.why_closed = f"the Arignote process on {self.name} crashed ({[*self.crashes][-1]})"
        elif self.channel.fell_silent:
            silence = f"{self.name} has not responded for {self.channel.patience_seconds:g} s"
            self.why_closed = self._why_given_up or silence
        elif self.is_remote:
            self.why_closed = f"the ssh connection to {self.name} was lost"
        else:
            self.why_closed = f"the Arignote process on {self.name} was killed"
        self.is_open = False
        self.calls.close(self.why_closed)
        if self.channel.fell_silent:
            # Other threads may be stuck in a write to ssh.
            self.close()


def with_advice(error: str) -> str:
    """Return a host's error message, adding advice if it indicates a full disk."""
    if "No space left" in error or "quota exceeded" in error or "No usable temporary" in error:
        return (
            f"the disk is full ({error}). Run `df -h ~/.cache /tmp` on that host to see which file "
            "system is full, and free up some space."
        )
    return error
