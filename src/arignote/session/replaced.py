"""Detect weights that the script replaces between steps, for example by loading a checkpoint.

A few elements of every parameter are sampled after each step and before the next. `edits.py`
classifies any change, and the rule is notified of replacements (`rules/replaced.py`). A change
between the last backward pass and the optimizer step counts as part of the step.

The samples may miss changes to a few rows, such as the embeddings of new tokens. That is harmless
if a rule only averages the weights. But an outer optimizer mistakes such a change for a step, and
its momentum repeats it several times. For such rules, the start of every row is sampled too.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import chain, compress
from typing import Any

import torch
from torch import nn

from arignote.base.accelerator import Reading
from arignote.base.checksums import checksum_of
from arignote.base.log import session_logger
from arignote.replica.base import by_dtype, real
from arignote.replica.module_replica import ModuleReplica
from arignote.replica.probe import Probe, flat_view, sample, values_of
from arignote.rules import replaced
from arignote.rules.base import Rule
from arignote.rules.consensus import restored
from arignote.rules.driver import Driver
from arignote.rules.replaced import Part
from arignote.session import edits

# These thresholds are heuristics, tested by the scripts in `test_replaced.py` and `test_rows.py`.
_ELEMENTS = 64
"""The maximum number of elements sampled per parameter. Stored states depend on this layout."""
_COLUMNS = 4
"""The number of elements sampled per row. They share a cache line."""
_REMEMBERED_STEPS = 8
"""A change that was part of a step counts as recent for this many steps."""
_LONGEST_DELAY = 8
"""The workers may need this many steps beyond a period to agree on replaced weights."""
_HABITUAL = 3
"""Warn after this many replacements by similar weights, such as Lookahead makes."""
_OVERWRITES = (
    "the script has overwritten the weights between steps several times. If it restores them "
    "from a separate copy, as the Lookahead optimizer does, it undoes some of the other workers' "
    "updates. In that case, use the rule bsp."
)


class ReplacedWeights:
    """Detects when the script replaces a module's weights, and notifies the rule."""

    def __init__(self, replica: ModuleReplica, rule: Rule) -> None:
        self._replica = replica
        self._rule = rule
        self._driver = Driver(rule)
        pairs = zip(replaced.parts_of(replica), chain(*by_dtype(replica.trained)), strict=True)
        self._tensors = {part: tensor for part, tensor in pairs if tensor.numel()}
        self._probe = Probe(self._tensors.values(), _sample_of, keeps_views=True)
        self._row_parts: list[Part] = []
        if self._driver.distorts_edits:
            # Embeddings with `max_norm` rescale rows in each forward pass, which is not an edit.
            shrunk = {id(one.weight) for one in replica.module.modules() if _has_max_norm(one)}
            self._row_parts = [part for part, one in self._tensors.items() if id(one) not in shrunk]
        self._rows = Probe([self._tensors[part] for part in self._row_parts], _row_heads)
        self._early: Reading | None = None
        """The sample from the beginning of the last backward pass."""
        self._first: Reading | None = None
        """The sample from the first pass since `meet`. Later passes may perturb weights (SAM)."""
        self._edits: deque[tuple[int, float]] = deque()
        """The step and the size of each change that the workers may not have compared yet."""
        self._overwrites = 0
        self._loaded: list[Part] = []
        self._unaveraged_sums: list[torch.Tensor] = []
        """The sum of each parameter before `averaging`, which also covers unsampled elements."""
        self._forget()

    def _remember(self) -> None:
        """Sample the current weights as the baseline for detecting changes by the script."""
        self._after = self._probe.read()
        self._unaveraged: Reading | None = None
        """The sample from before `averaging`, if that has changed the weights since the step."""
        self._rows_after = self._rows.join() if self._row_parts else None
        self._rows_differed: Reading | None = None
        """Whether the sampled rows had changed at the beginning of the last backward pass."""

    def _forget(self) -> None:
        self._remember()
        self._before = self._after
        self._early = None
        self._steps: deque[tuple[Reading, Reading]] = deque(maxlen=2)
        """The samples before and after each of the last steps."""
        self.is_in_step = False
        """Whether the latest step in `_steps` is still waiting for another optimizer."""
        self._recent: list[tuple[float, int]] = []
        """The size of each recent change, and for how many more steps it counts."""

    def before_backward(self) -> None:
        """Sample the weights asynchronously. Later changes count as part of the optimizer step."""
        self._early = self._probe.read()
        self._first = self._first or self._early
        if self._rows_after is not None:
            self._rows_differed = Reading((self._rows.join() != self._rows_after).any())

    def after_backward(self) -> None:
        """Wait for the weight sample now, while the GPU is busy, instead of during the step."""
        if self._early is not None:
            self._early.get()

    def after_common_load(self) -> None:
        """Record tensors that all workers have loaded with equal values. All ranks must call this.

        A worker that has just saved these values sees no change, so it would otherwise appear not
        to have loaded them.
        """
        is_changed = not torch.equal(self._probe.read().get(), self._after.get())
        checksums = [checksum_of([tensor]) for tensor in self._tensors.values()]
        found = self._rule.comm.allgather_object([is_changed, *checksums], "the loaded weights")
        have_changed, *by_tensor = zip(*found, strict=True)
        if any(have_changed) and self._rule.steps:
            self._loaded = list(compress(self._tensors, (len(set(one)) == 1 for one in by_tensor)))

    def before_step(self, *, runs_rule: bool) -> bool:
        """Notify the rule of weights replaced since the last step. This may run a collective.

        Returns:
            Whether the workers have agreed on new weights, which may have changed this worker's.
        """
        driver = self._driver
        replica = self._replica
        parts = self._take_change()
        if self._row_parts:
            parts = self._with_set_rows(parts)
        parts = sorted({*parts, *self._loaded})
        self._loaded = []
        replica.collect_parameters()
        may_agree = runs_rule and driver.agrees_before_step
        if parts:
            driver.note_replaced(replica, replaced.current(replica, parts, lasting=not may_agree))
        agrees = may_agree and driver.any_has_replaced()
        if agrees:
            driver.agree(replica)
            self._before = self._probe.read()
        if not self.is_in_step:
            driver.before_optimizers(replica)
        return agrees

    def meet(self) -> bool:
        """Run the rule's pending collectives; return whether the weights may have changed.

        All ranks must call this.
        """
        replica = self._replica
        before = self._probe.read()
        replica.collect_parameters()
        # After the first step, leave this to `before_step`, as the script may still undo a change.
        parts = [] if self._rule.steps else self._judge(self._first or before)[0]
        self._first = None
        self._driver.note_replaced(replica, replaced.current(replica, parts, lasting=False))
        if not self._driver.meet(replica):
            return False
        if parts:
            self._after = before
        self._follow_rule(before)
        self._early = None
        return True

    def has_loaded(self) -> bool:
        """Return whether the script has put other weights into the module since the last step."""
        parts, size = self._judge(self._probe.read())
        # A small change may be an EMA, unless the script makes such a change after every step.
        usual = max((earlier for earlier, _ in self._recent), default=0.0)
        return bool(parts or self._loaded or size > 2 * usual)

    @contextmanager
    def averaging(self) -> Iterator[None]:
        """Mark a block in which the rule changes the weights between two steps."""
        before, sums = self._probe.read(), self._sums()
        yield
        self._remember()
        self._early = None
        self._unaveraged, self._unaveraged_sums = before, sums

    def has_undone_averaging(self) -> bool:
        """Return whether the script has restored exactly the weights from before `averaging`."""
        if self._unaveraged is None:
            return False
        is_alike = torch.equal(self._probe.read().get(), self._unaveraged.get())
        return is_alike and all(map(torch.equal, self._sums(), self._unaveraged_sums, strict=False))

    def _sums(self) -> list[torch.Tensor]:
        return [real(one.detach()).sum(dtype=torch.float32) for one in self._tensors.values()]

    def _follow_rule(self, before: Reading) -> None:
        """Update the baseline so that changes since `before` are not attributed to the script."""
        old = before.get()
        now = self._probe.read().get()
        known = self._after.get()
        # Where the script changed nothing, copy the value exactly to avoid a rounding error.
        self._after = Reading(torch.where(known == old, now, known + (now - old)))

    def after_step(self, *, ran_rule: bool) -> None:
        """Sample the weights after an optimizer step and its exchange."""
        self._remember()
        before = self._before
        if self.is_in_step:
            # Each of several optimizers moves only some weights, so their steps count as one.
            before, _ = self._steps.pop()
        self._steps.append((before, self._after))
        self.is_in_step = not ran_rule

    def before_first_epoch(self, trains: bool) -> None:
        """Synchronize loaded weights if no worker has stepped yet. All ranks must call this."""
        rule = self._rule
        replica = self._replica
        has_begun = bool(rule.steps or self._steps)
        if rule.comm.allreduce_scalars([has_begun or not trains], "the first epoch")[0]:
            return
        replica.collect_parameters()
        parts, _ = self._judge(self._probe.read())
        if self._driver.agree(replica, replaced.current(replica, parts, lasting=False)):
            self._forget()

    def _with_set_rows(self, parts: list[Part]) -> list[Part]:
        if self._rows_differed is not None and not self._rows_differed.get():
            return parts
        if self._rows_after is None or torch.equal(now := self._rows.join(), self._rows_after):
            return parts
        olds = self._rows_after.float().split_with_sizes(self._rows.lengths)
        news = now.float().split_with_sizes(self._rows.lengths)
        are_set = map(edits.are_rows_set, olds, news, strict=False)
        return sorted({*parts, *compress(self._row_parts, are_set)})

    def _take_change(self) -> list[Part]:
        early = self._early
        self._early = None
        if early is not None and torch.equal(early.get(), self._after.get()):
            # Nothing had changed when backward began, and any later change is a part of the step.
            self._before = self._after
            if not (self._edits or self._recent):
                return []
        else:
            self._before = self._probe.read()
        parts, size = self._judge(self._before)
        self._note_edit(parts, size)
        self._recent = [(earlier, left - 1) for earlier, left in self._recent if left > 1]
        if size:
            # An apparent replacement may be the first instance of an edit that follows every step.
            steps = 1 if parts else _REMEMBERED_STEPS
            self._recent.append((size, steps * len(self._replica.optimizers)))
        return parts

    def _note_edit(self, parts: list[Part], size: float) -> None:
        """Tell the rule the size of the script's largest recent change to the weights."""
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
                session_logger.warning(_OVERWRITES)

    def _judge(self, now: Reading) -> tuple[list[Part], float]:
        """Return which parameters were replaced, and the size of the change, given a new sample."""
        if torch.equal(now.get(), self._after.get()):
            return [], 0.0
        if self._unaveraged is not None and torch.equal(now.get(), self._unaveraged.get()):
            return [], 0.0  # The script has restored a backup, for example after evaluating an EMA.
        is_replaced, size = edits.judge(
            values_of(self._after),
            values_of(now),
            self._probe.lengths,
            precisions=[torch.finfo(tensor.dtype).eps for tensor in self._probe.tensors],
            steps=[values_of(after) - values_of(before) for before, after in self._steps],
            recent=max((size for size, _ in self._recent), default=0.0),
        )
        return list(compress(self._tensors, is_replaced)), size

    @contextmanager
    def _set_aside(self) -> Iterator[replaced.Values]:
        """Yield the weights replaced since the last step, and restore them when the block exits.

        Within the block, a rule may apply updates from other workers. These must not count as
        changes by the script, and must not affect the replaced weights.
        """
        replica = self._replica
        before = self._probe.read()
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
        """Temporarily load the weights for validation and saving. All ranks must call this.

        Weights that the script has replaced take precedence over the rule's consensus.
        """
        rule = self._rule
        replica = self._replica
        with self._set_aside() as fresh:
            if rule.options.asynchronous and not self._driver.restarts_alone:
                self._driver.agree(replica)  # The workers have no other sync point.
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
                undo.callback(setattr, self, "_rows_after", self._rows_after)
                self._remember()
                yield

    def state(self) -> dict[str, Any]:
        """Return the rule's state and the pending weight edits. All ranks must call this."""
        with self._set_aside() as fresh:
            state: dict[str, Any] = {"rule": self._rule.state_dict()}
        starts = self._driver.replaced | fresh
        if starts:
            state["replaced"] = [[*part, values] for part, values in starts.items()]
        # Save the samples so that the next change is classified the same way after a resume.
        state["samples"] = [reading.get() for step in self._steps for reading in step]
        if not fresh:
            state["last_sample"] = self._after.get()
        if self._recent:
            state["recent_changes"] = [list(change) for change in self._recent]
        if self._edits:
            state["edits"] = [[step, size] for step, size in self._edits if size < math.inf]
        return state

    def restore(self, states: Sequence[dict[str, Any]], *, same_workers: bool) -> None:
        """Restore the output of `state` after the rule is restored. All ranks must call this."""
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
        if "samples" in own:
            readings = list(map(Reading, own["samples"]))
            self._steps.extend(zip(readings[::2], readings[1::2], strict=True))
        elif rule.steps:
            # Without samples, weights that stay similar count as a part of the step, as in 0.2.0.
            self._steps.append((self._after, self._after))
        if same_workers and "last_sample" in own:
            self._after = Reading(own["last_sample"])
        self._edits = deque((int(step), float(size)) for step, size in own.get("edits", ()))
        if not self._edits:
            self._driver.note_edit(0.0)
        changes = own.get("recent_changes", ())
        self._recent = [(float(size), int(left)) for size, left in changes]


def _sample_of(tensor: torch.Tensor) -> torch.Tensor:
    return sample(flat_view(tensor), _ELEMENTS)


def _has_max_norm(layer: nn.Module) -> bool:
    return isinstance(layer, nn.Embedding | nn.EmbeddingBag) and layer.max_norm is not None


def _row_heads(tensor: torch.Tensor) -> torch.Tensor:
    """Return the first elements of each row, as a vector."""
    head = real(tensor.detach())
    while head.ndim > 2:
        head = head[..., 0]
    if head.ndim == 2:
        head = head[:, :_COLUMNS]
    return head.reshape(-1)
