"""The main loop of `arignote train`, which runs training steps, validation and checkpointing."""

from __future__ import annotations

import time
from dataclasses import asdict, dataclass, field, replace

from arignote.base.checksums import checksum_of
from arignote.config.settings import Settings
from arignote.engine.engine import Engine
from arignote.engine.few_rounds import too_few_rounds, values_for
from arignote.engine.state_files import weights_sha256
from arignote.rules.base import Rule, StepInput
from arignote.trainer.rebuild import rebuild_if_outdated
from arignote.trainer.saving import Position, Saver
from arignote.trainer.scheduler import BatchScheduler
from arignote.trainer.task import Task, Validated
from arignote.trainer.verdict import no_better_than_chance


@dataclass
class Trainer:
    """Runs the training loop on one worker."""

    settings: Settings
    task: Task
    engine: Engine
    saver: Saver
    scheduler: BatchScheduler
    position: Position = field(default_factory=Position)
    _ended_by_model: bool = False

    def __post_init__(self) -> None:
        self.stop, self.event_log = self.engine.stop, self.engine.events
        self.comm, self.recorder = self.rule.comm, self.rule.recorder
        self.task.on_warning = self.event_log.warn

    @property
    def rule(self) -> Rule:
        """The synchronization rule, which is replaced if the model freezes or unfreezes layers."""
        return self.engine.rule

    def run(self) -> None:
        """Train from the current position to the end, or until the run is asked to stop."""
        try:
            self._run()
        finally:
            self.event_log.close()

    def begin(self) -> None:
        """Start the synchronization rule, restore any saved state, and log the run's start."""
        task, event_log = self.task, self.event_log
        self.rule.start(task.replica)
        if self.engine.logical is not None:
            self.engine.logical.start(task.replica)
        self.position = position = self.saver.resume() or self.position
        rule = self.rule
        if data := task.describe_data():
            event_log.event("data", **data)
        if rule.exchange.report:
            event_log.event("exchange", **rule.exchange.report)
        for warning in (*rule.warnings, *task.warnings(), *self._warn_if_too_short()):
            event_log.warn(warning)
        event_log.begin(
            position.epoch * task.train_size + position.consumed,
            **{key: value for key, value in asdict(position).items() if key != "callback_is_due"},
            epochs=task.n_epochs,
            train_size=task.train_size,
            can_change_workers=task.can_change_workers,
            sample_name=task.sample_name,
            logical_workers=self.settings.train.logical_workers,
        )

    def _run(self) -> None:
        self.begin()
        task, event_log, position = self.task, self.event_log, self.position
        # A worker may have died between saving the best checkpoint and marking it.
        self.saver.note_best(position)
        if self._is_done() and not self.position.validation:
            # The run was stopped between its last checkpoint and the validation after it.
            self._validate_at_end()
        if position.callback_is_due:
            self._call_back()
        stopped = False
        while not stopped and not self._is_done():
            stopped = self._epoch()
        self._save()
        with self.engine.consensus(task.replica):
            digest = weights_sha256(task.replica.named_tensors())
        self.scheduler.close()
        self.rule.finish(task.replica)
        if self._is_done():
            metrics, steps = self.position.validation, self.position.steps
            if verdict := no_better_than_chance(self.settings, metrics, task.chance(), steps):
                event_log.warn(verdict)
        status = "stopped" if stopped and not self._is_done() else "finished"
        event_log.summarize(
            status=status,
            steps=self.position.steps,
            not_saved=self.saver.problem,
            epochs=self.position.epoch,
            validation=self.position.validation,
            weights_sha256=digest,
            loading=task.loading(),
        )
        event_log.event("end", status=status, step=position.steps)
        task.close()

    def _warn_if_too_short(self) -> list[str]:
        """Return a warning if the run is too short for the workers to synchronize often enough."""
        task, options = self.task, self.rule.options
        steps = task.n_epochs * -(-task.train_size // task.after(0, 1))
        steps = min(steps, self.settings.train.steps or steps)
        if self.comm.size == 1:
            return []
        rule, period = self.settings.run.rule, options.steps_apart
        if period <= steps:
            warning = too_few_rounds(options, steps)
            return [f"{rule}: {warning}"] if warning else []
        values = values_for(options, steps)
        example = f", such as {values}" if values else ""
        return [
            f"{rule}: the workers synchronize once every {period:,.0f} steps, but the run has only "
            f"{steps:,} steps, so each worker trains independently. Use a shorter period{example}."
        ]

    def _is_done(self) -> bool:
        limit = self.settings.train.steps
        if self._ended_by_model or (limit and self.position.steps >= limit):
            return True
        return self.position.epoch >= self.task.n_epochs

    def _epoch(self) -> bool:
        """Train to the end of the current epoch; return whether a worker was asked to stop."""
        position, stopped = self.position, False
        left = self.task.start_epoch(position.epoch, position.consumed)
        if not left:
            # A run that was resumed with a larger batch size may have no full batch left.
            position.consumed = self.task.train_size
        while left and not stopped and not self._is_done():
            steps, stopped = self.scheduler.run(min(left, self._steps_to_next_stop()), self._train)
            left -= steps
            position.consumed = self.task.after(position.consumed, steps)
            position.steps += steps
            if position.consumed >= self.task.train_size or self._is_done():
                self.rule.flush(self.task.replica)
            every = self.settings.checkpoint.every_steps
            if every and steps and position.steps % every == 0:
                self._save()
            self.saver.copy_if_due(position)
        if position.consumed >= self.task.train_size:
            return self._end_epoch() or stopped
        if self._is_done():
            self._validate_at_end()
        return stopped

    def _steps_to_next_stop(self) -> int:
        """Return the number of steps until the next checkpoint, snapshot or step limit."""
        done, every = self.position.steps, self.settings.checkpoint.every_steps
        limit = self.settings.train.steps
        stops = [max(1, self.saver.memory.due - done)]
        stops += [every - done % every] if every else []
        stops += [limit - done] if limit else []
        return min(stops)

    def _train(self, step: int, part: int) -> bool:
        """Train on this worker's shard of a global batch, and return whether the run should stop.

        `part` is the index of the shard, and `step` is relative to `self.position`.
        """
        position, recorder, task = self.position, self.recorder, self.task
        recorder.start()
        consumed = task.after(position.consumed, step)
        ahead = self.scheduler.next_part()
        next_part = None if ahead is None else (task.after(position.consumed, ahead[0]), ahead[1])

        def gradient(part: int) -> StepInput:
            return task.train(position.epoch, consumed, part, recorder, next_part)

        if (logical := self.engine.logical) is None:
            step_input = gradient(part)
        else:
            task.begin_turns(position.epoch, consumed)
            recorder.end("calc")
            step_input = logical.compute(gradient, task.samples_at(consumed))
        result = self.engine.step(task.replica, replace(step_input, epoch=position.epoch))
        total = position.epoch * task.train_size + task.after(consumed, 1)

        def values() -> dict[str, float]:
            rate = task.replica.learning_rate
            return {"epoch": total / task.train_size, "loss": result.loss, "learning_rate": rate}

        self.event_log.step(
            position.steps + step + 1, total, values, samples_each=task.samples_each
        )
        return self.engine.stopping

    def _end_epoch(self) -> bool:
        """Validate and checkpoint if due. Return whether a stop request interrupted validation.

        In that case the epoch is not complete yet, and a resumed run validates again.
        """
        position, epoch = self.position, self.position.epoch + 1
        last = epoch >= self.task.n_epochs or self._is_done()
        every, validated = self.settings.train.validate_every_epochs, None
        if every and (last or epoch % every == 0):
            validated = self._validate()
            if validated is None:
                return True
        position.epoch, position.consumed = epoch, 0
        rate = self.task.replica.learning_rate
        self.event_log.gather_epoch(epoch=epoch, step=position.steps, learning_rate=rate)
        self._record(validated)
        position.callback_is_due = True
        every = self.settings.checkpoint.every_epochs
        if last or (every and epoch % every == 0):
            self._save()
        self._call_back()
        return False

    def _call_back(self) -> None:
        task, position, saver = self.task, self.position, self.saver
        # If the run ends here, the checkpoint includes the callback's changes to the weights, and
        # the validation metrics no longer apply to it.
        may_be_saved = saver.validated_at == position.steps != saver.saved_at
        before = self._checksum() if may_be_saved else 0
        with self.engine.following(task.replica):
            ends = task.epoch_ended(position.epoch, position.validation)
        if may_be_saved and self._any(self._checksum() != before):
            saver.validated_at = -1
        self._ended_by_model, position.callback_is_due = self._any(ends), False
        if not self._is_done():
            rebuild_if_outdated(self.settings, task, self.engine)

    def _checksum(self) -> int:
        return checksum_of(self.task.replica.parameters)

    def _validate_at_end(self) -> None:
        """Validate at the end of a run that stops in the middle of an epoch."""
        if self.settings.train.validate_every_epochs:
            self._record(self._validate())

    def _validate(self) -> tuple[Validated, float] | None:
        """Run validation and return its results and duration, or None if it was interrupted."""
        begun = time.perf_counter()
        with self.engine.consensus(self.task.replica):
            validated = self.task.validate(self.recorder, lambda: self.stop.is_set)
        if self._any(self.stop.is_set) or validated is None:
            return None
        return validated, time.perf_counter() - begun

    def _record(self, result: tuple[Validated, float] | None) -> None:
        if result is not None:
            (metrics, samples), seconds = result
            self.event_log.validation(metrics, samples, seconds, self.position.steps)
            self.position.validation, self.saver.validated_at = metrics, self.position.steps
            self.saver.note_best(self.position)

    def _any(self, flag: bool) -> bool:
        """Return whether `flag` is set on any worker. All ranks must call this."""
        return bool(self.comm.allreduce_scalars([flag], "the end of an epoch")[0] > 0)

    def _save(self) -> None:
        if self.saver.saved_at != self.position.steps:
            self.saver.save(self.position)
