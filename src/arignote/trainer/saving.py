"""Save the state of a run in checkpoints, and resume from them."""

from __future__ import annotations

import math
import time
from dataclasses import asdict, dataclass, field
from functools import cached_property
from typing import Any

from arignote.base.errors import CheckpointError, RunFolderError, UserError
from arignote.base.files import why_unwritable
from arignote.base.seeds import load_random_state, random_state
from arignote.config.data_spec import is_same_data
from arignote.config.defaults import defaults_of, exchange_name_today, with_defaults
from arignote.config.load import to_stored
from arignote.config.logical import refuse_other_count
from arignote.config.rule_spec import RuleSpec
from arignote.config.settings import Settings
from arignote.engine.checkpoints import CheckpointStore, fitting_weights
from arignote.engine.engine import Engine
from arignote.engine.memory import MemoryStore, State
from arignote.engine.state import MEMORY, Saved, in_memory, newest_state
from arignote.formats import checkpoint as stored_states
from arignote.formats import settings as stored_settings
from arignote.trainer.best import Ranking
from arignote.trainer.rebuild import rebuild_if_outdated
from arignote.trainer.task import Task


@dataclass
class Position:
    """The progress of a run."""

    epoch: int = 0
    """Completed epochs."""
    consumed: int = 0
    """Position in the current epoch, in units of `Task.train_size`."""
    steps: int = 0
    """Completed steps since the start of the run."""
    validation: dict[str, float] = field(default_factory=dict)
    """Metrics of the last validation."""
    callback_is_due: bool = False
    """Whether `on_epoch_end`, which runs after checkpointing, is still due for the last epoch."""


def settings_in(common: dict[str, Any], name: str) -> stored_settings.Stored:
    """Return the settings stored in checkpoint `name`, upgraded to the current format."""
    classes = len(common.get("data", {}).get("classes", ()))
    return stored_settings.upgrade(common["settings"], f"checkpoint {name}", lambda: classes)


