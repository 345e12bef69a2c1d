"""Implementation of `arignote resize`, which adds or removes workers during a run.

1. The command writes a request with the changed [launch] settings to the run directory.
2. The run's launcher rejects it, which does not disturb the run, or lets the workers finish their
   step, save and exit, as SIGUSR1 does.
3. It resumes the run with the new settings. If the new workers fail before their first step, it
   returns to the old settings, once.
4. It answers as soon as the workers train, and the command prints the answer.
"""

from __future__ import annotations

import os
import tempfile
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, ValidationError

from arignote.base.control import RESIZE_REQUEST
from arignote.base.errors import UserError, failed, quantity, sentences
from arignote.base.files import for_shell, open_regular, read_bytes
from arignote.base.mpi_advice import OPT_OUT, RISK
from arignote.config.load import read_config, resolve, section_of
from arignote.config.settings import Launch, Settings
from arignote.launch.ending import reason
from arignote.launch.outcome import Outcome
from arignote.launch.run_folder import PROGRAM_SETTINGS
from arignote.launch_common.folder_lock import has_launcher
from arignote.launch_common.mpi_guard import guarded_hosts
from arignote.recorder.display import Display
from arignote.recorder.events import append_event
from arignote.recorder.summary import read_summary

REQUEST, ANSWER = RESIZE_REQUEST, ".resize-answer.json"
"""Files in the run directory. The launcher removes the request when it responds."""
_POLL_SECONDS = 0.1
_MOST_BYTES = 2**20


class Request(BaseModel):
    """A request from `arignote resize` to change the launch settings of a running job."""

    model_config = ConfigDict(extra="forbid")

    id: str
    launch: dict[str, Any]
    """The settings in [launch] that change."""


class Answer(BaseModel):
    """The launcher's response to the resize request with the same `id`."""

    model_config = ConfigDict(extra="forbid")

    id: str
    status: Literal["resized", "refused", "failed"]
    message: str


def _read[M: BaseModel](path: Path, kind: type[M]) -> M | None:
    """Parse a JSON file as `kind`, or return None if the file is missing or invalid."""
    try:
        return kind.model_validate_json(read_bytes(path))
    except OSError, ValidationError:
        return None


def _write_temporary(path: Path, content: BaseModel) -> Path:
    """Write `content` to a temporary file next to `path`, ready for an atomic rename."""
    temporary = path.with_name(f"{path.name}.{uuid.uuid4().hex}")
    # Regardless of the umask, other users must not be able to modify the request.
    temporary.touch(mode=0o644)
    temporary.write_text(content.model_dump_json(), encoding="utf-8")
    return temporary


def _may_resize(owner: int, run_folder: Path) -> bool:
    """Return whether the owner of a request is this user or root."""
    if owner in (0, os.geteuid()):
        return True
    # Some file systems remap the owner of this user's files, as NFS does for root.
    with suppress(OSError), tempfile.TemporaryFile(dir=run_folder) as own:
        return owner == os.fstat(own.fileno()).st_uid
    return False


def ask(run_folder: Path, launch: dict[str, Any], *, timeout_seconds: float) -> str:
    """Ask a run's launcher to apply new `[launch]` settings, and return its one-line response.

    Raises:
        UserError: the run is not running, another request is pending, or it was refused.
        ArignoteError: the run was not resized in time, has ended, or has its old settings again.
    """
    if not has_launcher(run_folder):
        raise UserError(f"{run_folder} is not running. {_how_to_resume(run_folder, launch)}")
    request = Request(id=uuid.uuid4().hex, launch=launch)
    _post(run_folder, request)
    try:
        answer = _wait(run_folder, request, timeout_seconds)
    except BaseException:
        (run_folder / REQUEST).unlink(missing_ok=True)
        raise
    if answer.status == "refused":
        raise UserError(f"{run_folder} was not resized: {answer.message}")
    if answer.status == "failed":
        raise failed(f"{run_folder} was not resized: {answer.message}")
    return f"{run_folder}: {answer.message}"


def _how_to_resume(run_folder: Path, launch: dict[str, Any]) -> str:
    """Return the advice for resizing a run that is not running."""
    goal = "resume it with a different number of workers"
    command = f"arignote train --resume {for_shell(run_folder)} -n {launch.get('workers', 'N')}"
    with suppress(UserError):
        saved = {"launch": section_of(read_config(run_folder), "launch")}
        if guarded_hosts(resolve([("", saved)]).launch):
            return f"{RISK} If you trust the network, you can {goal}: {OPT_OUT} {command}"
    return f"To {goal}, run: {command}"


