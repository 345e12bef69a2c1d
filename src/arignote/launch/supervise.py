"""Start the processes of a run and watch them: forward signals, and clean up after them."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import psutil

from arignote.base import control, env_vars, failure, orphans, terminal, weight_marks
from arignote.base.errors import UserError
from arignote.base.fork_server import DYING_SECONDS, FORK_SERVER
from arignote.base.trackers import TRACKER_SECONDS, is_tracker
from arignote.config.settings import Launch
from arignote.launch.cause import RunEnd, WorkerEnd, find_cause
from arignote.launch.command import Launched
from arignote.launch.flavors.base import Death
from arignote.launch.leftovers import Leftovers
from arignote.launch.loopback import move_to_loopback
from arignote.launch.output import Output, Screen
from arignote.launch_common.hosts import find_allocation
from arignote.launch_common.signals import is_in_background, stop_signals

_POLL_SECONDS = 0.05
_AFTER_FAILURE_SECONDS = 3.0
_AFTER_FAILURE_HERE_SECONDS = 0.2
_AFTER_END_SECONDS = 30.0
_LOOK_SECONDS = 0.5
_TERMINATE_SECONDS = 1.5
CONNECT_SECONDS = 20.0
"""If MPI has not connected the hosts by then, a line says so."""
_NOT_CONNECTED = "MPI has not connected the hosts"
_STALLED = f"{_NOT_CONNECTED} within {CONNECT_SECONDS:g} s"
_NO_CAUSE = "a worker is still starting, or a port is blocked; `arignote doctor` tries the hosts"
_OR_SSH = "with --set launch.launcher=ssh, the run needs only ssh"
_LATE, _ASKED, _ASKED_AGAIN = "not all workers have joined", "asked to stop", "asked again"


@dataclass
class Outcome:
    """How the processes of a run ended."""

    exit_code: int
    asked_to_stop: int = 0
    """The signal that the launcher was sent; 0: none."""
    report: failure.Report | None = None
    """The error of the worker that failed first."""
    death: Death | None = None
    """A process that was killed from outside."""
    overdue: bool = False
    """The workers did not all join in time."""
    missing: str = ""
    """Those that have not begun to join, as in `worker 1, worker 3`, if all run on this host."""
    cut_short: bool = False
    """Whether the launcher killed the workers because it was asked to stop."""
    loaded: bool = False
    """Whether a worker has called `arignote.load`."""
    copied: bool = False
    """Whether a worker has left a copy with `arignote.snapshot`."""
    taken_over: bool = False
    """Whether a DDP module has trained with the rule of `arignote run --rule`."""
    weights_agree: bool | None = None
    """Whether a script has ended with equal weights, if it has exchanged its tensors itself."""
    divided: bool = False
    """Whether shares have changed the script's batches."""
    joined: bool = False
    """Whether all workers had joined; then the run's events name them."""
    ended_at: float = 0.0
    """When the first process was seen to have ended, in seconds since 1970."""


