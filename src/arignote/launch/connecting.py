"""Notice that MPI does not connect the hosts, and say why."""

from __future__ import annotations

from pathlib import Path

from arignote.base import control, env_vars
from arignote.base.errors import UserError, sentences
from arignote.launch.command import Launched
from arignote.launch.output import Screen
from arignote.launch_common.hosts import find_allocation

CONNECT_SECONDS = 20.0
"""If MPI has not connected the hosts by then, a line says so."""
_NOT_CONNECTED = "MPI could not connect the hosts"
STALLED = f"MPI has not connected the hosts after {CONNECT_SECONDS:g} s"
_NO_CAUSE = (
    "A worker may still be starting, or a port may be blocked. Run `arignote doctor` to test the "
    "hosts."
)
_OR_SSH = "Add --set launch.launcher=ssh to launch over ssh, which needs no other open ports."


class Connecting:
    """Follows the start by the marks in the control folder."""

    def __init__(self, launched: Launched, screen: Screen) -> None:
        self._launched = launched
        self._screen = screen
        is_script_on_hosts = env_vars.RELAY_VARIABLE in launched.environment
        self._could_use_ssh = is_script_on_hosts and find_allocation() is None
        is_trainer = env_vars.LAUNCHER_VARIABLE in launched.variables
        self._may_stall = is_script_on_hosts or (is_trainer and not launched.local_processes)
        """Whether workers on several hosts tell how far their start is, and no line has yet."""

    def goes_on(self, folder: Path) -> bool:
        """Return whether MPI's daemons or the workers are trying to reach each other."""
        if not self._may_stall:
            return False
        return not self._all_have(control.STARTED, folder) or any(folder.glob(control.joining("*")))

    def is_cut_off(self, folder: Path) -> bool:
        """Return whether a trial has failed, and no late worker explains that none has joined."""
        if not (self._may_stall and self._launched.problem) or (folder / control.JOINED).exists():
            return False
        have_started = self._all_have(control.STARTED, folder)
        return not have_started or self._all_have(control.joining(""), folder)

    def error(self) -> UserError:
        """Return the error for a start that `is_cut_off`."""
        return UserError(self._with_way_out(f"{_NOT_CONNECTED}, because {self._launched.problem}"))

    def explain_stall(self) -> None:
        """Say that the hosts are not connected after `CONNECT_SECONDS`."""
        self._explain(f"{STALLED}. {self._launched.doubt or _NO_CAUSE}")

    def explain_failure(self, folder: Path) -> None:
        """Advise ssh if MPI's launcher has failed before it has started any worker."""
        if self._could_use_ssh and not any(folder.glob(f"{control.STARTED}*")):
            self._explain(
                "MPI failed before it started any worker. It requires all ports to be open between "
                "the hosts in both directions."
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
        return sentences(problem, _OR_SSH) if self._could_use_ssh else problem