def _post(run_folder: Path, request: Request) -> None:
    """Write the request file, or raise a UserError if another resize request is pending."""
    try:
        temporary = _write_temporary(run_folder / REQUEST, request)
        try:
            # Fails if the file exists, unlike a rename.
            os.link(temporary, run_folder / REQUEST)
        finally:
            temporary.unlink()
    except FileExistsError:
        raise UserError(
            f"{run_folder} is already being resized. Wait for that resize to finish."
        ) from None
    except OSError as error:
        raise UserError(
            f"cannot write to the run directory {run_folder}: {error.strerror}"
        ) from None


def _wait(run_folder: Path, request: Request, timeout_seconds: float) -> Answer:
    deadline = time.monotonic() + timeout_seconds
    while True:
        # Checked before reading, since the launcher answers before it releases the lock.
        alive = has_launcher(run_folder)
        answer = _read(run_folder / ANSWER, Answer)
        if answer is not None and answer.id == request.id:
            (run_folder / ANSWER).unlink(missing_ok=True)
            return answer
        if not alive:
            summary = read_summary(run_folder)
            how = (
                f"{summary.status} at step {summary.steps}"
                if summary
                else "see its output for details"
            )
            raise failed(f"{run_folder} was not resized, because the run has ended ({how})")
        if time.monotonic() > deadline:
            raise failed(
                f"{run_folder} was not resized within {timeout_seconds:g} s. Check the run's "
                "output for details."
            )
        time.sleep(_POLL_SECONDS)


def forget_requests(run_folder: Path) -> None:
    """Remove stale resize request and response files left by a killed launcher."""
    for name in (REQUEST, ANSWER):
        (run_folder / name).unlink(missing_ok=True)


class _Stage(Enum):
    IDLE = auto()
    STOPPING = auto()
    """The old workers save and exit."""
    STARTING = auto()
    """The new workers start."""
    REVERTING = auto()
    """The new workers failed, so the run restarts with the old settings."""


