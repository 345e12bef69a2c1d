"""One start of the workers on all hosts, from torchrun's start to the end of the last process."""

from __future__ import annotations

import json
import math
import os
import re
import select
import signal
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from functools import partial

from arignote.base import control
from arignote.base.failure import FAILURE_FILE, Report
from arignote.comm.relay.forwarder import LOST_RELAY_ADVICE
from arignote.comm.relay.server import ABOUT_PORT
from arignote.launch.hosts import Host
from arignote.launch.signals import is_in_background
from arignote.recorder.events import OUT_VARIABLE
from arignote.ssh.cause import Failure, FailureKind, first_cause, is_only_effect
from arignote.ssh.channel import Kind
from arignote.ssh.connection import AgentConnection, Event, LostHostError
from arignote.ssh.console import Console, Terminal
from arignote.ssh.folders import Folders
from arignote.ssh.host import defaults
from arignote.ssh.host.environment import INTERFACE_VARIABLES
from arignote.ssh.host.torchrun import TORCHRUN_ENDED
from arignote.ssh.hosts import Hosts
from arignote.ssh.job import Job, moved, torchrun_options
from arignote.ssh.protocol.agent import Agent
from arignote.ssh.python import program
from arignote.ssh.tracebacks import crashes_in, error_in
from arignote.ssh.tunnels import ConnectionPlan
from arignote.ssh.worker.wrapper import ENDED, LAUNCHED

_LOOK_SECONDS = 0.05
_SETTLE_SECONDS = 1.0
"""After a failure, we wait this long for the other hosts to report an earlier one."""
_EFFECT_SECONDS = 3.0
"""We wait this long instead if the workers have only reported that a peer is gone."""
_SAME_ERROR_SECONDS = 5.0
"""After an error of the script, we wait this long for a slower host to make the same one."""
_LAST_BYTES = 1 << 15
_REPORTED_GRACES = 5
"""After its report, a worker may finish an upload for so many times `launch.grace_seconds`."""
_LOST_RELAY = re.compile(rf"arignote: .*{LOST_RELAY_ADVICE}\r?\n".encode())
_NO_NAME = re.compile(rb"\[W[^\n]*\[c10d\] The hostname of the client socket cannot be [^\n]*\n")
"""torch looks up the name of ::ffff:127.0.0.1 only for its log, and warns if DNS has none."""


