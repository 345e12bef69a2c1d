"""Detect when MPI fails to connect the hosts at startup, and explain the likely cause."""

from __future__ import annotations

from pathlib import Path

from arignote.base import control, env_vars
from arignote.base.errors import UserError, sentences
from arignote.launch.command import Launched
from arignote.launch.output import Screen
from arignote.launch_common.hosts import find_allocation

CONNECT_SECONDS = 20.0
"""How long MPI may take to connect the hosts before a warning is printed."""
_NOT_CONNECTED = "MPI could not connect the hosts"
STALLED = f"MPI has not connected the hosts after {CONNECT_SECONDS:g} s"
_NO_CAUSE = (
    "A worker may still be starting, or a port may be blocked. Run `arignote doctor` to test the "
    "hosts."
)
_OR_SSH = (
    f"To launch over ssh, which needs no other open ports, unset {env_vars.CONNECT_VARIABLE} and "
    "add --set launch.launcher=ssh."
)


class Connecting:
    """Tracks the progress of MPI startup through the marker files that workers create."""

    def __init__(self, launched: Launched, screen: Screen) -> None:
        self._launched = launched
        self._screen = screen
        is_script_on_hosts = env_vars.RELAY_VARIABLE in launched.environment
        self._could_use_ssh = is_script_on_hosts and find_allocation() is None
        is_trainer = env_vars.LAUNCHER_VARIABLE in launched.variables
        self._may_stall = is_script_on_hosts or (is_trainer and not launched.local_processes)
        """Whether workers on several hosts report their progress, and we have not warned yet."""

    def goes_on(self, folder: Path) -> bool:
        """Return whether MPI's daemons or the workers are trying to reach each other."""
        if not self._may_stall:
            return False
        return not self._all_have(control.STARTED, folder) or any(folder.glob(control.joining("*")))

    def is_cut_off(self, folder: Path) -> bool:
        """Return whether the network test failed and appears to be why no worker has joined."""
        if not (self._may_stall and self._launched.problem) or (folder / control.JOINED).exists():
            return False
        have_started = self._all_have(control.STARTED, folder)
        return not have_started or self._all_have(control.joining(""), folder)

    def error(self) -> UserError:
        """Return the error to report when the hosts cannot reach each other."""
        return UserError(self._with_way_out(f"{_NOT_CONNECTED}, because {self._launched.problem}"))

    def explain_stall(self) -> None:
        """Warn that MPI has not connected the hosts within `CONNECT_SECONDS`."""
        self._explain(f"{STALLED}. {self._launched.doubt or _NO_CAUSE}")

    def explain_failure(self, folder: Path) -> None:
        """Suggest launching over ssh if the MPI launcher failed before starting any worker."""
        if self._could_use_ssh and not any(folder.glob(f"{control.STARTED}*")):
            self._explain(
                "MPI failed before it started any worker. It requires all ports to be open between "
                "the hosts in both directions."
            )

    def _all_have(self, mark: str, folder: Path) -> bool:
        job = self._launched.job
        return job is not None and len([*folder.glob(f"{mark}*")]) >= job.placement.processes

    def _explain(self, problem: str) -> None:
        """Print why startup is stuck, unless a reason has already been printed."""
        if self._may_stall:
            self._may_stall = False
            self._screen.line(f"arignote: {self._with_way_out(problem)}", error=True)

    def _with_way_out(self, problem: str) -> str:
        return sentences(problem, _OR_SSH) if self._could_use_ssh else problem
