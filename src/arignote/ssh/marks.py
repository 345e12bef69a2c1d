"""Interpret the marker files ("marks") through which workers report exits and failures."""

from __future__ import annotations

import json
import math
import signal
from collections import Counter
from dataclasses import replace

from arignote.base import control
from arignote.base.failure import FAILURE_FILE, FailureReport
from arignote.base.wording import LOST_WORKER
from arignote.ssh.cause import Failure, FailureKind
from arignote.ssh.console import Console
from arignote.ssh.host.torchrun import TORCHRUN_ENDED
from arignote.ssh.output import Output
from arignote.ssh.protocol.events import Mark
from arignote.ssh.worker.wrapper import ENDED, LAUNCHED


class Marks:
    """Tracks the marker files that the workers create to report their status during one attempt.

    Attributes:
        names: the names of all marker files seen so far.
        codes: the exit code of each worker that has ended.
    """

    def __init__(self, output: Output, console: Console) -> None:
        self._output, self._console = output, console
        self.names: set[str] = set()
        self.codes: dict[int, int] = {}
        self._has_lone_launcher = False

    def add(self, host: str, mark: Mark) -> Failure | None:
        """Record a worker's marker file, and return the failure that it reports, if any."""
        self.names.add(mark.name)
        failure = self._failure_in(host, *mark)
        self._mention_lone_launcher()
        return failure

    def explain(self, cause: Failure) -> Failure:
        """Return `cause`, adding the rank that exited early if that explains a lost peer."""
        ended = [rank for rank, code in self.codes.items() if not code]
        is_aborted = cause.code == -signal.SIGABRT and self._output.has_lost_peer(cause.rank or 0)
        # A worker's report already has a diagnosis, unless it only says that a peer is gone.
        is_late = LOST_WORKER in cause.error if cause.report else cause.is_effect or is_aborted
        return replace(cause, outlived=ended[0]) if ended and is_late else cause

    def _failure_in(self, host: str, name: str, text: str) -> Failure | None:
        if name.startswith(ENDED):
            rank, code = map(int, name.removeprefix(ENDED).split("_"))
            self.codes[rank] = code
            why = self._output.error_of_worker(rank) if code > 0 else ""
            return Failure(host, FailureKind.ENDED, code, rank, why=why) if code else None
        if name.startswith(control.STATUS):
            return Failure(host, FailureKind.CALLED_EXIT, int(name.removeprefix(control.STATUS)))
        if name == FAILURE_FILE:
            report = FailureReport(**json.loads(text) | {"host": host})
            failure = Failure(host, FailureKind.REPORTED, report.exit_code, report.rank, report)
            return replace(failure, why=self._output.as_here(host, failure.error))
        if name.startswith(TORCHRUN_ENDED):
            code, why = int(name.removeprefix(TORCHRUN_ENDED)), self._output.error_of_torchrun(host)
            return Failure(host, FailureKind.TORCHRUN_ENDED, code, why=why)
        return None

    def _mention_lone_launcher(self) -> None:
        """Warn if only some of the workers ran a nested `torchrun` or `accelerate launch`."""
        launches = Counter(name.split("_")[1] for name in self.names if name.startswith(LAUNCHED))
        ended = [rank for rank, code in self.codes.items() if not code]
        fewest = min((launches[str(rank)] for rank in ended), default=math.inf)
        if not self._has_lone_launcher and max(launches.values(), default=0) > fewest:
            self._has_lone_launcher = True
            self._console.say(
                "some workers exited without running the last `torchrun` or `accelerate launch` "
                "command that the other workers ran. If that program creates a process group, it "
                "will hang waiting for them. Use plain `python` for a program that should run on "
                "only one worker."
            )