class Attempt:
    """One start of the workers. The caller passes the agents' events to `on_event`.

    Attributes:
        cause: why the workers have ended early; None if they have not.
        failures: all that the hosts have reported, of which most only follow from the cause.
        marks: the names of the files that workers have left in their control folders.
    """

    def __init__(
        self, job: Job, placed: Sequence[Host], hosts: Hosts, folders: Folders, console: Console
    ) -> None:
        self._job, self._placed, self._hosts = job, placed, hosts
        self._folders, self._console = folders, console
        self._workers = sum(host.slots for host in placed)
        self._terminal = Terminal.find()
        self._reads_keyboard = 0 in self._terminal.descriptors
        self.failures: list[Failure] = []
        self._codes: dict[int, int] = {}
        self._has_lone_launcher = False
        self._is_stopping = False
        self._logs: dict[str, str] = defaultdict(str)
        self._last_words: dict[int, bytes] = defaultdict(bytes)
        self.cause: Failure | None = None
        self.marks: set[str] = set()

    @property
    def has_succeeded(self) -> bool:
        """Whether all workers have ended with the code 0, and none has reported an error."""
        # A shell script may go on after a failed training, whose traceback only we have.
        if any(failure.how is FailureKind.REPORTED for failure in self.failures):
            return False
        return len(self._codes) == self._workers and not any(self._codes.values())

    def run(self, plan: ConnectionPlan, run: str, restarts: int, asked: list[int]) -> None:
        """Start the workers, and return when no process is left on the hosts that answer."""
        with suppress(LostHostError):  # `_watch` finds that host.
            lacking = self._hosts.each(
                lambda connection: self._start(connection, plan, run, restarts)
            )
            for name, variables in lacking.items():
                for variable in variables if not restarts else ():
                    what = "interface" if variable in INTERFACE_VARIABLES else "path"
                    self._console.say(f"{name} lacks the {what} in {variable}, which is left out")
        self._watch(plan, asked)
        if self.failures and not self.has_succeeded:
            self.cause = first_cause(self.failures, [host.name for host in self._placed])
        self._hosts.obeyed = len(asked)
        # A script's helpers, such as an upload of its curves, may finish.
        patience = self._job.settings.grace_seconds if self.has_succeeded else 0
        self._is_stopping = True
        self._hosts.ask_living(lambda agent: agent.torchrun.stop(patience))
        self._hosts.poll()
        self._console.finish(lambda host, rank: self._shows_errors_of(host, rank, bool(asked)))

    def on_event(self, event: Event) -> None:
        """Show or record an event that an agent has sent."""
        host, name, fields = event
        if name == "printed":
            self._show(host, fields["rank"], fields["descriptor"], fields["text"].encode("latin-1"))
        elif name == "logged":
            self._logs[host] = (self._logs[host] + fields["text"])[-100_000:]
            # After a crash in a thread or in the relay, torchrun may go on waiting for minutes.
            whole_lines = self._logs[host].rpartition("\n")[0]
            self._console.show_crashes(host, crashes_in(whole_lines).values())
            for line in fields["text"].splitlines():
                if line.startswith("arignote: waiting"):
                    self._console.say(f"{host} is still waiting for the other hosts' torchrun")
                elif line.startswith(f"arignote: {ABOUT_PORT}"):
                    self._console.say(line.removeprefix("arignote: "))
        elif name == "mark":
            self.marks.add(fields["mark"])
            self.failures += self._failure_in(host, fields["mark"], fields.get("text", ""))
            # The parent of a spawned process answers that line with a traceback.
            self._console.holds_errors |= any(failure.is_alone for failure in self.failures)
            self._mention_lone_launcher()

    def _mention_lone_launcher(self) -> None:
        """A launcher within the command waits for all workers, also for those that have ended."""
        launches = Counter(mark.split("_")[1] for mark in self.marks if mark.startswith(LAUNCHED))
        ended = [rank for rank, code in self._codes.items() if not code]
        fewest = min((launches[str(rank)] for rank in ended), default=math.inf)
        if not self._has_lone_launcher and max(launches.values(), default=0) > fewest:
            self._has_lone_launcher = True
            self._console.say(
                "some workers have ended without the last torchrun or accelerate launch of the "
                "others, whose program will wait for them if it creates a process group: start a "
                "program for one worker with plain python"
            )

    def _show(self, host: str, rank: int, descriptor: int, data: bytes) -> None:
        # The console names the worker itself, unless it is worker 0.
        data = _NO_NAME.sub(b"", data).replace(b"arignote: worker %d: " % rank, b"arignote: ")
        if self._is_stopping:
            # We kill the relay ourselves, and a forwarder may outlive it for a moment.
            data = _LOST_RELAY.sub(b"", data)
        if descriptor == 2:
            self._folders.note_error(host, data)
        local = data.replace(os.fsencode(self._folders.paths[host]), bytes(self._folders.root))
        if descriptor == 2 or (rank == 0 and self._terminal.merged):
            self._last_words[rank] = (self._last_words[rank] + local)[-_LAST_BYTES:]
        # So the same traceback has the same text on all hosts.
        self._console.printed(host, rank, descriptor, local if rank and descriptor == 2 else data)

    def _start(
        self, connection: AgentConnection, plan: ConnectionPlan, run: str, restarts: int
    ) -> list[str]:
        index = [host.name for host in self._placed].index(connection.name)
        first, count = sum(host.slots for host in self._placed[:index]), self._placed[index].slots
        root, paths = str(self._folders.root), self._folders.paths
        required = self._job.required(count, is_remote=connection.is_remote)
        variables = moved(required, root, paths[connection.name]) | {
            control.CONNECT_VARIABLE: plan.mode
        }
        variables[control.HOSTS_VARIABLE] = json.dumps(
            [[host.name, host.slots] for host in self._placed]
        )
        if plan.admitted and index == 0:
            variables[control.ADMITTED_VARIABLE] = " ".join(plan.admitted)
        if self._job.settings.restarts:
            variables[control.RESTARTABLE_VARIABLE] = run
        if connection.facts.compiler_problem:
            variables[control.NO_COMPILER_VARIABLE] = "1"
        if OUT_VARIABLE in required:
            # Only worker 0 uses it, and the workers would remark on a difference.
            variables[OUT_VARIABLE] = moved(required, root, paths[self._placed[0].name])[
                OUT_VARIABLE
            ]
        address, port = plan.masters[connection.name]
        options = torchrun_options(
            self._placed, index, f"[{address}]" if ":" in address else address, port
        )
        lacking = connection.agent.torchrun.start(
            options=[
                *options,
                f"--rdzv-conf=timeout={self._job.settings.start_timeout_seconds:.0f}",
            ],
            words=self._folders.words_for(connection.name),
            ranks=list(range(first, first + count)),
            offered=moved(self._job.offered(), root, paths[connection.name])
            if connection.is_remote
            else {},
            variables=variables,
            restarts=restarts,
            terminal=asdict(self._terminal),
            files=self._folders.setup_for(connection.name),
            program=program.setup() | {"defaults": defaults.collect()}
            if connection.is_remote
            else None,
        )
        return [name for name in lacking if name not in variables]

    def _watch(self, plan: ConnectionPlan, asked: list[int]) -> None:
        """Return when the workers have ended, or must be ended."""
        failed_at = asked_at = reported_at = None
        while len(self._codes) < self._workers:
            self._hosts.poll(_LOOK_SECONDS)
            now = time.monotonic()
            if asked and asked_at is None:
                asked_at, self._hosts.obeyed = now, len(asked)
                # As under MPI, any other request than Ctrl-C asks the script to save.
                number = signal.SIGINT if asked[0] == signal.SIGINT else signal.SIGUSR1
                self._console.holds_errors = True
                if not any(self._hosts.ask_living(partial(_signal, number))):
                    return
            if asked_at is not None:
                if (
                    len(asked) > self._hosts.obeyed
                    or now - asked_at > self._job.settings.grace_seconds
                ):
                    return
                continue
            self._follow_terminal()
            self.failures += [
                failure for failure in self._breaks(plan) if failure not in self.failures
            ]
            if any(failure.how is FailureKind.REPORTED for failure in self.failures):
                # A thread or NCCL may keep that worker from ever ending.
                reported_at = reported_at or now
                if now - reported_at > _REPORTED_GRACES * self._job.settings.grace_seconds:
                    return
            if any(
                failure.how not in (FailureKind.CALLED_EXIT, FailureKind.REPORTED)
                for failure in self.failures
            ):
                failed_at, self._console.holds_errors = failed_at or now, True
                if now - failed_at > self._seconds_to_settle():
                    return

    def _seconds_to_settle(self) -> float:
        if is_only_effect(self.failures):
            return _EFFECT_SECONDS
        hosts = [host.name for host in self._placed]
        cause = first_cause(self.failures, hosts)
        is_open = cause.error and not (cause.may_pass or cause.is_common)
        has_silent_host = set(hosts) - {failure.host for failure in self.failures}
        return _SAME_ERROR_SECONDS if is_open and has_silent_host else _SETTLE_SECONDS

    def _breaks(self, plan: ConnectionPlan) -> Iterator[Failure]:
        for connection in self._hosts.connections:
            if not connection.is_open:
                yield Failure(connection.name, FailureKind.BROKE, why=connection.why_closed)
        for host in (tunnel.host for tunnel in plan.tunnels if tunnel.has_broken):
            yield Failure(host, FailureKind.BROKE, why=f"the ssh tunnel to {host} has broken")

    def _follow_terminal(self) -> None:
        """Pass a new size of the window and typed text on to worker 0."""
        if not self._terminal.descriptors:
            return
        if (terminal := Terminal.find()).size != self._terminal.size:
            self._terminal = terminal
            self._hosts.ask_living(lambda agent: agent.torchrun.resize(terminal.size))
        with suppress(OSError):
            if (
                self._reads_keyboard
                and not is_in_background(0)
                and select.select([0], [], [], 0)[0]
            ):
                typed = os.read(0, select.PIPE_BUF)
                self._reads_keyboard = bool(typed)
                self._hosts.connections[0].channel.send(Kind.KEYBOARD, typed)

    def _failure_in(self, host: str, mark: str, text: str) -> list[Failure]:
        if mark.startswith(ENDED):
            rank, code = map(int, mark.removeprefix(ENDED).split("_"))
            self._codes[rank] = code
            why = error_in(self._last_words[rank].decode(errors="replace")) if code > 0 else ""
            return [Failure(host, FailureKind.ENDED, code, rank, why=why)] if code else []
        if mark.startswith(control.STATUS):
            return [Failure(host, FailureKind.CALLED_EXIT, int(mark.removeprefix(control.STATUS)))]
        if mark == FAILURE_FILE:
            report = Report(**json.loads(text) | {"host": host})
            failure = Failure(host, FailureKind.REPORTED, report.exit_code, report.rank, report)
            # So the same error has the same text on all hosts.
            error = failure.error.replace(self._folders.paths[host], str(self._folders.root))
            return [replace(failure, why=error)]
        if mark.startswith(TORCHRUN_ENDED):
            code = int(mark.removeprefix(TORCHRUN_ENDED))
            return [
                Failure(host, FailureKind.TORCHRUN_ENDED, code, why=_error_in(self._logs[host]))
            ]
        return []

    def _shows_errors_of(self, host: str, rank: int, was_asked: bool) -> bool:
        if self.cause is None:
            return self.has_succeeded or not was_asked
        if self.cause.is_alone:
            return False
        is_culprit = host == self.cause.host and self.cause.rank in (rank, None)
        # If we know no error, only some worker's text can tell why all have ended.
        first = next((failure for failure in self.failures if failure.rank is not None), self.cause)
        is_culprit |= not self.cause.error and (first.host, first.rank) == (host, rank)
        return is_culprit and self.cause.how is not FailureKind.BROKE and not was_asked


def _error_in(log: str) -> str:
    """Return the line of torchrun's output that says most about its end."""
    # Its report about killed wrappers has the first of them last.
    if signals := re.findall(r"exitcode +: -(\d+)", log):
        return f"the parent of a worker was killed by signal {signals[-1]}"
    lines = [line.strip() for line in log.splitlines() if any(map(str.isalnum, line))]
    telling = [line for line in lines if "error: " in line.lower() or "Exception: " in line]
    return (telling or lines or [""])[-1].removeprefix("arignote: error: ")


def _signal(number: int, agent: Agent) -> int:
    return agent.torchrun.signal(number)
