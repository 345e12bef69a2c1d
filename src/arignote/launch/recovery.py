"""The restart loop that lets an MPI or Slurm run continue after a process dies.

The remaining processes are terminated, and new workers resume from the latest state. This is fast
because each host's fork server (`forkserver`) has already imported torch and holds a recent
snapshot in memory. The steps since that snapshot are repeated and give bitwise identical results.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from abc import ABC, abstractmethod
from contextlib import closing
from pathlib import Path

from arignote.base.env_vars import RUN_VARIABLE
from arignote.base.errors import ArignoteError, UserError, failed, sentences
from arignote.base.fork_server import SHARED_SERVER, STUB, end_server, start_server
from arignote.config.settings import Launch
from arignote.launch.command import Launched
from arignote.launch.ending import reason
from arignote.launch.flavors.slurm import start_beside
from arignote.launch.forkserver.step import READY
from arignote.launch.forkserver.stub import REPLACEABLE
from arignote.launch.host_setup import NO_ANSWER, find_setup
from arignote.launch.hostcheck import silent_hosts
from arignote.launch.outcome import Outcome
from arignote.launch.output import Screen
from arignote.launch.supervise import Supervisor
from arignote.launch_common.hosts import named_hosts
from arignote.recorder.events import append_event

_ENDING_SECONDS = 10


class ForkServer:
    """Starts and stops the fork server on the local host, or on every node of a Slurm job."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._process: subprocess.Popen[bytes] | None = None
        self._environment: dict[str, str] = {}
        """The environment with which the local server was started."""
        self._srun: subprocess.Popen[str] | None = None
        """The job step with a fork server on each node."""
        self._can_have_step = "SLURM_NNODES" in os.environ and shutil.which("srun") is not None

    def ensure(self, launched: Launched) -> int | None:
        """Start the fork server if the workers need it, and return its PID if it is local."""
        keeps_state = REPLACEABLE in launched.argv or RUN_VARIABLE in launched.environment
        if STUB not in launched.argv and RUN_VARIABLE not in launched.environment:
            return None
        if (keeps_state and self._ensure_step(launched)) or not launched.here:
            return None
        if SHARED_SERVER in os.environ:
            return int(os.environ[SHARED_SERVER].partition(" ")[0])
        if self._process is None or self._process.poll() is not None:
            self._environment = launched.environment
            try:
                self._process = start_server(self._name, self._environment, lasts=True)
            except OSError:
                return None  # Our server died, and a stub has already started a new one.
        return self._process.pid

    def _ensure_step(self, launched: Launched) -> bool:
        """Start a fork server on each node in a separate Slurm step. Return False on failure."""
        if launched.local_processes:
            return False
        if self._can_have_step and (self._srun is None or self._srun.poll() is not None):
            command = [sys.executable, "-m", "arignote.launch.forkserver.step", self._name]
            try:
                self._srun = start_beside(command, launched.environment, READY)
            except UserError as error:
                self._can_have_step = False
                sys.stderr.write(
                    "arignote: if a worker dies, the run will resume from its latest checkpoint, "
                    f"because srun cannot start a second job step: {error}\n"
                )
        return self._can_have_step

    def close(self) -> None:
        """Stop the fork servers."""
        if self._srun is not None:
            try:
                # This closes srun's stdin, which stops the fork servers on all nodes.
                self._srun.communicate(timeout=_ENDING_SECONDS)
            except subprocess.TimeoutExpired:
                with self._srun:
                    self._srun.kill()
        if self._process is not None:
            end_server(self._process, self._name, self._environment)


