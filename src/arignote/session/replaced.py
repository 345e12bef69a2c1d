"""Notice weights that the script replaces between two steps, by whatever means.

A few elements of every parameter are read after each step and before the next one. If they are
equal, as after an EMA was swapped in and out again, nothing has happened. Otherwise the change is
either a part of the step, such as clipping, or a replacement, of which the rule is told
(`rules/replaced.py`). It is a part of the step if

- it lies between the last backward pass and the step,
- it clips the weights to two bounds,
- it is at most twice as large as the step, as every projection is,
- or the weights stay similar, and it follows the very first step or resembles recent changes.

`rows.py` finds changes to a few rows, for the rules that need that.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import chain
from typing import Any

import numpy as np
import torch

from arignote.base.accelerator import Reading
from arignote.base.log import logger
from arignote.exchange.vector_messages import Array
from arignote.replica.base import by_dtype
from arignote.replica.module_replica import ModuleReplica
from arignote.rules import replaced
from arignote.rules.base import Rule
from arignote.rules.consensus import restored
from arignote.rules.driver import Driver
from arignote.rules.replaced import Part
from arignote.session.drift import flat_view
from arignote.session.rows import SetRows

_ELEMENTS = 64
"""So many elements of each parameter are read, at most."""
_REMEMBERED_STEPS = 8
"""A change that was a part of a step counts as recent for so many steps."""
_SIMILAR = 0.7
"""Weights are similar if the cosine between them is larger than this."""
_LONGEST_DELAY = 8
"""The workers may need so many steps beyond a period to agree on replaced weights."""
_HABITUAL = 3
_OVERWRITES = (
    "the script has overwritten the weights between two steps several times; if it takes them from "
    "a copy of its own, as a Lookahead does, that undoes a part of the exchange: use the rule bsp"
)


class ReplacedWeights:
    """Watches the weights of a module whose rule exchanges them."""

    def __init__(self, replica: ModuleReplica, rule: Rule) -> None:
        self._replica = replica
        self._rule = rule
        self._driver = Driver(rule)
        pairs = zip(replaced.parts_of(replica), chain(*by_dtype(replica.trained)), strict=True)
        self._tensors = {part: tensor for part, tensor in pairs if tensor.numel()}
        self._addresses: list[int] = []
        self._views: list[torch.Tensor] = []
        self._is_on_cpu = all(tensor.is_cpu for tensor in replica.trained)
        self._early: Reading | None = None
        """The sample from the beginning of the last backward pass."""
        self._edits: deque[tuple[int, float]] = deque()
        """The step and the size of each change that the workers may not have compared yet."""
        self._overwrites = 0
        self._rows = SetRows(replica.module, self._tensors) if self._driver.distorts_edits else None
        self._forget()
        self._lengths = np.array([len(view) for view in self._views])
        self._starts = self._lengths.cumsum() - self._lengths

    def _forget(self) -> None:
        if self._rows is not None:
            self._rows.remember()
        self._after = self._sample()
        self._before = self._after
        self._early = None
        self._steps: deque[tuple[Reading, Reading]] = deque(maxlen=2)
        """The samples before and after each of the last steps."""
        self._step_goes_on = False
        """Whether another optimizer is still to step in the last of these."""
        self._recent: list[tuple[float, int]] = []
        """The size of each recent change, and for how many more steps it counts."""

    def _sample(self) -> Reading:
        tensors = self._tensors.values()
        addresses = [tensor.data_ptr() for tensor in tensors]
        if addresses != self._addresses:
            flats = [flat_view(tensor) for tensor in tensors]
            # An odd stride does not stay in one column of the usual matrices.
            self._views = [flat[:: -(-len(flat) // _ELEMENTS) | 1] for flat in flats]
            are_views = [flat.data_ptr() for flat in flats] == addresses
            # A copy does not follow the weights. Without addresses, the next call makes a new one.
            self._addresses = addresses if are_views else []
        views = self._views
        if not self._is_on_cpu:
            views = [view.to(views[0].device) for view in views]
        return Reading(torch.cat(views))

    def before_backward(self) -> None:
        """Read the weights now, since what follows is a part of the step; no GPU is waited for."""
        self._early = self._sample()
        if self._rows is not None:
            self._rows.before_backward()

    def before_step(self, *, runs_rule: bool) -> bool:
        """Tell the rule what the script has replaced since the last step; it may be collective.

        Returns:
            Whether the workers have agreed on new weights, which may have changed this worker's.
        """
        driver = self._driver
        replica = self._replica
        parts = self._with_set_rows(self._take_change())
        replica.collect_parameters()
        may_agree = runs_rule and driver.agrees_before_step
        if parts:
            driver.note_replaced(replica, replaced.current(replica, parts, lasting=not may_agree))
        agrees = may_agree and driver.any_has_replaced()
        if agrees:
            driver.agree(replica)
            self._before = self._sample()
        if not self._step_goes_on:
            driver.before_optimizers(replica)
        return agrees

    def meet(self) -> bool:
        """Run a meeting of the rule, and return whether it has changed weights; collective."""
        replica = self._replica
        before = self._sample()
        replica.collect_parameters()
        # Later, the step judges a change, since the script may take it back until then.
        parts = [] if self._rule.steps else self._judge(before)[0]
        self._driver.note_replaced(replica, replaced.current(replica, parts, lasting=False))
        if not self._driver.meet(replica):
            return False
        if parts:
            self._after = before
        self._follow_rule(before)
        self._early = None
        return True

    def _follow_rule(self, before: Reading) -> None:
        """Note that what has changed since `before` is the rule's work, and not the script's."""
        old = before.get()
        now = self._sample().get()
        known = self._after.get()
        # Where the script has changed nothing, the sum might be rounded to another value.
        self._after = Reading(torch.where(known == old, now, known + (now - old)))

    def after_step(self, *, ran_rule: bool) -> None:
        """Note the weights that an optimizer's step and its exchange have left."""
        self._after = self._sample()
        if self._rows is not None:
            self._rows.remember()
        before = self._before
        if self._step_goes_on:
            # Each of several optimizers moves only some weights, so their steps count as one.
            before, _ = self._steps.pop()
        self._steps.append((before, self._after))
        self._step_goes_on = not ran_rule

    def before_first_epoch(self, trains: bool) -> None:
        """If no worker has made a step yet, let all start from what was loaded; collective."""
        rule = self._rule
        replica = self._replica
        has_begun = bool(rule.steps or self._steps)
        if rule.comm.allreduce_scalars([has_begun or not trains], "the first epoch")[0]:
            return
        replica.collect_parameters()
        parts, _ = self._judge(self._sample())
        if self._driver.agree(replica, replaced.current(replica, parts, lasting=False)):
            self._forget()

    def _with_set_rows(self, parts: list[Part]) -> list[Part]:
        if self._rows is None:
            return parts
        return sorted({*parts, *self._rows.changed()})

    def _take_change(self) -> list[Part]:
        early = self._early
        self._early = None
        if early is not None and torch.equal(early.get(), self._after.get()):
            # Nothing had changed when backward began, and any later change is a part of the step.
            self._before = self._after
        else:
            self._before = self._sample()
        parts, size = self._judge(self._before)
        self._note_edit(parts, size)
        self._recent = [(earlier, left - 1) for earlier, left in self._recent if left > 1]
        if size:
            # What looks like a replacement may be the first of a change after every step.
            steps = 1 if parts else _REMEMBERED_STEPS
            self._recent.append((size, steps * len(self._replica.optimizers)))
        return parts

    def _note_edit(self, parts: list[Part], size: float) -> None:
        """Let the rule know how much the script has changed since the workers last agreed."""
        rule = self._rule
        if size or parts:
            self._edits.append((rule.steps, size or math.inf))
        oldest = rule.steps - rule.options.steps_apart - _LONGEST_DELAY
        while self._edits and self._edits[0][0] < oldest:
            self._edits.popleft()
        self._driver.note_edit(max((size for _, size in self._edits), default=0.0))
        if size and parts:
            self._overwrites += 1
            if self._overwrites == _HABITUAL and rule.comm.rank == 0 and rule.comm.size > 1:
                logger.warning(_OVERWRITES)

    def _judge(self, sample: Reading) -> tuple[list[Part], float]:
        """Return the parts that are replaced in `sample`, and the size of a change to remember."""
        if torch.equal(sample.get(), self._after.get()):
            return [], 0.0
        old = _values(self._after)
        new = _values(sample)
        change = self._sizes(new - old)
        if not change.any():
            return [], 0.0
        is_changed = np.repeat(change > 0, self._lengths)
        if replaced.is_clipping(old[is_changed], new[is_changed]):
            return [], 0.0
        is_similar = _is_similar(old[is_changed], new[is_changed])
        is_large = change > self._limit(old, is_similar=is_similar)
        is_replaced = is_large
        if is_large.any() and not self._recent:
            # The script makes no regular changes, so the small ones belong to the replacement.
            is_replaced = change > 0
        parts = [part for part, is_new in zip(self._tensors, is_replaced, strict=True) if is_new]
        if self._steps and is_similar:
            return parts, float(change.max())
        return parts, 0.0

    def _limit(self, old: Array, *, is_similar: bool) -> Any:
        """Return, for each parameter, the largest change that is a part of the step."""
        recent = 0.0
        if is_similar:
            recent = max((size for size, _ in self._recent), default=0.0)
        if not self._steps:
            return 4 * recent
        if len(self._steps) == 1 and is_similar:
            return np.inf
        moves = np.array([self._sizes(_values(b) - _values(a)) for a, b in self._steps])
        # A parameter that has hardly moved is measured by the others.
        moves = np.maximum(moves, moves.mean(1, keepdims=True))
        # The larger of two moves may be that of a round, which only a regular change undoes.
        move = moves.max(0) if recent else moves.min(0)
        precisions = [torch.finfo(tensor.dtype).eps for tensor in self._tensors.values()]
        return np.maximum(2 * move + precisions * self._sizes(old), 4 * recent)

    def _sizes(self, values: Array) -> Array:
        """Return the root mean square of each parameter's elements."""
        sizes: Array = np.sqrt(np.add.reduceat(values**2, self._starts) / self._lengths)
        return sizes

    @contextmanager
    def _set_aside(self) -> Iterator[replaced.Values]:
        """Yield what was replaced since the last step; the script may yet put it back.

        In the block, a rule may mix in messages. That is no change by the script, and it must not
        reach the replaced weights.
        """
        replica = self._replica
        before = self._sample()
        replica.collect_parameters()
        parts = self._with_set_rows(self._judge(before)[0])
        values = replaced.read(replica.parameters, parts) if parts else {}
        try:
            yield values
        finally:
            if values:
                replica.collect_parameters()
                replaced.write(replica.parameters, values)
                replica.publish_parameters()
            if self._driver.restarts_alone or self._rule.options.asynchronous:
                self._follow_rule(before)

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Enter the rule's consensus, which has replaced weights as they are; collective."""
        rule = self._rule
        replica = self._replica
        with self._set_aside() as fresh:
            if rule.options.asynchronous and not self._driver.restarts_alone:
                self._driver.agree(replica)  # Its workers meet nowhere else.
            own = fresh
            if self._driver.replaced:
                own = replaced.read(replica.parameters, self._driver.replaced) | fresh
            with rule.consensus(replica), ExitStack() as undo:
                means = replaced.means_of(own, replica, rule.comm)[0]
                if means:
                    undo.enter_context(restored(replica, replica.parameters))
                    replaced.write(replica.parameters, means)
                    replica.publish_parameters()
                # A `save` within the block must not take these weights for the script's.
                undo.callback(setattr, self, "_after", self._after)
                self._after = self._sample()
                if self._rows is not None:
                    undo.callback(setattr, self._rows, "known", self._rows.known)
                    self._rows.remember()
                yield

    def state(self) -> dict[str, Any]:
        """Return the rule's state, and the script's changes if there are any; collective."""
        with self._set_aside() as fresh:
            state: dict[str, Any] = {"rule": self._rule.state_dict()}
        starts = self._driver.replaced | fresh
        if starts:
            state["replaced"] = [[*part, values] for part, values in starts.items()]
        # The next change is judged by these, and must be judged alike after a resume.
        state["samples"] = [sample.get() for step in self._steps for sample in step]
        if not fresh:
            state["last_sample"] = self._after.get()
        if self._recent:
            state["recent_changes"] = [list(change) for change in self._recent]
        if self._edits:
            state["edits"] = [[step, size] for step, size in self._edits if size < math.inf]
        return state

    def restore(self, states: Sequence[dict[str, Any]], *, same_workers: bool) -> None:
        """Go on from what `state` has returned, once the rule is restored; collective."""
        rule = self._rule
        replica = self._replica
        saved = chain.from_iterable(state.get("replaced", ()) for state in states)
        starts = {Part(*place): values for *place, values in saved}
        self._driver.forget_replaced()
        if not same_workers:
            self._driver.agree(replica, replaced.current(replica, starts, lasting=False))
        elif starts:
            like = replica.parameters
            # The stored values get the device and the dtype of the weights.
            converted = {part: values.to(part.of(like)) for part, values in starts.items()}
            self._driver.note_replaced(replica, converted)
        self._forget()
        own = states[0] if states else {}
        samples = []
        if "samples" in own:
            samples = own["samples"]
        elif rule.steps:
            # Without samples, weights that stay similar count as a part of the step, as in 0.2.0.
            samples = [self._after.get()] * 2
        readings = [Reading(sample) for sample in samples]
        self._steps.extend(zip(readings[::2], readings[1::2], strict=True))
        if same_workers and "last_sample" in own:
            self._after = Reading(own["last_sample"])
        self._edits = deque((int(step), float(size)) for step, size in own.get("edits", ()))
        changes = own.get("recent_changes", ())
        self._recent = [(float(size), int(left)) for size, left in changes]


def _values(sample: Reading) -> Array:
    return sample.get().double().nan_to_num(0, 0, 0).numpy()


def _is_similar(old: Array, new: Array) -> bool:
    # The cosine is compared without a division, since either norm may be 0.
    norms = np.sqrt((old**2).sum() * (new**2).sum())
    return bool((old * new).sum() > _SIMILAR * norms)