class Supervisor:
    """Runs one command line to its end. Workers save and exit on SIGUSR1.

    Args:
        script: they run a user's script. It gets Ctrl-C as a KeyboardInterrupt, and may read from
            stdin. Its start timeout begins when the first worker begins to join MPI.
        must_leave: whether the workers must save and exit for another reason than a signal.
        asked: the list of an enclosing `stop_signals`.
        fork_server: the process id of this host's fork server, if it can be watched. The workers
            are its descendants, not mpirun's.
        recovers: the workers go on from a state that is only in memory, so a request to stop lets
            them start and save it.
    """

    def __init__(
        self,
        launched: Launched,
        settings: Launch,
        screen: Screen,
        *,
        script: bool = False,
        must_leave: Callable[[], bool] = lambda: False,
        asked: list[int] | None = None,
        fork_server: int | None = None,
        recovers: bool = False,
    ) -> None:
        self._recovers = recovers
        self._fork_server = fork_server
        self._launched = launched
        self._settings = settings
        self._screen = screen
        self._script = script
        self._must_leave = must_leave
        self._asked: list[int] = [] if asked is None else asked
        self._output = Output(launched.flavor, screen)
        self._forked: dict[int, psutil.Process] = {}
        """The workers of this host's fork server, and their descendants."""
        self._started: dict[int, psutil.Process] = {}
        """The descendants of the MPI launcher."""
        self._has_forked = False
        is_script_on_hosts = env_vars.RELAY_VARIABLE in launched.environment
        self._could_use_ssh = is_script_on_hosts and find_allocation() is None
        is_trainer = env_vars.LAUNCHER_VARIABLE in launched.variables
        self._may_stall = is_script_on_hosts or (is_trainer and not launched.local_processes)
        """Whether workers on several hosts tell how far their start is, and no line has yet."""
        self._workers_left = True
        """Whether this host's fork server, if there is one, still has workers."""
        self._open_to_all = launched.flavor.stays_on_host and launched.local_processes > 0
        """Whether the MPI launcher listens on all interfaces without need."""

    def run(self) -> Outcome:
        """Start the processes, watch them, and return once none is left."""
        with (
            stop_signals(self._asked),
            _control_folder() as folder,
            closing(Leftovers(Path(folder))) as self._leftovers,
        ):
            return self._run(Path(folder))

    def _run(self, folder: Path) -> Outcome:
        if self._script:
            terminal.offer_terminal(folder)
        environment = self._launched.environment
        on_one_host = self._launched.local_processes > 0
        if on_one_host:
            environment = self._leftovers.variables | environment
        added = env_vars.of_control_folder(str(folder), environment, on_one_host=on_one_host)
        process = subprocess.Popen(
            self._launched.argv,
            env=environment | added,
            stdin=self._stdin(),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            # In its own session it does not get the terminal's Ctrl-C.
            start_new_session=True,
            preexec_fn=lambda: orphans.die_with_parent(signal.SIGTERM),
        )
        pumps = [
            threading.Thread(target=self._pump, args=(stream, error, folder), daemon=True)
            for stream, error in ((process.stdout, False), (process.stderr, True))
        ]
        for pump in pumps:
            pump.start()
        try:
            why = self._watch(process, folder)
        finally:
            ended_at, by_itself = time.time(), process.poll() is not None
            self._end_all(process)
        for pump in pumps:
            pump.join(timeout=2)
        if process.stdin is not None:
            process.stdin.close()
        self._screen.refresh()
        has_given_up = by_itself and process.returncode and self._is_cut_off(folder)
        if why == _STALLED or (has_given_up and not self._asked):
            line = self._with_way_out(f"{_NOT_CONNECTED}, because {self._launched.problem}")
            report = failure.describe(UserError(line), 0)
            report.may_pass = self._recovers
            return Outcome(report.exit_code, report=report, ended_at=ended_at)
        cause = find_cause(_worker_ends(folder), self._run_end(process, folder, by_itself))
        outcome = Outcome(
            cause.exit_code,
            asked_to_stop=self._asked[0] if self._asked else 0,
            report=cause.report,
            death=cause.death,
            overdue=why == _LATE,
            missing=self._missing(folder) if why == _LATE else "",
            cut_short=why in (_ASKED, _ASKED_AGAIN),
            loaded=(folder / control.LOADED).exists(),
            copied=(folder / control.COPIED).exists(),
            taken_over=(folder / control.TAKEN_OVER).exists(),
            weights_agree=weight_marks.agree(
                (mark.name for mark in folder.iterdir()), self._settings.workers
            ),
            divided=(folder / control.DIVIDED).exists(),
            joined=(folder / control.JOINED).exists() if self._script else self._screen.joined,
            ended_at=ended_at,
        )
        self._show_held_lines(outcome, by_script=cause.by_script)
        has_started = any(folder.glob(f"{control.STARTED}*"))
        if outcome.exit_code and self._could_use_ssh and not (self._asked or has_started):
            self._explain(
                "MPI has started no worker, and it needs all ports open in both directions"
            )
        return outcome

    def _stdin(self) -> int | None:
        """The stdin of the MPI launcher, which passes it on to worker 0."""
        if not self._script:
            return subprocess.DEVNULL
        # In another session it cannot read from the terminal.
        return subprocess.PIPE if sys.stdin.isatty() else None

    def _pump(self, stream: IO[bytes], error: bool, folder: Path) -> None:
        with stream:
            self._output.read(stream, error, folder)

    def _watch(self, process: subprocess.Popen[bytes], folder: Path) -> str:
        """Wait until the process ends, or return why it must be ended."""
        forwarded, joined, look_again = 0, False, 0.0
        since: dict[str, float] = {}  # when each reason to end the processes was first seen
        connected_at = time.monotonic()
        while process.poll() is None:
            time.sleep(_POLL_SECONDS)
            now = time.monotonic()
            if joined or not self._is_connecting(folder):
                connected_at = now
            elif now - connected_at > CONNECT_SECONDS and not self._launched.problem:
                self._explain(f"{_STALLED}: {self._launched.doubt or _NO_CAUSE}")
            self._screen.refresh()
            if process.stdin is not None:
                _pass_on_keyboard(process.stdin)
            if not joined and ((folder / control.JOINED).exists() or self._screen.joined):
                # All shared memory exists now, and is noted at once.
                joined, look_again = True, now
            if now >= look_again:
                # Rarely, since it reads all of /proc on cores that the workers need.
                look_again = now + _LOOK_SECONDS
                self._note_family(process)
            if joined and self._asked and not forwarded:
                forwarded = len(self._asked)
                interrupted = self._script and self._asked[-1] == signal.SIGINT
                interrupt = self._launched.flavor.interrupt if interrupted else signal.SIGUSR1
                process.send_signal(interrupt)
            if not self._asked and self._must_leave():
                # No deadline is needed: a worker that hangs is reported by the others.
                process.send_signal(signal.SIGUSR1)
            reasons = self._reasons_to_end(folder, joined, 0 < forwarded < len(self._asked))
            since = {reason: since.get(reason, now) for reason in reasons}
            for reason, seconds in reasons.items():
                if now - since[reason] >= seconds:
                    return reason
        return ""

    def _is_connecting(self, folder: Path) -> bool:
        """Return whether MPI's daemons or the workers are trying to reach each other."""
        if not self._may_stall:
            return False
        return not self._all_have(control.STARTED, folder) or any(folder.glob(control.joining("*")))

    def _is_cut_off(self, folder: Path) -> bool:
        """Return whether a trial has failed, and no late worker explains that none has joined."""
        if not (self._may_stall and self._launched.problem) or (folder / control.JOINED).exists():
            return False
        return not self._all_have(control.STARTED, folder) or self._all_have(
            control.joining(""), folder
        )

    def _all_have(self, mark: str, folder: Path) -> bool:
        job = self._launched.job
        return job is not None and len([*folder.glob(f"{mark}*")]) >= job.placement.processes

    def _explain(self, problem: str) -> None:
        """Say once why the start does not get further."""
        if self._may_stall:
            self._may_stall = False
            self._screen.line(f"arignote: {self._with_way_out(problem)}", error=True)

    def _with_way_out(self, problem: str) -> str:
        return f"{problem}; {_OR_SSH}" if self._could_use_ssh else problem

    def _reasons_to_end(self, folder: Path, joined: bool, asked_again: bool) -> dict[str, float]:
        """Why the processes must end; for each reason, how many seconds they have left."""
        report = failure.read(folder)
        # After a death, the MPI launcher needs a moment to name the process.
        is_clear = self._launched.local_processes and not (report and report.follows_death)
        to_clean_up = _AFTER_FAILURE_HERE_SECONDS if is_clear else _AFTER_FAILURE_SECONDS
        joining = not joined and (not self._script or any(folder.glob(control.joining("*"))))
        flavor, noise = self._launched.flavor, self._output.noise
        reports = failure.FAILURE_FILE, control.FAILED, control.LOST
        can_save = joined or (self._recovers and len(self._asked) == 1)
        reasons = {
            "a worker died": (any(folder.glob(f"{control.DIED}*")), 0.0),
            "MPI launcher reports it": (flavor.has_failed(noise), 0.0),
            _ASKED: (bool(self._asked), self._settings.grace_seconds if can_save else 0.0),
            _ASKED_AGAIN: (asked_again, 0.0),
            # The MPI launcher's own clean-up hangs if a process is stopped (SIGSTOP).
            "a worker failed": (any((folder / name).exists() for name in reports), to_clean_up),
            # If the link to another host is cut, mpirun ends those here, and then hangs.
            "a worker is gone": (bool(flavor.death("\n".join(noise))), _AFTER_FAILURE_SECONDS),
            "no worker is left here": (joined and not self._workers_left, _AFTER_FAILURE_SECONDS),
            # A thread of the user may keep a worker alive.
            "the run has ended": (self._screen.ended, _AFTER_END_SECONDS),
            _STALLED: (self._is_cut_off(folder), CONNECT_SECONDS),
            _LATE: (joining, self._settings.start_timeout_seconds),
        }
        return {reason: seconds for reason, (holds, seconds) in reasons.items() if holds}

    def _note_family(self, process: subprocess.Popen[bytes]) -> None:
        """Remember all descendants, since some outlive their parent."""
        with suppress(psutil.Error):
            if self._fork_server is not None:
                server = psutil.Process(self._fork_server)
                servers = server.children()
                workers = [child for one in servers for child in one.children(recursive=True)]
                self._forked |= {child.pid: child for child in workers}
                # If it was killed before it had workers, a stub has started another. A stub that
                # cannot use it becomes the worker itself.
                self._has_forked |= bool(workers)
                self._workers_left = bool(workers) or not (self._has_forked and _is_alive(server))
            for child in psutil.Process(process.pid).children(recursive=True):
                self._started[child.pid] = child
                with suppress(psutil.Error):  # this child has ended
                    # Only after its daemon, if it has one, has connected and started a worker.
                    if self._open_to_all and not child.name().startswith("hydra"):
                        self._open_to_all = False
                        move_to_loopback(process.pid)
        self._leftovers.note([*self._forked, *self._started])

    def _end_all(self, process: subprocess.Popen[bytes]) -> None:
        """End what is left: first through mpirun if it reaches other hosts, then one by one."""
        self._note_family(process)
        if process.poll() is None and not self._launched.local_processes:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(_TERMINATE_SECONDS)
        # Fork servers end by themselves, unless there are workers to replace. They are told apart
        # only now, because before its exec a server has the command line of its parent.
        others = [child for child in self._started.values() if not _is_fork_server(child)]
        family = [*self._forked.values(), *others]
        trackers = list(filter(is_tracker, family))
        killed = _kill([child for child in family if child not in trackers])
        process.kill()
        process.wait()
        self._wait_for(killed, DYING_SECONDS)
        self._wait_for(trackers, TRACKER_SECONDS)
        _kill(trackers)

    def _wait_for(self, processes: list[psutil.Process], seconds: float) -> None:
        """Return when these processes have ended, after `seconds`, or at a further signal."""
        deadline, signals = time.monotonic() + seconds, len(self._asked)
        while any(map(_is_alive, processes)) and time.monotonic() < deadline:
            if len(self._asked) > signals:
                break
            time.sleep(0.005)

    def _run_end(self, process: subprocess.Popen[bytes], folder: Path, by_itself: bool) -> RunEnd:
        flavor = self._launched.flavor
        return RunEnd(
            process.returncode,
            by_itself=by_itself,
            has_launcher=flavor.has_launcher,
            named=flavor.death("\n".join(self._output.noise)),
            names_first_failure=flavor.names_first_failure,
            report=failure.read(folder) or self._refusal_elsewhere(process.returncode),
            asked_to_stop=bool(self._asked),
            script_joined=self._script and (folder / control.JOINED).exists(),
            workers_vanished=not (self._workers_left or self._screen.ended),
        )

    def _refusal_elsewhere(self, exit_code: int) -> failure.Report | None:
        """Return the user's mistake that only workers on other hosts have seen, and printed."""
        if self._script or exit_code != UserError.exit_code or not self._output.errors:
            return None
        message = self._output.errors[0].removeprefix(failure.ERROR_PREFIX)
        return failure.describe(UserError(message), 0)

    def _missing(self, folder: Path) -> str:
        """Name the workers that have not begun to join, if all run on this host."""
        ranks = range(self._launched.local_processes)
        missing = [rank for rank in ranks if not (folder / control.joining(rank)).exists()]
        return ", ".join(f"worker {rank}" for rank in missing)

    def _show_held_lines(self, outcome: Outcome, *, by_script: bool) -> None:
        """Print the errors of the processes that `outcome` does not contain."""
        reported = outcome.report.text() if outcome.report is not None else None
        # Several workers may report the same error.
        for line in dict.fromkeys(self._output.errors):
            if line != reported:
                self._screen.line(line, error=True)
        has_cause = by_script or outcome.report is not None or outcome.death is not None
        if outcome.exit_code and not (has_cause or outcome.asked_to_stop or outcome.overdue):
            # An unknown message is better than none.
            for line in self._output.noise:
                self._screen.line(line, error=True)