def without_lost_hosts(settings: Launch) -> Launch:
    """Return the settings without unusable hosts, reducing the number of workers if needed.

    Raises:
        ArignoteError: fewer than `min_workers` workers would remain.
    """
    silent = silent_hosts(settings)
    if not silent:
        return settings
    left = [host for host in named_hosts(settings) if host.name not in silent]
    slots = sum(host.slots for host in left) - (settings.servers or 0)
    workers = min(settings.workers, slots)
    needed = min(settings.min_workers, settings.workers) or settings.workers
    if workers < needed:
        raise failed(
            sentences(
                *silent.values(),
                f"The remaining hosts have room for only {max(0, slots)} of the "
                f"{settings.workers} workers. Use --min-workers to let a run continue with fewer "
                "workers.",
            )
        )
    hosts = [f"{host.name}:{host.slots}" for host in left]
    return settings.model_copy(update={"hosts": hosts, "hostfile": "", "workers": workers})


class Recovery(ABC):
    """Base class that launches a run's workers and restarts them after recoverable failures.

    Args:
        folder: where restarts are recorded, if anywhere.
        asked: the list in which an enclosing `stop_signals` collects the received signals.
    """

    is_script = False
    recovers = False
    """Whether earlier workers have trained, and so may have left an in-memory snapshot."""

    def __init__(
        self,
        settings: Launch,
        screen: Screen,
        folder: Path | None,
        asked: list[int] | None,
        restarts: int,
    ) -> None:
        self.settings, self._screen, self._folder, self._asked = settings, screen, folder, asked
        self._restarts_left, self.why = restarts, ""
        self._ended_at = 0.0
        """The time at which the most recent attempt that began training ended."""
        self._setup, self._needs_trial = NO_ANSWER, True

    def run(self, launched: Launched, name: str) -> Outcome:
        """Launch and restart the workers, and return the outcome of the last attempt.

        `name` identifies this run's fork server.
        """
        with closing(ForkServer(name)) as server:
            while True:
                # Start the server first, so that it imports torch during the network test.
                fork_server = server.ensure(launched)
                outcome = Supervisor(
                    self._set_up(launched),
                    self.settings,
                    self._screen,
                    script=self.is_script,
                    must_leave=self.must_leave,
                    asked=self._asked,
                    fork_server=fork_server,
                    recovers=self.recovers,
                ).run()
                before = self.settings
                if not self.goes_on(outcome):
                    return outcome
                launched = self.prepare(outcome, launched)
                # If only a worker was killed, repeating the network test would waste time.
                self._needs_trial = outcome.death is None or not outcome.death.signal
                if self.settings != before:
                    self._setup, self._needs_trial = NO_ANSWER, True

    def _set_up(self, launched: Launched) -> Launched:
        if self._needs_trial:
            self._setup = find_setup(self.settings, launched) or self._setup
            if self._setup.problem:
                # Only warn, since the user may have opened just the ports that MPI is set to use.
                self._screen.line(f"arignote: warning: {self._setup.problem}", error=True)
        return self._setup.given_to(launched)

    def must_leave(self) -> bool:
        """Return whether the workers must save and exit now for a reason other than a signal."""
        return False

    def goes_on(self, outcome: Outcome) -> bool:
        """Return whether to restart. If so, log the restart and drop lost hosts from `settings`.

        Raises:
            ArignoteError: a host is lost, and too few workers would be left.
        """
        if not self._restarts_left or not self.may_help(outcome):
            return False
        self._restarts_left -= 1
        self.why = reason(outcome, None if self.is_script else self._folder, self.settings)
        # If we know which signal killed a worker, its host must still be reachable.
        if outcome.death is None or not outcome.death.signal:
            try:
                self.settings = without_lost_hosts(self.settings)
            except ArignoteError:
                # A script's restarts are limited, so keep trying in case the host comes back.
                if not self.is_script:
                    raise
        if self._folder is not None:
            ended_at = self._ended_at or outcome.ended_at
            append_event(self._folder, "restart", reason=self.why, ended_at=ended_at)
        return True

    @abstractmethod
    def may_help(self, outcome: Outcome) -> bool:
        """Return whether restarting the workers could get the run past this failure."""

    @abstractmethod
    def prepare(self, outcome: Outcome, before: Launched) -> Launched:
        """Return the launch command for the next attempt, using the current `settings`."""
