"""Manage a worker process's lifecycle: joining the run, reporting errors and shutting down."""

from __future__ import annotations

import atexit
import inspect
import logging
import multiprocessing.util
import os
import signal
import sys
from collections.abc import Callable
from os import _exit
from pathlib import Path
from types import FrameType, TracebackType
from typing import TYPE_CHECKING, Any, NoReturn

import torch

from arignote.base import (
    control,
    env_vars,
    failure,
    internals,
    log,
    own_stderr,
    rule_names,
    terminal,
)
from arignote.base.env_vars import RUN_VARIABLE
from arignote.base.errors import ArignoteError, UserError
from arignote.base.internals.patches import patch_of_child_errors
from arignote.base.orphans import die_with_parent
from arignote.base.outage import timeout_for_outage
from arignote.comm.process_groups import ProcessGroups, open_groups, started_by_mpi
from arignote.comm.rendezvous import Rendezvous, default_group_size
from arignote.comm.serial import SerialCommunicator
from arignote.engine import faults
from arignote.recorder.events import OUT_VARIABLE
from arignote.session import changed_batches, children, no_exchange_warning
from arignote.session.batches import BatchInfo, Loops
from arignote.session.record import of_process

if TYPE_CHECKING:
    # It imports the whole engine, which a script under qsgd does not need.
    from arignote.session.attachment import Attachment

_JOIN_SECONDS = 300.0
"""How long to wait for the other workers to join. This matches the default of `attach`."""
_FIRST = 100
"""The priority of a finalizer that runs before those of multiprocessing itself."""
_LIBRARIES = str(Path(__file__).parents[2]), str(Path(torch.__file__).parents[1])
"""The directories of Arignote and installed packages, as opposed to the user's code."""


_RESUMABLE = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
"""A frame of these kinds has no caller once it has finished."""