class Resizer:
    """Handles resize requests in the launcher, and tracks the run's current settings.

    Args:
        settings: the run's initial settings.
        display: reports when training has begun, and prints messages.
        check: raises a UserError if a run cannot be started with these settings.
    """

    def __init__(
        self,
        run_folder: Path,
        settings: Settings,
        display: Display,
        check: Callable[[Settings], object],
    ) -> None:
        self.settings = settings
        """The settings of the current workers or, during a restart, of the next workers."""
        self._run_folder = run_folder
        self._display = display
        self._check = check
        self._stage = _Stage.IDLE
        self._request = Request(id="", launch={})
        self._other = settings
        """The new settings while the old workers stop; the old ones while the new workers start."""
        self._problem = ""
        self._begun_at = 0.0

    def must_stop(self) -> bool:
        """Poll for a resize request, and return whether the workers must save and exit now."""
        self._answer_if_training()
        begun = self._display.begun
        if begun is None or self._stage is not _Stage.IDLE or not self._take():
            return False
        try:
            self._other = self._merged(begun)
        except (UserError, OSError) as error:
            self._answer("refused", str(error))
            return False
        self._stage, self._begun_at = _Stage.STOPPING, time.monotonic()
        self._say(
            f"{self._change(self.settings, self._other)} as soon as the current step is saved"
        )
        return True

    def without_saving(self) -> Launch | None:
        """After a failure, accept a pending request for fewer workers and return its settings."""
        if self._display.begun is None or not self._take():
            return None
        try:
            wanted = self._merged(self._display.begun)
        except UserError, OSError:
            return None  # The request is rejected once the restarted workers are training.
        now = self.settings.launch
        if wanted.launch.workers > now.workers or self._request.launch.keys() != {"workers"}:
            return None  # These workers might fail to start, and there is no rollback here.
        workers = wanted.launch.workers
        append_event(self._run_folder, "resize", before=now.workers, workers=workers, problem="")
        self._answer("resized", f"{self._change(self.settings, wanted)} after a failure")
        return wanted.launch

    def goes_on(self, outcome: Outcome) -> bool:
        """Return whether to restart the run for a resize, now that its processes have exited.

        Returns False if the run finished before the workers saw the request, if the user pressed
        Ctrl-C, if a worker died while saving, or if the new workers failed after their first step.
        """
        self._answer_if_training()
        summary = read_summary(self._run_folder)
        if outcome.asked_to_stop:
            return False
        if self._stage is _Stage.STOPPING and summary is not None and summary.status == "stopped":
            self._stage = _Stage.STARTING
        elif self._stage is _Stage.STARTING:
            self._stage = _Stage.REVERTING
            if outcome.report is not None:
                self._display.line(outcome.report.text(), error=True)
            why = reason(outcome, self._run_folder, self.settings.launch)
            self._problem = f"{_workers(self.settings.launch)} failed to start: {why}"
            self._say(sentences(self._problem, f"Reverting to {_workers(self._other.launch)}."))
        else:
            # If the run recovers, the pending request is processed again.
            self._stage = _Stage.IDLE
            return False
        self.settings, self._other = self._other, self.settings
        append_event(
            self._run_folder,
            "resize",
            before=self._other.launch.workers,
            workers=self.settings.launch.workers,
            problem=self._problem,
        )
        return True

    def _take(self) -> bool:
        """Read the pending resize request, and return whether there is a valid, permitted one."""
        path = self._run_folder / REQUEST
        if not path.exists():
            return False
        try:
            # The owner and the content come from one open file, since the name may be reused.
            with open_regular(path) as file:
                owner = os.fstat(file.fileno()).st_uid
                self._request = Request.model_validate_json(file.read(_MOST_BYTES))
        except OSError, ValidationError:
            path.unlink(missing_ok=True)
            return False
        if not _may_resize(owner, self._run_folder):
            # A new host would receive this user's environment variables and join the MPI job.
            self._answer("refused", "only the user who started the run can resize it")
            return False
        return True

    def _merged(self, begun: dict[str, Any]) -> Settings:
        """Return the current settings with the requested changes applied.

        Raises:
            UserError: the run cannot continue with the new settings.
        """
        programs = [key for key in PROGRAM_SETTINGS if key in self._request.launch]
        if programs:
            raise UserError(
                f"launch.{programs[0]} cannot be changed by a resize. Stop the run and resume it "
                "with the new setting."
            )
        before = self.settings.model_dump(exclude_none=True)
        merged = resolve([("", before), ("", {"launch": self._request.launch})])
        count, now, samples = merged.launch.workers, self.settings.launch, begun["train_size"]
        if merged.launch == now:
            raise UserError(
                f"the run already has {_workers(now)}, and no other setting would change, so there "
                "is nothing to resize"
            )
        if count != now.workers and not begun["can_change_workers"]:
            raise UserError(
                "the model partitions the data itself, so the number of workers cannot change in "
                f"the middle of an epoch. The run continues with {_workers(now)}."
            )
        if count > samples:
            raise UserError(
                f"requested {count} workers, but the dataset has only {samples} training samples. "
                f"Use -n {samples} or fewer workers."
            )
        self._check(merged)
        return merged

    def _answer_if_training(self) -> None:
        """Respond to the resize request once the restarted workers have begun training."""
        if self._display.begun is None or self._stage not in (_Stage.STARTING, _Stage.REVERTING):
            return
        reverted, self._stage = self._stage is _Stage.REVERTING, _Stage.IDLE
        paused = f"paused for {time.monotonic() - self._begun_at:.1f} s"
        if reverted:
            workers = _workers(self.settings.launch)
            self._answer(
                "failed",
                sentences(self._problem, f"The run {paused} and continues with {workers}."),
            )
        else:
            change, step = self._change(self._other, self.settings), self._display.begun["steps"]
            self._answer("resized", f"{change} at step {step}, {paused}")
        self._problem = ""

    def _answer(self, status: Literal["resized", "refused", "failed"], message: str) -> None:
        answer = Answer(id=self._request.id, status=status, message=message)
        self._say(message if status == "resized" else f"{status}: {message}")
        # A full disk must not end the run.
        with suppress(OSError):
            _write_temporary(self._run_folder / ANSWER, answer).replace(self._run_folder / ANSWER)
        (self._run_folder / REQUEST).unlink(missing_ok=True)

    def _say(self, text: str) -> None:
        self._display.line(f"resize: {text}", error=False)

    @staticmethod
    def _change(before: Settings, after: Settings) -> str:
        """Describe a resize for the user, for example `2 -> 4 workers`."""
        old, new = before.launch.workers, after.launch
        return (
            f"{_workers(new)} on different hosts or devices"
            if old == new.workers
            else f"{old} -> {_workers(new)}"
        )


def _workers(launch: Launch) -> str:
    return quantity(launch.workers, "worker")
