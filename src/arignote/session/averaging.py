"""Average gradients at the end of a backward pass in a user's training loop, and check for errors.

The engine does the averaging. Its small per-step all-reduce also carries the values that the
workers use to detect script behavior that would give a wrong result.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch

from arignote.base import internals
from arignote.base.accelerator import Reading
from arignote.base.checksums import checksum_of
from arignote.base.errors import UserError
from arignote.base.log import session_logger
from arignote.base.step_numbers import step_name
from arignote.engine.engine import Engine
from arignote.exchange.buffer_mean import all_equal
from arignote.replica.gradients.weighted import padding_warning
from arignote.replica.module_replica import ModuleReplica, fingerprint
from arignote.rules import bulk
from arignote.rules.base import StepInput, StepResult
from arignote.session.batches import BatchInfo, Loop
from arignote.session.drift import DriftCheck
from arignote.session.entry_point import Choices
from arignote.session.record import of_process

# These thresholds are heuristics. `test_averaging.py` tests the first one.
_SAME_GRADIENTS = 3
"""Warn after this many steps in a row in which all workers computed the same gradient."""
_PROBED_GRADIENTS = 50
"""The number of initial exchanges in which the workers check for identical gradients."""


class LateGradients(NamedTuple):
    """Gradients that reach `optimizer.step()` without having been averaged."""

    was_changed: bool
    """Whether the script has modified a gradient in place, for example by clipping it."""
    checksum: int


class Averaging:
    """Averages the gradients and the buffers of one attached module.

    Args:
        drift: the check for diverging workers, or None if it is disabled.
    """

    def __init__(
        self, replica: ModuleReplica, engine: Engine, drift: DriftCheck | None, choices: Choices
    ) -> None:
        self._replica = replica
        self._engine = engine
        self.drift = drift
        self._choices = choices
        self._rule = engine.rule
        self.comm = engine.rule.gradient_comm
        self._layout = fingerprint(replica.module, replica.trained)
        self.exchanges = 0
        self.has_padding = False
        """Whether a sharded tensor had padding targets that the loss ignores."""
        self.was_partly_late = False
        """Whether only some workers joined the last exchange from `optimizer.step()`."""
        self._probe: Reading | None = None
        """A few values of one gradient of this backward pass; None if there is none yet."""
        self._same_gradients = 0
        self._warnings: set[str] = set()

    def before_first_pass(self) -> None:
        """Refresh the weight checksum that detects drift between workers, if it is stale."""
        if self.drift is not None:
            self.drift.take_if_stale(self._replica.trained, self.exchanges)

    def probe(self, parameter: torch.Tensor) -> None:
        """Sample the local gradient of `parameter`, to detect identical batches across workers."""
        gradients = self._replica.flat_gradients
        assert gradients is not None
        # A bias is not probed, because its gradient may be the same for every batch.
        if self._probe is None and self.exchanges < _PROBED_GRADIENTS and parameter.ndim > 1:
            self._probe = Reading(gradients.some_values(parameter))

    def average(
        self, loop: Loop, batch: BatchInfo, *, terms: int, late: LateGradients | None = None
    ) -> None:
        """Average the gradients (and buffers, if enabled) across workers. All ranks must call this.

        Args:
            terms: the number of weighted loss terms in the backward pass.

        Raises:
            UserError: the workers have drifted apart, or have clipped their own gradients.
        """
        replica = self._replica
        comm = self.comm
        gradients = replica.flat_gradients
        assert gradients is not None
        buffers = replica.named_buffers() if self._choices.averages_buffers else {}
        contents = self._engine.buffer_mean.checksum(buffers)
        is_weighted = terms > 0
        has_padding = loop.is_padded or self.has_padding
        # The sum of a flag is the number of workers that have set it.
        numbers = [
            late is not None,
            late is not None and late.was_changed,
            has_padding and not is_weighted,
            # These two sums tell whether the buffers are equal on all workers.
            contents,
            contents**2,
        ]
        probe = 0
        if self._probe is not None:
            few = self._probe.get()
            # Zeros may be equal on all workers even if their batches differ.
            if few.count_nonzero():
                probe = checksum_of([few]) % (1 << 20)
        if late is not None:
            probe = late.checksum
        drift = []
        if self.drift is not None:
            drift = self.drift.numbers(self._rule.steps, loop.taken)
        step_input = StepInput(
            samples=1,
            layout=self._layout,
            incomplete=gradients.is_incomplete(),
            probe=probe,
            checks=[*numbers, *drift],
        )
        result = self._engine.average(replica, step_input)
        gradients.publish(comm if result.incomplete else None)
        self.exchanges += 1
        self._probe = None
        lates, changed, padded, total, squares = result.checks[: len(numbers)]
        if self.drift is not None:
            drift_sums = result.checks[len(numbers) : len(numbers) + len(drift)]
            self.drift.check(drift_sums, comm)
        if changed and not result.same_gradient:
            raise UserError(
                "gradients that were set outside backward() were modified in place before "
                "optimizer.step(), so they may have been clipped before they were averaged. Call "
                "replica.average_gradients() right after you set .grad on the parameters."
            )
        self.was_partly_late = 0 < lates < comm.size
        agreed = all_equal(total, squares, comm.size)
        # A worker without buffers must take part too if another one has some.
        if buffers or not agreed:
            self._engine.average_buffers(buffers, batch.share, agreed=agreed)
        if padded:
            call = "replica.weighted(loss, (targets != -100).sum()).backward()"
            self._warn(padding_warning(f"call {call}"))
        if terms > 1:
            self._warn(
                "one backward() call combines several results of replica.weighted, which "
                "Arignote treats as parts of a single mean. If they are separate losses, pass "
                "only one of them to replica.weighted."
            )
        if loop.is_uncounted and not is_weighted:
            self._warn(
                "Arignote cannot determine the batch sizes of this data stream, so it weights "
                "all batches equally. If their sizes differ, call replica.weighted(loss, "
                "samples).backward() instead."
            )
        if not lates:
            self._warn_of_same_batches(result)

    def describe_late(self, parameters: Sequence[torch.Tensor]) -> LateGradients:
        """Return a checksum of the unweighted gradients, and whether any was modified in place."""
        found = [p.grad for p in parameters if p.grad is not None]
        dense = [gradient.to_dense().resolve_conj() for gradient in found]
        # PyTorch's version counter reveals in-place changes. The caller tolerates them if the
        # gradients are equal on all workers, because such gradients need no averaging.
        was_changed = any(
            internals.changes_of(g) and d.count_nonzero() for g, d in zip(found, dense, strict=True)
        )
        # The checksum is never 0, which stands for "no probe".
        checksum = checksum_of(dense) % ((1 << 20) - 1) + 1
        return LateGradients(was_changed, checksum)

    def check_same_gradients(self) -> None:
        """Check that gradients match across workers. All ranks must call this if `was_partly_late`.

        Raises:
            UserError: the workers that ran a backward pass have since modified the averaged
                gradients.
        """
        self.was_partly_late = False
        own = self.describe_late(self._replica.trained).checksum
        if len(set(self.comm.allgather_object(own, "the gradients of an update"))) > 1:
            raise UserError(
                f"in {step_name(self._rule.steps + 1)}, the loss on some workers did not depend "
                "on the parameters, so those workers joined the gradient averaging late. By then, "
                "the other workers had modified the averaged gradients, for example by clipping "
                "them. Use `0 * model(inputs).sum()` instead of a constant loss."
            )

    def _warn_of_same_batches(self, result: StepResult) -> None:
        if result.same_gradient:
            self._same_gradients += 1
        else:
            self._same_gradients = 0
        if self._same_gradients == _SAME_GRADIENTS:
            of_process.has_named_same_batches = True
            advice = self._choices.advice
            self._warn(
                f"all {self.comm.size} workers computed identical gradients {_SAME_GRADIENTS} "
                "times, so they appear to be training on the same batches. Use "
                f"{advice.sharding}, or set a different random seed on each worker (seed + "
                f"{advice.rank})."
            )

    def _warn(self, text: str) -> None:
        if text not in self._warnings and self._rule.comm.rank == 0:
            self._warnings.add(text)
            session_logger.warning(text)

    def follow_layout(self, *, after_backward: bool) -> None:
        """Rebuild the flat layout for the currently trained parameters. All ranks must call this.

        As in `attach`, all workers take the weights of new layers from worker 0.

        Args:
            after_backward: whether gradients were already computed with each worker's weights.

        Raises:
            UserError: the workers train different parameters, or the rule does not support a change
                of the trained parameters.
        """
        replica = self._replica
        comm = self.comm
        known = {id(parameter) for parameter in replica.trained}
        self._layout = fingerprint(replica.module, replica.to_train())
        self._rule.check_layout(self._layout)
        replica.rebuild_layout()
        self._rule.gradients_moved(replica)
        new = [parameter.data for parameter in replica.trained if id(parameter) not in known]
        what = "the weights of a new layer"
        if len(set(comm.allgather_object(checksum_of(new), what))) > 1:
            bulk.broadcast_(new, comm, what)
            if after_backward:
                self._warn(
                    "a newly added layer had different weights on each worker during its first "
                    "backward pass. All workers now use the weights from worker 0. Set the same "
                    "random seed on all workers before you create the layer."
                )
        if self.drift is not None:
            self.drift.follow(replica.trained)
