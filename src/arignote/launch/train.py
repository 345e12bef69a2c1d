"""The launcher side of `arignote train`: validate the settings, then start and restart workers."""

from __future__ import annotations

import json
import os
import sys
import time
import uuid
from functools import partial
from pathlib import Path

from arignote.base.devices import ACCELERATOR
from arignote.base.env_vars import HOME_VARIABLE, LAUNCHER_VARIABLE
from arignote.base.errors import UserError, failed, sentences
from arignote.base.failure import FailureReport
from arignote.base.files import user_path
from arignote.base.fork_server import STUB
from arignote.config.data_spec import parse_data_spec, synthetic_images
from arignote.config.load import SETTINGS_VARIABLE, to_stored_toml
from arignote.config.logical import check_logical, launch_for
from arignote.config.model_source import find_model
from arignote.config.registry import DATA, MODELS
from arignote.config.settings import Launch, Settings
from arignote.config.shares import Shares
from arignote.launch.command import Launched, prepare
from arignote.launch.ending import conclude, reason
from arignote.launch.forkserver.stub import REPLACEABLE
from arignote.launch.hostcheck import check_hosts, with_first_host_at
from arignote.launch.outcome import Outcome
from arignote.launch.recovery import Recovery
from arignote.launch.resize import Resizer, forget_requests
from arignote.launch.run_folder import (
    make_run_folder,
    newest_step,
    refuse_begun,
    restored_unless_begun,
)
from arignote.launch_common.folder_lock import claim_folder, only_launcher
from arignote.launch_common.hosts import is_here
from arignote.launch_common.mpi_guard import require_opt_out
from arignote.launch_common.placement import devices_here, place
from arignote.launch_common.script_rule import check_shares
from arignote.launch_common.signals import stop_signals
from arignote.recorder.display import Display
from arignote.recorder.events import EventTail
from arignote.recorder.loggers import logged, require_package

_PAUSES = (0.0, 0.0, 1.0, 2.0, 5.0)
"""Seconds to wait before each restart from the same step; after the last one the run ends."""
_LAUNCHER_ID = uuid.uuid4().hex
"""Stays the same across restarts, so that new workers find the existing fork servers."""


def train(
    settings: Settings, run_folder: Path, *, resume: bool, again: bool = False, named: bool = True
) -> int:
    """Launch a training run, wait for it to end, and return the exit code.

    Args:
        again: overwrite a run that began in this directory but saved nothing.
        named: whether the user chose the directory. If not, a number is appended if it exists.

    Raises:
        UserError: a mistake in the settings, or the run directory cannot be used.
        ArignoteError: the run failed.
    """
    launched = prepare_run(settings, run_folder, resume=resume, sends_settings=True)
    prepared_for = settings, run_folder
    if named and not (resume or again):
        refuse_begun(run_folder)
    check_hosts(settings.launch, launched.forwarded)
    if not named:
        run_folder = claim_folder(run_folder)
    # Share one list across restarts, so that a signal between two attempts still stops the run.
    asked: list[int] = []
    restored = restored_unless_begun(run_folder, resume=resume)
    with only_launcher(run_folder), restored:
        with stop_signals(asked):
            launch = with_first_host_at(run_folder, settings.launch)
            settings = settings.model_copy(update={"launch": launch})
            if (settings, run_folder) != prepared_for:
                launched = prepare_run(settings, run_folder, resume=resume, sends_settings=True)
            make_run_folder(run_folder, settings, resume=resume, again=again)
            forget_requests(run_folder)
            with (
                logged(settings.recorder.log, run_folder, EventTail(run_folder, from_end=resume)),
                Display(EventTail(run_folder, from_end=resume), run_folder) as display,
            ):
                training = Training(run_folder, settings, display, asked)
                outcome = training.run(launched, os.path.realpath(run_folder))
        return conclude(outcome, run_folder, training.settings)


