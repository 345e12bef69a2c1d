"""auto: begin as qsgd, and hand over to `trickle` if that pays and the script is plain.

    passes 1 to 5       are timed with 4 bits, or only three        qsgd/decision.py
    their steps         show whether the script is plain            plain.py
    the next pass       the workers vote: stay, or hand over        `Trial.after_pass`
    its step            they vote again, and hand over              `Trial.after_step`

The first vote lies in the pass, because only that surely runs on all workers. A worker may skip the
step, and wait for the others elsewhere. So a roll call with a deadline precedes the second vote.

Each model has a trial of its own. But a hand-over is for the whole process, which from then on runs
as if the user had named that rule.
"""

from __future__ import annotations

import gc
import itertools
import logging
import math
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum, auto
from functools import cache, partial
from typing import Any, NamedTuple, Protocol
from weakref import WeakSet

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)
from torch.utils.hooks import RemovableHandle

from arignote.base import control, failure, internals
from arignote.base.internals.ddp import Collective
from arignote.base.log import logger
from arignote.comm.notes import Notes, Topic
from arignote.comm.waiting import say
from arignote.session.process import process
from arignote.unchanged.ddp import collectives, optimizers, patches, process_group, room, wrappers
from arignote.unchanged.ddp.plain import Watch, is_known
from arignote.unchanged.ddp.refusals import is_sharded, rule_option
from arignote.unchanged.qsgd import decision
from arignote.unchanged.qsgd.choice import TRIAL_PASSES, Timing
from arignote.unchanged.qsgd.timer import Timer

_MOST_PASSES = 256
"""A script may accumulate without `no_sync`, and a GradScaler may skip its first dozen steps."""
_RATE_TOLERANCE = 0.01
"""That of the warning in `progress.py`."""
_WEIGHT_TOLERANCE = 1e-5
"""Unlike processors round the same float32 steps differently, but by less than this."""
_COMPARED = 128
"""At most so many weights are compared."""
_LATE_SECONDS = 10.0
"""A worker that comes to a step so much more than one step late has skipped it; an estimate."""
_NAP_SECONDS = 0.001
_WHAT = "the decision of the rule auto"


class Model(Protocol):
    """A DDP wrapper, or a model of FSDP."""

    def obstacle(self) -> str:
        """Return why `trickle` cannot take it over now, or an empty text; see `plain.py`."""

    def has_spare_buckets(self) -> bool:
        """Return whether it keeps a copy of the gradients, which `hand_over` frees."""

    def hand_over(self, rule: str) -> None:
        """Stop averaging the gradients, and start this rule; collective."""


class _Phase(Enum):
    TIMING = auto()
    WATCHING = auto()
    """It would pay, but too few steps have been seen."""
    DUE = auto()
    """The end of this step has the last vote."""
    DECIDED = auto()


class _Vote(NamedTuple):
    obstacle: str
    has_seen_enough: bool
    timing: Sequence[float]
    weights: Sequence[float]


_trials: WeakSet[Trial] = WeakSet()
"""Those that are not decided."""
_numbers = itertools.count()
_is_sending = False
_update_hooks: dict[int, list[RemovableHandle]] = {}
"""Those of the optimizers that are within a step, by their ids."""


def trial_for(name: str, parameters: Sequence[Tensor], model: Model) -> Trial | None:
    """Return a trial for a model that all workers train, if the rule is auto."""
    if not control.is_auto(control.running_rule()):
        return None
    _watch_script()
    trial = Trial(name, parameters, model)
    _trials.add(trial)
    return trial


def end_trials_of(parameters: Iterable[Tensor]) -> None:
    """These get a new wrapper. The old one may be collected on some workers, and must not vote."""
    ids = set(map(id, parameters))
    for trial in list(_trials):
        if not ids.isdisjoint(trial.watch.ids):
            trial.close()


@contextmanager
def own_collectives() -> Iterator[None]:
    """The collectives in this block are qsgd's, and not the script's."""
    global _is_sending
    _is_sending = True
    try:
        yield
    finally:
        _is_sending = False


def say_stay(name: str, reason: str) -> None:
    """Print that a model stays with qsgd."""
    say(f"auto keeps {name} with qsgd, because {reason}; {_repeated_by(control.QSGD)}")