class Process:
    """The state of this worker process, from its first Arignote call until the script ends.

    Args:
        rendezvous: how the workers find each other without MPI, if the script has said so.

    Attributes:
        groups: the workers, and the servers if there are any.
        device: this worker's device; None before the first call of `arignote.device`.
        attachments: the attachments that are still open, in the order of the `attach` calls.
        rules_without_session: the open rules of DeepSpeed engines, which end like attachments.
        attached, sharded: how many modules were attached so far, and how many loaders sharded.
        loops: the open loops over sharded loaders.
        before_leaving: called when the script ends. It returns True if this worker has finished
            training independently; otherwise all workers close their sessions together.
        last_words: callbacks that run first when the script ends successfully. They must not block.
    """

    def __init__(self, rendezvous: Rendezvous | None = None) -> None:
        self.device: torch.device | None = None
        self.attachments: list[Attachment] = []
        self.rules_without_session: list[Any] = []
        self.attached = 0
        self.sharded = 0
        self.loops = Loops()
        self.before_leaving: Callable[[], bool] = lambda: False
        self.last_words: list[Callable[[], None]] = []
        self.pid = os.getpid()
        self._rank = 0
        self._size = 0
        self._status: Any = None
        """The argument that the script passed to `sys.exit`."""
        self._handled_error = getattr(sys, "last_exc", None)
        """An error that is no failure: it predates the run, or the script then exited with 0."""
        self._patches = [internals.patch_of_excepthook(self._uncaught).hold()]
        """These patches outlast `detach`, since an error must end all workers at any time."""
        self.groups = self._join(rendezvous)
        everyone = self.groups.whole
        workers = self.groups.workers
        self._rank = everyone.rank
        self._size = everyone.size
        self.identity = children.Identity(workers.rank, workers.size, workers.local_rank)
        if self._size > 1:
            children.announce(self.identity)
        if self._size > 1 and self._rank == 0:
            terminal.take_terminal()
        if not logging.getLogger().hasHandlers():
            log.set_up(self._rank)
        for comm in (everyone, workers):
            comm.timeout_seconds = timeout_for_outage(comm.timeout_seconds, everyone.host_count)
            comm.timeout_name = "timeout_seconds in arignote.attach"
        if faults.VARIABLE in os.environ:
            faults.install()
        if self._size == 1:
            if OUT_VARIABLE in os.environ:
                atexit.register(self.leave)  # It writes the summary.
            return
        if not self.groups.is_server:
            no_exchange_warning.watch(workers.rank, has_joined=not everyone.uses_gloo)
        self._patches.append(internals.patch_of_exit(self._exit).hold())
        if everyone.uses_gloo and multiprocessing.parent_process() is not None:
            self._patches.append(patch_of_child_errors(self._fail_as_child).hold())
            # This runs before multiprocessing waits for the process's own children.
            multiprocessing.util.Finalize(None, self._leave_as_child, exitpriority=_FIRST)
        else:
            atexit.register(self.leave)
        if self.groups.is_server:
            from arignote.rules.parameter_server import serve

            # A parameter server never returns to the script.
            serve(self.groups)
            everyone.close()
            atexit.unregister(self.leave)
            self._undo_patches()
            sys.exit(0)

    def _join(self, rendezvous: Rendezvous | None) -> ProcessGroups:
        if children.is_run_of_its_own():
            # These variables describe the parent's run, in which this process has no part.
            for name in (
                env_vars.CONTROL_VARIABLE,
                env_vars.RELAY_VARIABLE,
                RUN_VARIABLE,
                rule_names.RULE_VARIABLE,
                rule_names.EXCHANGE_VARIABLE,
                env_vars.SHARES_VARIABLE,
                OUT_VARIABLE,
                faults.VARIABLE,
            ):
                os.environ.pop(name, None)
            serial = SerialCommunicator()
            return ProcessGroups(serial, serial, 0)
        has_launcher = _has_launcher()
        children.prepare_forks(has_launcher=has_launcher)
        if has_launcher:
            die_with_parent()
            self._patches.append(control.note_exits())
            signal.signal(control.INTERRUPT, lambda *_: signal.raise_signal(signal.SIGINT))
        return open_groups(_JOIN_SECONDS, rendezvous)

    def refuse_if_joined_too_early(self) -> None:
        """Raise a UserError if Arignote started with one worker but the process group has more."""
        if self._size != 1 or started_by_mpi():
            return
        size = default_group_size()
        if size > 1:
            raise UserError(
                f"torch.distributed has {size} workers, but Arignote was already initialized in "
                "this process with a single worker. Call init_process_group before you call any "
                "Arignote function."
            )

    @property
    def sessions(self) -> list[Any]:
        """The sessions of all attached modules that have not been garbage-collected."""
        return [session for one in self.attachments if (session := one.owner()) is not None]

    @property
    def batch(self) -> BatchInfo:
        """The current batch. Reading it also tells idle workers to join the upcoming collective."""
        self.loops.before_collective()
        return self.loops.batch

    def close(self, attachment: Attachment) -> None:
        """End training for an attached module, even if it was freed. All ranks must call this."""
        session = attachment.owner()
        if session is not None:
            session.close()
        else:
            self.attachments.remove(attachment)
            attachment.close(self.groups.workers)

    def leave(self) -> None:
        """Finish training and leave the run; called when the script ends."""
        if os.getpid() != self.pid:
            return  # A forked child has inherited the exit handlers.
        if isinstance(self._status, int):
            # Record it now, since workers that still train may report errors first.
            control.mark(f"{control.STATUS}{self._status}")
        elif self._status is not None:
            report = failure.describe(UserError(str(self._status)), self._rank)
            failure.write_report(report.model_copy(update={"exit_code": 1}))
            if control.folder() is not None:
                own_stderr.copy(report.text(), self._rank, sys.stderr)
        uncaught = _error_that_ended_script()
        if self._size > 1 and uncaught is not None and uncaught is not self._handled_error:
            # The script has replaced our excepthook. The others may never end, so do not wait.
            failure.report_and_exit(uncaught, self._rank)
        try:
            while self.last_words and self._status is None:
                self.last_words.pop()()
            self.loops.before_collective()
            if not self.before_leaving():
                for attachment in list(self.attachments):
                    self.close(attachment)
                for rule in list(self.rules_without_session):
                    rule.close()
            self.groups.whole.close()
        except ArignoteError as error:
            failure.report_and_exit(error, self._rank)
        self._undo_patches()
        self._name_shares()

    def _name_shares(self) -> None:
        """At exit, print a hint if uneven batches (`--shares`) may have broken the script."""
        if changed_batches.current is None:
            return
        line = changed_batches.current.last_line()
        # Python sets `last_value` also if the script has an excepthook of its own.
        has_raised = isinstance(getattr(sys, "last_value", None), Exception)
        # Our launcher sees the exit code, and prints the hint about `--shares` itself.
        if (has_raised or isinstance(self._status, int)) and not _has_launcher():
            line = failure.likely_cause
        if line:
            sys.stdout.flush()
            sys.stderr.write(log.on_own_line(f"arignote: worker {self._rank}: {line}\n"))

    def _fail_as_child(self, error: Exception) -> None:
        if os.getpid() == self.pid:
            failure.report_and_exit(error, self._rank)

    def _leave_as_child(self) -> None:
        """Shut down a worker that `multiprocessing` has started."""
        if isinstance(self._status, int):
            # `mp.spawn` has written the error to a file. The parent shows the error of the first
            # worker to exit, so this worker must not wait for the others.
            self._name_shares()
            sys.stdout.flush()
            sys.stderr.flush()
            _exit(self._status)
        self.leave()

    def _undo_patches(self) -> None:
        while self._patches:
            self._patches.pop().remove()

    def _uncaught(
        self,
        original: Callable[..., None],
        kind: type[BaseException],
        error: BaseException,
        trace: TracebackType | None,
    ) -> None:
        """Replace `sys.excepthook` to report an uncaught exception and end all workers."""
        if self._size != 1 and os.getpid() == self.pid:
            failure.report_and_exit(error.with_traceback(trace), self._rank)
        report, of_script = failure.describe(error, 0), internals.stderr_of_script()
        # torch.distributed's excepthook redirects stderr to a buffer, printed only if we return.
        sys.stderr = sys.__stderr__ or sys.stderr
        if of_script is not sys.stderr:
            own_stderr.copy(report.text(), self._rank, of_script, skips_stderr=True)
        if not isinstance(error, ArignoteError):
            original(kind, error, trace)
            if report.doubt:
                sys.stderr.write(log.on_own_line(f"arignote: {report.doubt}\n"))
            return
        sys.stderr.write(log.on_own_line(f"{report.text()}\n"))
        raise SystemExit(error.exit_code)

    def _exit(self, status: Any = None, /) -> NoReturn:
        """Replace `sys.exit` to record the exit status or message for `leave` to report."""
        if not status:
            self._handled_error = getattr(sys, "last_exc", None)
        if isinstance(status, int):
            # The system keeps only the lowest byte of a status, and 0 is no failure.
            self._status = (status & 255) or None
        else:
            self._status = status
        of_process.has_failed = self._status is not None
        if isinstance(status, int | None):
            raise SystemExit(status)
        # Python would print a message itself, and exit with status 1.
        raise SystemExit(1)