@dataclass
class Saver:
    """Saves and restores the whole state of a run."""

    store: CheckpointStore
    settings: Settings
    task: Task
    engine: Engine
    computed_with: dict[str, str]
    """See `comm.location.computed_with`."""
    memory: MemoryStore
    resuming: bool
    """Whether to resume from the latest valid checkpoint, unless a snapshot in memory is newer."""
    saved_at: int = -1
    """Step of the newest checkpoint."""
    problem: str = ""
    """Why the last checkpoint was not saved; empty if it was."""
    validated_at: int = -1
    """The step at which the metrics in `Position.validation` were computed."""

    def save(self, position: Position) -> None:
        """Save a checkpoint, or warn and continue if that fails. All ranks must call this.

        Raises:
            RunFolderError: the run directory no longer exists.
        """
        begun, step = time.perf_counter(), position.steps
        state = self._state(position, with_weights=self.store.comm.rank == 0)
        self.problem = self.store.save(step, *state)
        if not self.problem:
            self.saved_at = step
            if self.store.comm.rank == 0:
                self.task.saved(self.store.path(step))
            self.engine.events.event("checkpoint", step=step, seconds=time.perf_counter() - begun)
            self.note_best(position)
            return
        run_folder = self.store.folder.parent
        # Only worker 0's answer counts, since other hosts may not have a run directory yet.
        if not self.store.comm.allgather_object(run_folder.exists(), "saving a checkpoint")[0]:
            raise RunFolderError(
                f"the run directory {run_folder} no longer exists, so step {step} cannot be saved "
                "and the run is stopping. If the directory was moved, resume the run from its new "
                "location. If it was deleted, start a new run."
            )
        self.engine.events.warn(
            f"the checkpoint for step {step} was NOT SAVED ({self.problem}). Earlier checkpoints "
            "are intact. Free up some disk space."
        )

    def copy_if_due(self, position: Position) -> None:
        """Take an in-memory snapshot of the training state if due. All ranks must call this."""
        if position.steps < self.memory.due:
            return
        begun = time.perf_counter()
        state = self._state(position, with_weights=self.store.comm.rank == self.memory.first)
        problem = self.memory.save(position.steps, state, begun)
        if problem:
            self.engine.events.warn(
                f"in-memory snapshots have been disabled ({problem}). If a worker fails, the run "
                "will resume from its latest checkpoint."
            )

    def _state(self, position: Position, *, with_weights: bool) -> State:
        """Collect the training state, with or without the weights. All ranks must call this."""
        replica, rule = self.task.replica, self.engine.rule
        common: dict[str, Any] = {
            "position": asdict(position),
            "model": self.settings.run.model,
            "workers": self.store.comm.size,
            "settings": self._stored_settings,
            "computed_with": self.computed_with,
            "layout": self.task.layout(),
            "is_validated": self.validated_at == position.steps,
        }
        if self.store.comm.rank == 0:
            common["data"] = self.task.data_card()
        own = self._own_state()
        common["has_attributes"] = any(own["model"].get("attributes", {}).values())
        if self.engine.logical is not None:
            own["buffers"] = {}
            own["logical"] = self.engine.logical.state_dict()
        common["rule"] = own["rule"].pop("common")
        (own if rule.optimizer_is_local else common)["optimizer"] = replica.optimizer_state()
        with self.engine.consensus(replica):
            # Clone the weights, because leaving the context restores this worker's local values.
            tensors = replica.named_tensors() if with_weights else {}
            weights = {name: tensor.clone() for name, tensor in tensors.items()}
        return State(weights, common, own)

    @cached_property
    def _stored_settings(self) -> dict[str, Any]:
        return to_stored(self.settings)

    def _own_state(self) -> dict[str, Any]:
        """Return this worker's local state, excluding the optimizer. All ranks must call this."""
        replica = self.task.replica
        return {
            # Query the rule first, since it may finish transfers that the recorder must count.
            "rule": self.engine.rule.state_dict(),
            "random": random_state(),
            "recorder": self.engine.rule.recorder.state_dict(),
            "buffers": replica.buffer_state(),
            "model": self.task.state_dict(),
            "parameters": list(replica.parameters) if self.engine.rule.weights_are_local else [],
        }

    def note_best(self, position: Position) -> None:
        """Mark this step's checkpoint as the best if its validation metric is the best so far."""
        step, task = position.steps, self.task
        if not self.store.is_owner or not self.settings.checkpoint.keep_best:
            return
        if not self.saved_at == self.validated_at == step:
            return
        ranking = Ranking(task.best_by, task.higher_is_better, task.warn)
        metric = ranking.metric_in(position.validation)
        value, (_, best, best_metric) = position.validation[metric], self.store.best()
        # Ignore the stored best value if the run was resumed with a different `best_by`.
        if ranking.is_better(metric, value, best if best_metric in ("", metric) else math.nan):
            try:
                self.store.note_best(step, value, metric)
            except OSError as error:
                task.warn(f"could not mark step {step} as the best checkpoint so far: {error}")

    def resume(self) -> Position | None:
        """Load the latest checkpoint or snapshot and return its position, or None for a new run.

        Raises:
            CheckpointError: there is no intact checkpoint, it is from a different model, or another
                host has a newer checkpoint than worker 0.
            UserError: a worker cannot write to the run directory.
        """
        self._refuse_unwritable_folder()
        self._refuse_run_of_other_hosts()
        # Drop the store's reference to the snapshot, so that its memory is freed after loading.
        copy, self.memory.found = self.memory.found, None
        if not self.resuming and copy is None:
            return None
        if self.resuming or copy is None:
            saved = newest_state(self.store, copy, self.memory.found_at, self.engine.events.warn)
        else:
            saved = in_memory(copy, self.store.comm.rank)
        if saved is None:
            raise CheckpointError(
                f"{self.store.folder} has no checkpoint to resume from, because the run never "
                "saved one"
            )
        name, weights = saved.name, saved.read_weights()
        if name != MEMORY:
            upgraded = stored_states.upgrade(saved.common, saved.states, f"checkpoint {name}")
            saved.common, saved.states = upgraded
            self.saved_at = int(saved.common["position"]["steps"])
        common = saved.common
        self.task.load_layout(common.get("layout"))
        rebuild_if_outdated(self.settings, self.task, self.engine)
        replica = self.task.replica
        replica.fit_buffers(weights)
        weights = fitting_weights(name, common["model"], weights, replica.named_tensors())
        replica.load_named_tensors(weights)
        replica.publish_parameters()
        changes = self._load_own(saved)
        # If any worker cannot load its state, all must fail before the run directory is modified.
        self.store.comm.synchronize("loading a checkpoint")
        step = int(common["position"]["steps"])
        self.engine.events.event("resume", checkpoint=name, step=step, changes=changes)
        self.validated_at = step if common.get("is_validated") else -1
        return Position(**common["position"])

    def _refuse_unwritable_folder(self) -> None:
        """Raise a UserError if any worker cannot write to the run directory.

        One such host would block every checkpoint, and the launcher only checks the local host.
        """
        comm, folder = self.store.comm, self.store.folder.parent
        own = why_unwritable(folder) if comm.rank else ""
        for rank, reason in enumerate(comm.allgather_object(own, "checking the run's folder")):
            if reason:
                raise UserError(
                    f"the run directory {folder} is not writable on host {comm.peers[rank].host} "
                    f"({reason}). Make it writable on that host, or choose another directory with "
                    "--out."
                )

    def _refuse_run_of_other_hosts(self) -> None:
        """Raise a CheckpointError if another host has a newer checkpoint than worker 0.

        The launcher sees only worker 0's run directory, whose settings, events and best checkpoint
        would overwrite the newer ones on the other hosts.
        """
        comm, folder = self.store.comm, self.store.folder.parent
        own = max(self.store.names(), default="")
        newest = comm.allgather_object(own, "looking for checkpoints")
        ahead = newest.index(max(newest))
        if not ahead:
            return
        here, there = comm.peers[0].host, comm.peers[ahead].host
        if not newest[0]:
            raise CheckpointError(
                f"{folder} already contains a run on host {there}. Resume the run from that host, "
                "delete it there, or choose another directory with --out."
            )
        raise CheckpointError(
            f"the latest checkpoint in {folder} is {newest[ahead]} on host {there}, but only "
            f"{newest[0]} on host {here}. Resume the run from host {there}, or delete the run on "
            "that host."
        )

    def _load_own(self, saved: Saved) -> list[str]:
        """Load this worker's state, and return a list of differences from the saved run."""
        engine, replica = self.engine, self.task.replica
        common, states, name, own = saved.common, saved.states, saved.name, saved.own_part
        before, same_workers = int(common["workers"]), saved.same_workers
        if not (same_workers or self.task.can_change_workers) and common["position"]["consumed"]:
            raise CheckpointError(
                f"checkpoint {name} was saved by {before} workers in the middle of an epoch. This "
                "model shards its own data, so the number of workers cannot change. Resume with -n "
                f"{before}"
            )
        replica.load_optimizer_state((own if "optimizer" in own else common)["optimizer"])
        stored = settings_in(common, name)
        self._check_meanings(common.get("data") or {}, stored, name)
        same_rule = RuleSpec(stored.settings["run"]["rule"]).name == self.settings.run.rule.name
        was = exchange_name_today(own["rule"]["exchange_name"], stored.defaults)
        rules = [{**s["rule"], "common": common["rule"], "exchange_name": was} for s in states]
        engine.restore(replica, rules, same_rule=same_rule, same_workers=same_workers)
        if same_rule and same_workers:
            if own["parameters"]:
                _copy(own["parameters"], replica.parameters)
            replica.publish_parameters()
            replica.load_buffer_state(own["buffers"])
        if own.get("model"):
            self.task.load_state_dict(own["model"])
        recorders = [state["recorder"] for state in states]
        engine.rule.recorder.merge(recorders, 0 if same_workers else saved.rank)
        refuse_other_count(stored.settings, self.settings)
        if engine.logical is None:
            saved.restore_random(self.settings.run.seed + int(common["position"]["steps"]))
        else:
            load_random_state(own["random"])
            engine.logical.load_state_dicts([state["logical"] for state in states])
            self._warn_of_other_machines(common["computed_with"])
        changes, now = self._changes(common, stored), self.engine.rule.exchange.name
        link, link_before = self.engine.rule.exchange.link, own["rule"].get("link_mbit", 0)
        if link.source == "set" and link.mbit != link_before:
            changes.append(f"launch.link_mbit {link.mbit} instead of {link_before}")
        if own["rule"]["exchange"] and not (same_workers and same_rule and was == now):
            changes.append(f"the error feedback of {was} is reset")
        return changes

    def _warn_of_other_machines(self, before: dict[str, str]) -> None:
        for name, old in before.items():
            if (now := self.computed_with.get(name, old)) != old:
                self.engine.events.warn(
                    f"{name} changed from {old} to {now} since the checkpoint was saved, so the "
                    "resumed run may not be bitwise reproducible"
                )

    def _check_meanings(self, card: Any, stored: stored_settings.Stored, name: str) -> None:
        """Raise an error if the same dataset now maps classes or tokens to different indices."""
        data = self.settings.run.data
        if not is_same_data(with_defaults(stored.settings, stored.defaults)["run"]["data"], data):
            return
        for key, kind_of_item in (("classes", "class"), ("vocabulary", "token")):
            then, now = card.get(key, ()), self.task.data_card().get(key, ())
            # Renaming a class is allowed, but an existing name must keep its index.
            numbers = {text: number for number, text in enumerate(now)}
            if len(numbers) != len(now):
                continue  # A duplicate name has no unique index.
            for number, text in enumerate(then):
                if numbers.get(text, number) != number:
                    raise CheckpointError(
                        f"{text!r} is {kind_of_item} {number} in checkpoint {name}, but is now "
                        f"{kind_of_item} {numbers[text]} in {data or 'the dataset'}. Restore the "
                        "original data and its encoding, or start a new run and load the weights "
                        "with train.weights."
                    )

    def _changes(self, common: Any, stored: stored_settings.Stored) -> list[str]:
        """List the main differences between the resumed run and the run that saved the checkpoint.

        Only the worker count, the hardware and torch version, and the `run`, `train`, `optimizer`
        and `schedule` settings are compared. A change in the global batch size is listed too.
        """
        before, now = int(common["workers"]), self.store.comm.size
        changes = (
            [f"{now} worker{'s' if now > 1 else ''} instead of {before}"] if before != now else []
        )
        settings, old_settings = self.settings.model_dump(), stored.settings
        # If the defaults are unchanged, compare the specs of custom classes exactly as written.
        if stored.defaults != defaults_of(settings):
            old_settings = with_defaults(old_settings, stored.defaults)
        for section in ("run", "train", "optimizer", "schedule"):
            for key, value in settings[section].items():
                old = old_settings[section].get(key)
                if old != value:
                    changes.append(f"{section}.{key} {value!r} instead of {old!r}")
        for name, old in common["computed_with"].items():
            if self.computed_with.get(name, old) != old:
                changes.append(f"{name}: {self.computed_with[name]} instead of {old}")
        logical = self.settings.train.logical_workers
        old_batch = (logical or before) * int(old_settings["train"]["batch_size"])
        new_batch = (logical or now) * self.settings.train.batch_size
        if old_batch != new_batch:
            scaled = self.settings.schedule.scaling != "none"
            rate = ", with the learning rate scaled to match" if scaled else ""
            changes.append(f"global batch {new_batch} instead of {old_batch}{rate}")
        return changes


def _copy(saved: Any, vectors: Any) -> None:
    for source, target in zip(saved, vectors, strict=True):
        target.copy_(source)
