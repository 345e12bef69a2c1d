"""Start and monitor a run's processes, forward signals to them, and decide when to kill them."""

from __future__ import annotations

import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import IO

from arignote.base import control, env_vars, failure, orphans, terminal, weight_marks
from arignote.base.errors import UserError
from arignote.config.settings import Launch
from arignote.launch.cause import RunEnd, WorkerEnd, find_cause
from arignote.launch.command import Launched
from arignote.launch.connecting import CONNECT_SECONDS, STALLED, Connecting
from arignote.launch.family import Family
from arignote.launch.keyboard import pass_on_keyboard
from arignote.launch.leftovers import Leftovers
from arignote.launch.outcome import Outcome
from arignote.launch.output import Output, Screen
from arignote.launch_common.signals import stop_signals

_POLL_SECONDS = 0.05
_AFTER_FAILURE_SECONDS = 3.0
_AFTER_FAILURE_HERE_SECONDS = 0.2
_AFTER_END_SECONDS = 30.0
_LOOK_SECONDS = 0.5
_LATE, _ASKED, _ASKED_AGAIN = "not all workers have joined", "asked to stop", "asked again"


class Supervisor:
    """Runs a launch command and monitors its processes until they have all exited.

    Workers save a checkpoint and exit on SIGUSR1.

    Args:
        script: whether the workers run a user's script. A script gets Ctrl-C as a KeyboardInterrupt
            and may read stdin. Its start timeout begins when the first worker starts to join MPI.
        must_leave: whether the workers must save and exit for another reason than a signal.
        asked: the list in which an enclosing `stop_signals` collects the received signals.
        fork_server: the process id of this host's fork server, if it can be watched. The workers
            are its descendants, not mpirun's.
        recovers: whether the workers resume from a state that exists only in memory. If so, a stop
            request still lets them start and save that state.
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
        self._launched = launched
        self._settings = settings
        self._screen = screen
        self._script = script
        self._must_leave = must_leave
        self._asked: list[int] = [] if asked is None else asked
        self._output = Output(launched.flavor, screen)
        self._family = Family(launched, self._asked, fork_server)
        self._connecting = Connecting(launched, screen)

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
        added = env_vars.control_folder_variables(str(folder), environment, on_one_host=on_one_host)
        process = subprocess.Popen(
            self._launched.argv,
            env=environment | added,
            stdin=self._stdin(),
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            # A new session keeps the terminal's Ctrl-C from reaching the MPI launcher.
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
            self._family.end(process, self._leftovers)
        for pump in pumps:
            pump.join(timeout=2)
        if process.stdin is not None:
            process.stdin.close()
        self._screen.refresh()
        has_given_up = by_itself and process.returncode and self._connecting.is_cut_off(folder)
        if why == STALLED or (has_given_up and not self._asked):
            report = failure.describe(self._connecting.error(), 0)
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
        self._output.show_held_lines(outcome, by_script=cause.by_script)
        if outcome.exit_code and not self._asked:
            self._connecting.explain_failure(folder)
        return outcome

    def _stdin(self) -> int | None:
        """Return the `stdin` argument for the MPI launcher, which forwards input to worker 0."""
        if not self._script:
            return subprocess.DEVNULL
        # The MPI launcher runs in a separate session, so it cannot read from the terminal.
        return subprocess.PIPE if sys.stdin.isatty() else None

    def _pump(self, stream: IO[bytes], error: bool, folder: Path) -> None:
        with stream:
            self._output.read(stream, error, folder)

    def _watch(self, process: subprocess.Popen[bytes], folder: Path) -> str:
        """Monitor the launcher until it exits, or return the reason why it must be terminated."""
        forwarded, joined, look_again = 0, False, 0.0
        since: dict[str, float] = {}  # when each reason to end the processes was first seen
        connected_at = time.monotonic()
        while process.poll() is None:
            time.sleep(_POLL_SECONDS)
            now = time.monotonic()
            if joined or not self._connecting.goes_on(folder):
                connected_at = now
            elif now - connected_at > CONNECT_SECONDS and not self._launched.problem:
                self._connecting.explain_stall()
            self._screen.refresh()
            if process.stdin is not None:
                pass_on_keyboard(process.stdin)
            if not joined and ((folder / control.JOINED).exists() or self._screen.joined):
                # All shared memory segments exist now, so record them immediately.
                joined, look_again = True, now
            if now >= look_again:
                # Scan infrequently, because reading all of /proc takes CPU time from the workers.
                look_again = now + _LOOK_SECONDS
                self._family.note(process, self._leftovers)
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

    def _reasons_to_end(self, folder: Path, joined: bool, asked_again: bool) -> dict[str, float]:
        """Return the current reasons to kill the processes, each with a grace period in seconds."""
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
            # If the link to another host is cut, mpirun kills the local workers and then hangs.
            "a worker is gone": (bool(flavor.death("\n".join(noise))), _AFTER_FAILURE_SECONDS),
            "no worker is left here": (
                joined and not self._family.workers_left,
                _AFTER_FAILURE_SECONDS,
            ),
            # A thread started by the user's code may keep a worker alive.
            "the run has ended": (self._screen.ended, _AFTER_END_SECONDS),
            STALLED: (self._connecting.is_cut_off(folder), CONNECT_SECONDS),
            _LATE: (joining, self._settings.start_timeout_seconds),
        }
        return {reason: seconds for reason, (holds, seconds) in reasons.items() if holds}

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
            workers_vanished=not (self._family.workers_left or self._screen.ended),
        )

    def _refusal_elsewhere(self, exit_code: int) -> failure.FailureReport | None:
        """Return a report for a `UserError` that only remote workers raised and printed."""
        if self._script or exit_code != UserError.exit_code or not self._output.errors:
            return None
        message = self._output.errors[0].removeprefix(failure.ERROR_PREFIX)
        return failure.describe(UserError(message), 0)

    def _missing(self, folder: Path) -> str:
        """List the workers that have not started to join. Empty unless all workers are local."""
        ranks = range(self._launched.local_processes)
        missing = [rank for rank in ranks if not (folder / control.joining(rank)).exists()]
        return ", ".join(f"worker {rank}" for rank in missing)


def _control_folder() -> tempfile.TemporaryDirectory[str]:
    """Create the temporary directory for the workers' marker files, owned by the current user."""
    folder = tempfile.TemporaryDirectory(prefix="arignote-")
    if control.is_own_folder(Path(folder.name)):
        return folder
    # Files in TMPDIR get a different owner, as on NFS with root_squash.
    folder.cleanup()
    return tempfile.TemporaryDirectory(prefix="arignote-", dir="/tmp")


def _worker_ends(folder: Path) -> list[WorkerEnd]:
    """Return the worker exits recorded by marker files in `folder`, earliest first."""
    ends = {path: end for path in folder.iterdir() if (end := WorkerEnd.from_mark(path.name))}
    # Markers for remote workers are also created on this host, so all timestamps are comparable.
    return [ends[path] for path in sorted(ends, key=lambda path: path.stat().st_mtime_ns)]