def _error_that_ended_script() -> BaseException | None:
    error = getattr(sys, "last_exc", None)
    # Libraries also set `last_exc` when they print an error. Only an uncaught error propagates
    # through the outermost frame.
    frame = getattr(getattr(error, "__traceback__", None), "tb_frame", None)
    is_last = frame and frame.f_back is None and not frame.f_code.co_flags & _RESUMABLE
    return error if is_last else None


def _has_launcher() -> bool:
    return bool(os.environ.keys() & {env_vars.CONTROL_VARIABLE, env_vars.RELAY_VARIABLE})


_process: Process | None = None


def process(rendezvous: Rendezvous | None = None) -> Process:
    """Return this worker's `Process` object, joining the run on the first call.

    Without MPI, the workers find each other through `rendezvous`.

    Raises:
        UserError: this process is a worker's child, which cannot communicate.
    """
    global _process
    if _process is None and not children.is_helper():
        _process = Process(rendezvous)
    if _process is None or (_process.pid != os.getpid() and _process.identity.size > 1):
        raise UserError(
            "a child process of a worker, such as a DataLoader process, cannot communicate with "
            "other workers. It may only call Arignote's rank, size, local_rank, is_main and "
            "print functions. Put the rest of the script under `if __name__ == '__main__':`"
        )
    return _process


def has_rules_without_session() -> bool:
    """Return whether `trickle` is running on a DeepSpeed engine. This never joins the run."""
    return _process is not None and bool(_process.rules_without_session)


def identity() -> children.Identity:
    """Return this worker's rank, world size and local rank, without joining the run if possible."""
    if _process is not None:
        return _process.identity
    return children.identity_without_joining() or process().identity


def current_share() -> float:
    """Return the factor by which this worker's gradients are multiplied in the current step."""
    share = process().batch.share
    return 1.0 if share is None else share


def at_line(name: str) -> str:
    """Label a collective call with the line of the user's script from which it is made.

    For example, `name` becomes `arignote.save (train.py:12)`. This also tells any workers that are
    out of data to join the collective.
    """
    if _process is not None:
        _process.loops.before_collective()
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code.co_filename.startswith(_LIBRARIES):
        frame = frame.f_back
    if frame is None:
        return name
    file_name = frame.f_code.co_filename.rpartition("/")[2]
    return f"{name} ({file_name}:{frame.f_lineno})"