@internals.not_compiled
class Trial:
    """Decides once for one model, alike on all workers.

    Args:
        parameters: the trained ones, as the optimizers have them.
    """

    def __init__(self, name: str, parameters: Sequence[Tensor], model: Model) -> None:
        self.number = next(_numbers)
        self._name = name
        self._model = model
        self._parameters = parameters
        self.watch = Watch(parameters)
        self._workers = process().groups.workers
        self._phase = _Phase.TIMING
        self._passes = 0
        self._timing = Timing(0.0, 0.0)
        self._roll: Notes | None = None
        self._absence = ""
        """The obstacle that a failed roll call leaves for the next pass."""

    def after_pass(self, timer: Timer) -> bool:
        """Call this after `timer.end_pass`; return whether 4 bits must stay; collective."""
        if self._phase is _Phase.DECIDED:
            return False
        self._passes += 1
        self.watch.on_pass()
        if self._phase is not _Phase.TIMING:
            self._follow(self._vote())
        elif timer.passes in (decision.FIRST_LOOK, TRIAL_PASSES):
            self._timing = timer.agree(keeps_passes=True)
            self._judge_timing(self._vote(), timer.passes)
        return self in _trials

    def after_step(self) -> None:
        """An optimizer has stepped; collective if the hand-over is due."""
        if self._phase is not _Phase.DUE or not self.watch.is_step_complete:
            return
        if self._absence or not self._call_roll():
            self._absence = "the workers do not all make the same optimizer steps"
            return
        if self._last_obstacle():
            gc.collect()  # It may be a wrapper or an optimizer that the script has dropped.
        own = [self._last_obstacle(), self.watch.learning_rate()]
        obstacles, rates = zip(*self._gather(own), strict=True)
        obstacle = next(filter(None, obstacles), "")
        if not obstacle and max(rates) - min(rates) > _RATE_TOLERANCE * max(rates):
            obstacle = "the workers' learning rates differ"
        if obstacle:
            self._stay_despite_wait(obstacle)
        else:
            self._hand_over()

    def _call_roll(self) -> bool:
        """Return whether all workers have come to this step; none waits long if one has not.

        Each says that it is here, and then whether it has heard that from all in time. Only a
        worker that has heard it waits for the second notes, which are then sure to come.
        """
        assert self._roll is not None
        roll, others = self._roll, self._workers.others
        # An absent worker may be waiting in a collective of the script, which must not time out.
        seconds = min(_LATE_SECONDS + self._timing.step, process_group.timeout.total_seconds() / 2)
        deadline = time.monotonic() + seconds
        roll.send(others, None)
        missing = others
        while missing and time.monotonic() < deadline:
            time.sleep(_NAP_SECONDS)
            roll.poll()
            missing = [rank for rank in missing if roll.take(rank) is None]
        roll.send(others, not missing)
        return not missing and all(roll.next(rank, _WHAT).value for rank in others)

    def _gather(self, own: object) -> list[Any]:
        self._workers.timeout_seconds = process_group.timeout.total_seconds()
        self._workers.timeout_name = process_group.TIMEOUT_NAME
        return list(self._workers.allgather_object(own, _WHAT))

    def _vote(self) -> list[_Vote]:
        obstacle = self._absence or self._model.obstacle() or self.watch.obstacle()
        is_whole = self._phase is _Phase.TIMING and not any(map(is_sharded, self._parameters))
        weights = self.watch.weights().tolist() if is_whole and not obstacle else []
        weights = weights[:: len(weights) // _COMPARED + 1]
        own = [obstacle, self.watch.has_seen_enough, list(self._timing), weights]
        return [_Vote(*one) for one in self._gather(own)]

    def _judge_timing(self, votes: list[_Vote], passes: int) -> None:
        # Under FSDP each shard has its own timing. Others may also have waited for a late worker.
        timings = (Timing(*vote.timing) for vote in votes)
        self._timing = timing = min(timings, key=lambda one: one.link)
        pays = decision.trickle_pays(timing, self._workers.host_count, passes)
        if pays:
            self._follow(votes)
        elif pays is not None:
            waiting = f"only {timing.link_share:.0%} of a step waits for the link"
            self._stay(f"{waiting} in a trial with 4 bits")
            self._mention_unlike_weights(votes)

    def _follow(self, votes: list[_Vote]) -> None:
        obstacle = next((vote.obstacle for vote in votes if vote.obstacle), "")
        if not obstacle and self._passes >= _MOST_PASSES:
            obstacle = f"it has seen too few optimizer steps in {self._passes} backward passes"
        if obstacle:
            self._stay_despite_wait(obstacle)
        elif all(vote.has_seen_enough for vote in votes):
            self._phase = _Phase.DUE
            # Notes that nobody reads must not reach anything else.
            self._roll = self._roll or Notes(self._workers.split(0), Topic.PROGRESS)
        else:
            self._phase = _Phase.WATCHING

    def _last_obstacle(self) -> str:
        own = self._model.obstacle() or self.watch.last_obstacle()
        return own or wrappers.obstacle_beside(self._parameters) or self._lack_of_room()

    def _lack_of_room(self) -> str:
        # Within a host, the flat gradients of bsp take the place of the buckets.
        frees_buckets = self._next_rule == "trickle" and self._model.has_spare_buckets()
        own, hosts = self.watch.own_optimizers(), self._workers.host_count
        return room.obstacle(self._parameters, own, hosts, frees_buckets=frees_buckets)

    def _stay_despite_wait(self, obstacle: str) -> None:
        share = self._timing.link_share
        self._stay(f"{obstacle}, although {share:.0%} of a step waits for the link")

    def _stay(self, reason: str) -> None:
        self.close()
        if self._workers.rank == 0:
            say_stay(self._name, reason)

    def close(self) -> None:
        """Leave the model as it is."""
        self._phase = _Phase.DECIDED
        _trials.discard(self)

    def _mention_unlike_weights(self, votes: list[_Vote]) -> None:
        """An earlier run may have handed over, and then each host has saved its own state."""
        if self._workers.rank > 0 or not all(vote.weights for vote in votes):
            return
        first = votes[0].weights
        tolerance = max(_WEIGHT_TOLERANCE, *(torch.finfo(p.dtype).eps for p in self._parameters))
        if any(math.dist(vote.weights, first) > tolerance * math.hypot(*first) for vote in votes):
            say(
                f"the workers' weights of {self._name} differ, and qsgd does not bring them "
                "together: if each host has loaded a checkpoint of its own, give all the same "
                f"one, or use {rule_option(self._next_rule)}"
            )

    @property
    def _next_rule(self) -> str:
        # With several workers on a host, bsp runs within the hosts and trickle between them.
        return "trickle" if self._workers.size == self._workers.host_count else "bsp/trickle"

    def _hand_over(self) -> None:
        for trial in list(_trials):
            trial.close()
        rule, timing = self._next_rule, self._timing
        if self._workers.rank == 0:
            say(
                f"auto hands {self._name} over to {rule} after {self.watch.steps + 1} steps: a "
                f"step takes {1e3 * timing.step:,.0f} ms with qsgd's 4 bits, and should now take "
                f"about {1e3 * timing.step_without_link:,.0f} ms; from now on the workers' weights "
                f"differ; {_repeated_by(rule)}"
            )
        control.hand_over_to(rule)
        collectives.observer = None
        failure.advice = f"auto has handed over to {rule}, which {rule_option('qsgd')} avoids"
        # The script may step within `no_grad`, but a session looks at the graph.
        with torch.inference_mode(False), torch.enable_grad():
            patches.watch_script()
            wrappers.replace_reducers()
            self._model.hand_over(rule)
        logger.addFilter(_name_qsgd)


def _repeated_by(rule: str) -> str:
    return f"{rule_option(rule)} repeats this choice"


def _name_qsgd(record: logging.LogRecord) -> bool:
    """Add the way back to each warning, but not to the lines that give the amount of `trickle`."""
    line = record.getMessage()
    if record.levelno >= logging.WARNING and not line.startswith("trickle:"):
        record.msg, record.args = failure.with_advice(line), ()
    return True


@cache
def _watch_script() -> None:
    """The hooks stay for good: torch is walking through them when a trial ends."""
    register_optimizer_step_pre_hook(_before_step)
    register_optimizer_step_post_hook(_after_step)
    collectives.observer = _on_collective


@internals.not_compiled
def _before_step(optimizer: Optimizer, arguments: Sequence[Any], options: dict[str, Any]) -> None:
    if torch.compiler.is_compiling() or not _trials:
        return
    optimizers.created.setdefault(optimizer, None)  # It may be a copy.
    has_closure = any(map(callable, (*arguments[1:], *options.values())))
    for trial in list(_trials):
        trial.watch.before_step(optimizer, has_closure=has_closure)
    if is_known(optimizer):
        _enclose_update(optimizer)


def _enclose_update(optimizer: Optimizer) -> None:
    """Give this step a last hook before its update, and a first one after it.

    So whatever other hooks do to the weights lies between two updates, where the watches see it.
    """
    _remove_update_hooks(optimizer)  # The last step may have raised an error.
    last = optimizer.register_step_pre_hook(_last_pre_hook)
    first = optimizer.register_step_post_hook(_after_update)
    post_hooks: Any = first.hooks_dict_ref()
    post_hooks.move_to_end(first.id, last=False)
    _update_hooks[id(optimizer)] = [last, first]


def _remove_update_hooks(optimizer: Optimizer) -> None:
    for handle in _update_hooks.pop(id(optimizer), ()):
        handle.remove()


@internals.not_compiled
def _last_pre_hook(
    optimizer: Optimizer, arguments: tuple[Any, ...], options: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
    # The known optimizers take nothing but a closure, and call it once before their update.
    closure = next(filter(callable, (*arguments[1:], *options.values())), None)
    if closure is not None:
        return arguments[:1], {"closure": partial(_run_closure, optimizer, closure)}
    _before_update(optimizer)
    return None


def _run_closure(optimizer: Optimizer, closure: Callable[[], Any]) -> Any:
    loss = closure()
    _before_update(optimizer)
    return loss


@internals.not_compiled
def _before_update(optimizer: Optimizer) -> None:
    for trial in list(_trials):
        trial.watch.before_update(optimizer)


@internals.not_compiled
def _after_update(*_: object) -> None:
    for trial in list(_trials):
        trial.watch.after_update()


@internals.not_compiled
def _after_step(optimizer: Optimizer, *_: object) -> None:
    if torch.compiler.is_compiling() or not (_trials or _update_hooks):
        return
    _remove_update_hooks(optimizer)
    # Two models that are both due must vote in the same order on all workers.
    for trial in sorted(_trials, key=lambda one: one.number):
        trial.watch.after_step(optimizer)
        trial.after_step()


def _on_collective(collective: Collective) -> None:
    if not _is_sending and collective.group not in collectives.groups_of_fsdp:
        for trial in list(_trials):
            trial.watch.on_collective(collective)