class Training(Recovery):
    """Restarts the workers of `arignote train` after a failure or for `arignote resize`."""

    def __init__(
        self, run_folder: Path, settings: Settings, display: Display, asked: list[int]
    ) -> None:
        restarts = settings.launch.restarts
        limit = sys.maxsize if restarts is None else restarts
        super().__init__(settings.launch, display, run_folder, asked, limit)
        self._run_folder, self._display = run_folder, display
        self._resizer = Resizer(run_folder, settings, display, partial(_check_start, run_folder))
        self._before, self._is_resized, self._last_error = self.settings, False, ""
        self._step = -1
        """The step from which the last workers trained; -1 if none have trained yet."""
        self._repeats = 0
        """The number of consecutive failures without progress beyond `_step`."""

    def must_leave(self) -> bool:
        return self._resizer.must_stop()

    def goes_on(self, outcome: Outcome) -> bool:
        self._before, self._is_resized = self.settings, self._resizer.goes_on(outcome)
        if self._is_resized:
            self.settings = self._resizer.settings.launch
            return True
        if not super().goes_on(outcome):
            return False
        if self.settings == self._before:
            self.settings = self._resizer.without_saving() or self.settings
        return True

    def may_help(self, outcome: Outcome) -> bool:
        """Return whether a restart could help, and if so, pause after repeated failures.

        It cannot help if the run is over, the user made a mistake, or the workers make no progress.
        """
        begun = self._display.begun
        if outcome.cut_short or self._display.ended:
            return False
        if outcome.asked_to_stop:
            if outcome.death is None:
                return False
            # Restart one last time, to save the in-memory snapshot as a checkpoint.
            self._restarts_left = 1
        if outcome.report is not None and not self._may_pass(outcome.report):
            return False
        # If a run cannot begin, it rarely helps to try again.
        if begun is None and not self.recovers and (outcome.death is None or self._repeats > 1):
            return False
        step = self._step if begun is None else int(begun["steps"])
        self._repeats = self._repeats + 1 if step == self._step else 0
        if self._repeats == len(_PAUSES):
            return False
        self._step, self.recovers = step, step >= 0
        if begun is not None or not self._ended_at:
            self._ended_at = outcome.ended_at
        time.sleep(_PAUSES[self._repeats])
        return True

    def _may_pass(self, report: FailureReport) -> bool:
        """Return whether an error reported by a worker may be transient, so a restart could help.

        An exception in the user's code counts as transient unless it repeats or occurs at startup.
        """
        if report.expected:
            return report.may_pass
        same, self._last_error = report.message == self._last_error, report.message
        return not same and (self._display.stepped or self.recovers)

    def prepare(self, outcome: Outcome, before: Launched) -> Launched:
        folder, resized = self._run_folder, self._is_resized
        if resized:
            self.settings = with_first_host_at(folder, self.settings)
        settings = self._resizer.settings.model_copy(update={"launch": self.settings})
        self._resizer.settings = settings
        # A run that has lost a worker may have no checkpoint yet.
        resume = resized or newest_step(folder) is not None
        launched = prepare_run(
            settings, folder, resume=resume, recover=not resized, sends_settings=True
        )
        try:
            make_run_folder(folder, settings, resume=True)
        except UserError as error:
            why = reason(outcome, folder, self.settings)
            raise failed(sentences(why, f"The run cannot continue: {error}")) from None
        self._display.start_again(recovers=self.settings == self._before)
        return launched


def prepare_run(
    settings: Settings,
    run_folder: Path,
    *,
    resume: bool,
    recover: bool = False,
    sends_settings: bool = False,
) -> Launched:
    """Return the command line that starts all workers of a run.

    Args:
        recover: resume from the in-memory snapshot, if there is one.
        sends_settings: pass the settings to remote hosts, and the launcher's ID to all hosts, in
            environment variables. `--dry-run` shows neither.

    Raises:
        UserError: the placement does not fit, or there is no MPI.
    """
    placement = place(launch_for(settings), has_servers=settings.run.rule.options.has_servers)
    module = _worker_module(settings.launch)
    command = [sys.executable, "-m", module, os.path.realpath(run_folder)]
    command += ["--resume"] if resume else []
    command += ["--recover"] if recover else []
    command += [] if settings.launch.restarts == 0 else [REPLACEABLE]
    variables = {LAUNCHER_VARIABLE: _LAUNCHER_ID} if sends_settings else {}
    if sends_settings and not all(is_here(host.name) for host in placement.hosts):
        # As JSON it is one line of ASCII, which every launcher passes on.
        variables[SETTINGS_VARIABLE] = json.dumps(to_stored_toml(settings))
        variables[HOME_VARIABLE] = os.path.realpath(user_path("~"))
    return prepare(settings.launch, command, placement, variables)


def _check_start(run_folder: Path, settings: Settings) -> None:
    """Raise a UserError if the run cannot be resumed with these settings."""
    check(settings, resume=True)
    # Only the running launcher's environment counts, not the environment of `arignote resize`.
    require_opt_out(settings.launch, action="stop the run and resume it with")
    prepare_run(settings, run_folder, resume=True)