def _control_folder() -> tempfile.TemporaryDirectory[str]:
    """Create a temporary folder that workers accept as their user's (see `control.folder`)."""
    folder = tempfile.TemporaryDirectory(prefix="arignote-")
    if control.is_own_folder(Path(folder.name)):
        return folder
    # TMPDIR shows another owner, as on NFS with root_squash.
    folder.cleanup()
    return tempfile.TemporaryDirectory(prefix="arignote-", dir="/tmp")


def _kill(processes: list[psutil.Process]) -> list[psutil.Process]:
    """Kill these processes, and return those that have got the signal."""
    killed = []
    for process in processes:
        with suppress(psutil.Error):
            process.kill()
            killed.append(process)
    return killed


def _is_fork_server(process: psutil.Process) -> bool:
    with suppress(psutil.Error):
        return FORK_SERVER in process.cmdline()
    return False


def _is_alive(process: psutil.Process) -> bool:
    """Whether it still runs; a zombie does not, and may stay if its parent has gone."""
    with suppress(psutil.Error):
        # It looks like one as soon as its first thread has ended, but the last frees its memory.
        is_zombie = process.status() == psutil.STATUS_ZOMBIE and process.num_threads() <= 1
        return process.is_running() and not is_zombie
    return False


def _worker_ends(folder: Path) -> list[WorkerEnd]:
    """Return the ends of workers that the control folder tells of, the earliest first."""
    ends = {path: end for path in folder.iterdir() if (end := WorkerEnd.from_mark(path.name))}
    # All files are made on this host, also those for other hosts, so their times are comparable.
    return [ends[path] for path in sorted(ends, key=lambda path: path.stat().st_mtime_ns)]


def _pass_on_keyboard(pipe: IO[bytes]) -> None:
    """Copy typed text to `pipe` while this process is in the terminal's foreground."""
    keyboard = sys.stdin.fileno()
    with suppress(OSError):
        while not pipe.closed and not is_in_background(keyboard):
            typed, room, _ = select.select([keyboard], [pipe], [], 0)
            if not (typed and room):
                return
            text = os.read(keyboard, select.PIPE_BUF)
            if text:
                os.write(pipe.fileno(), text)
            else:
                pipe.close()