def _check_shares(settings: Settings) -> None:
    train = settings.train
    if not train.shares:
        return
    check_shares(train.shares, settings.launch)
    shares = Shares.parse(train.shares, settings.launch.workers)
    shares.counts(train.batch_size * settings.launch.workers)
    others = {
        "train.balance": train.balance,
        "--logical-workers": train.logical_workers,
        f"the asynchronous rule {settings.run.rule}": settings.run.rule.options.asynchronous,
    }
    for name, is_used in others.items():
        if is_used:
            raise UserError(
                f"{shares.option} cannot be combined with {name}, because both control how the "
                "work is divided among the workers. Use only one of them."
            )


def check(settings: Settings, *, resume: bool = False) -> None:
    """Validate the settings as far as possible without starting any workers.

    Args:
        resume: whether the settings are those of a run that is resumed.

    Raises:
        UserError: a setting is invalid. Only the first problem is reported.
    """
    find_model(settings.run.model)
    require_package(settings.recorder.log)
    options = settings.run.rule.options
    if settings.train.balance and options.asynchronous:
        raise UserError(
            f"train.balance only applies to synchronous rules. With {settings.run.rule}, each "
            "worker already takes batches at its own pace, so remove the setting."
        )
    options.check(settings)
    check_logical(settings)
    _check_shares(settings)
    settings.run.exchange.check_rule(str(settings.run.rule), options.carries)
    if options.asynchronous and settings.train.batch_norm == "synchronized":
        raise UserError(
            "train.batch_norm=synchronized requires a synchronous rule, because all workers "
            f"communicate in every batch norm layer, but {settings.run.rule} is asynchronous. Set "
            "train.batch_norm=local, or use a different rule."
        )
    placement = place(settings.launch, has_servers=options.has_servers)
    hosts = max(1, len(placement.hosts))
    devices = devices_here(settings.launch)
    if not devices and placement.hosts:
        # A login node cannot see other hosts' GPUs. Workers there raise an error if they have none.
        devices = [ACCELERATOR]
    settings.run.exchange.check(devices=devices, hosts=hosts)
    if settings.train.weights and not resume:
        _check_weights(settings)
    if settings.run.data:
        _check_data(settings)
    elif settings.run.model in MODELS:
        images = synthetic_images(settings.run.model)
        hint = f" To measure speed on random images, pass --data {images}" if images else ""
        raise UserError(
            f"the model {settings.run.model} does not come with a dataset. Pass one with --data, "
            "such as imagefolder:DIR or text:FILE. Run `arignote list data` to see all formats."
            f"{hint}"
        )


def _check_weights(settings: Settings) -> None:
    here = not (settings.launch.hosts or settings.launch.hostfile)
    if here and not Path(user_path(settings.train.weights)).is_file():
        raise UserError(
            f"the file {settings.train.weights!r} given in train.weights does not exist. Check the "
            "path."
        )


def _check_data(settings: Settings) -> None:
    """Validate the dataset spec, and also the dataset's files if the workers run locally."""
    data, model = settings.run.data, settings.run.model
    spec = parse_data_spec(data)
    if spec.name not in DATA and Path(data).exists():
        kind = {".txt": "text", ".npz": "npy"}.get(Path(data).suffix.lower(), "hf")
        forms = (
            f"imagefolder:{data} or prepared:{data}" if Path(data).is_dir() else f"{kind}:{data}"
        )
        raise UserError(
            f"--data expects a format followed by a path, such as {forms}, but got only the path "
            f"{data!r}. Run `arignote list data` to see all formats."
        )
    if spec.name not in DATA:
        # A user's own class, which only the workers import.
        DATA.find(spec.name)
        return
    dataset = DATA.load(spec.name)
    if settings.launch.hosts or settings.launch.hostfile:
        dataset.parse(spec)
        return
    found = dataset.check(spec, augment=settings.train.augment)
    wanted = MODELS.entry(model).samples if model in MODELS else found
    if found and found != wanted and {found, wanted} & {"sequences", "texts"}:
        raise UserError(
            f"the model {model} trains on {wanted}, but the dataset {data} contains {found}. "
            "Choose a different dataset, or run `arignote list models` to find a matching model."
        )


def _worker_module(settings: Launch) -> str:
    """Return the name of the module that each worker process runs.

    With `fork_workers`, workers are forked from a process that has already imported torch. They can
    then be replaced within a second, and do not all have to import torch at once.
    """
    return STUB if settings.fork_workers else "arignote.trainer.worker"
