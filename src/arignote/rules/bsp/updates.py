"""The strategies that the `bsp` rule uses to turn all workers' gradients into new weights.

Replicated       average the gradients; then every worker updates all weights
Sharded          every worker averages and updates one slice; then all gather the weights
FixedOrder       either of the two, with the gradients of logical workers added in one order
Delayed          like Replicated, but applies the previous step's gradients
AverageWeights   every worker updates with its own gradient; then all average the weights
"""

# ruff: noqa: B027 (methods that do nothing by default may be overridden)
from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Protocol

from arignote.base.errors import UserError
from arignote.base.step_numbers import step_name
from arignote.rules.base import Rule, StepInput, StepResult
from arignote.rules.bsp.options import BSPOptions

if TYPE_CHECKING:
    import torch

    from arignote.exchange.factors import Factors
    from arignote.exchange.overlap import Overlap
    from arignote.replica.base import Replica

_SWAP_ELEMENTS = 1 << 18
"""The number of elements that `_swap` copies at a time."""


class Selection(Protocol):
    """A subset of the gradients to average instead of the whole flat gradient vectors."""

    def checksum(self) -> int:
        """Return a checksum in (0, 2**20) that identifies the gradients this worker selected."""

    def average(self, what: str, *, is_agreed: bool) -> int:
        """Average the selected gradients and return the bytes sent. All ranks must call this.

        Args:
            is_agreed: whether all workers have the same checksum.
        """


class Update(ABC):
    """Base class for the update strategies of `bsp`. All ranks must construct it together."""

    overlap: Overlap | None = None
    """The thread that exchanges gradients, if there is one."""

    def __init__(self, rule: Rule) -> None:
        self.rule = rule
        self.comm = rule.comm
        self.exchange = rule.exchange
        self.recorder = rule.recorder

    @abstractmethod
    def step(self, replica: Replica, step_input: StepInput) -> StepResult:
        """Synchronize with the other workers and update the weights; see `Rule.step`."""

    def plan(self, replica: Replica) -> None:
        """Adapt to a change of trained parameters or bandwidth. All ranks must call this."""

    def flush(self, replica: Replica) -> None:
        """Apply any gradients that are still pending; see `Rule.flush`."""

    def unapplied(self) -> Sequence[torch.Tensor]:
        """Return the mean gradients that a later step will apply, once they have arrived."""
        return ()

    def restore(self, unapplied: Sequence[torch.Tensor]) -> None:
        """Restore pending gradients from a checkpoint. Only the `Delayed` strategy uses them."""

    def close(self) -> None:
        """Stop the background exchange thread, if any. All ranks must call this."""
        if self.overlap is not None:
            self.overlap.close()

    def what(self) -> str:
        """Return a description of the current exchange for error messages."""
        return f"the gradient exchange of {step_name(self.rule.steps + 1)}"

    def synchronize(self, step_input: StepInput) -> StepResult:
        """Wait for all workers, and combine their sample counts, losses and control flags."""
        self.recorder.end("calc")
        result = self.rule.synchronize(step_input)
        self.recorder.end("sync")
        return result

    def average(
        self, vectors: Sequence[torch.Tensor], result: StepResult, *, synchronized: bool = False
    ) -> None:
        """Replace each vector by its mean, weighted by the workers' samples."""
        for vector in vectors:
            wire_bytes = self.exchange.mean_(
                vector, weight=result.weight, what=self.what(), synchronized=synchronized
            )
            self.recorder.sent(wire_bytes)
        self.recorder.end("comm")

    def shard(self, replica: Replica, rows: Sequence[Any] = ()) -> bool:
        """Shard the optimizer update; return whether the workers share the weights in memory.

        Args:
            rows: see `Shards.rows`.
        """
        from arignote.replica.base import Shards

        route = self.exchange.route
        what = "the all-gather of the optimizer state"

        def gather(vector: torch.Tensor) -> None:
            # Others may still read what was gathered before.
            self.comm.synchronize(what)
            route.all_gather_(vector, what)

        def allreduce(value: float) -> float:
            return float(self.comm.allreduce_scalars([value], step_name(self.rule.steps + 1))[0])

        common = [one for vector in replica.parameters if (one := route.make_common(vector))]
        slices = [route.own_slice(vector.numel()) for vector in replica.parameters]
        replica.shard(Shards(slices, common, rows, gather, allreduce))
        return bool(common)

    def update_slices(self, replica: Replica) -> None:
        """Update this worker's shard of the weights, and all-gather the other shards."""
        self.recorder.end("comm")
        replica.update()
        self.recorder.end("calc")
        for vector in replica.parameters:
            self.recorder.sent(self.exchange.route.all_gather_(vector, self.what()))
        self.recorder.end("comm")


class Replicated(Update):
    """Every worker updates all weights with the mean gradient.

    Args:
        note: text to append to the description of the update in the run's report.
    """

    def __init__(self, rule: Rule, replica: Replica, options: BSPOptions, note: str = "") -> None:
        super().__init__(rule)
        self._options = options
        self._note = note
        comm = self.comm
        self._factors: Factors | None = None
        if comm.size == 1:
            replica.disable_flat_gradients()
            return
        self._across_hosts = comm.host_count > 1
        self._one_thread = ""
        """Why no thread can exchange during backward; empty if one can."""
        if not comm.thread_multiple:
            self._one_thread = f"{comm.library} only supports one thread"
        self.plan(replica)

    def plan(self, replica: Replica) -> None:
        from arignote.exchange.overlap import Overlap, buckets_of

        if self.comm.size == 1:
            return
        options = self._options
        exchange = self.exchange
        # NCCL cannot be used by the overlap thread and by synchronized batch norm at once.
        is_taken = exchange.route.is_queued and replica.has_synchronized_layers
        by_itself = (self._across_hosts or exchange.is_on_gpus) and not is_taken
        overlaps = options.wants("overlap", by_itself=by_itself, reason_not=self._one_thread)
        self.close()
        self.overlap = None
        note = self._open_factors(replica, overlaps)
        buckets = buckets_of(replica.shapes, exchange.bucket_elements)
        # A single bucket is only ready when backward ends, so a thread would just cost time.
        if options.overlap == "on" or self._factors or (overlaps and len(buckets) > 1):
            self.overlap = Overlap(exchange, replica.gradients, buckets, self.what, self._factors)
        replica.listen(self.overlap)
        how = "after the backward pass" if self.overlap is None else "during the backward pass"
        exchange.report["update"] = (
            f"gradients are exchanged {how}, and every worker updates all weights{self._note}{note}"
        )

    def _open_factors(self, replica: Replica, overlaps: bool) -> str:
        """Set up sending layer inputs and output gradients (sufficient factors) where it helps.

        Returns a note for the report if dense layers cannot use them, or else an empty string.
        """
        from arignote.exchange.factors import Factors, reason_products_differ

        options = self._options
        route = self.exchange.route
        codec = self.exchange.codec
        self._factors = None
        reason = self._one_thread
        if not codec.lossless:
            reason = f"sufficient factors require a lossless codec, and {codec} is lossy"
        elif self.exchange.is_mixed or not all(vector.is_cpu for vector in replica.gradients):
            reason = "sufficient factors are only supported for models on CPUs"
        by_itself = overlaps and route.follows_link and self._across_hosts and route.link.mbit > 0
        if not options.wants("factors", by_itself=by_itself, reason_not=reason):
            return ""
        differ = reason_products_differ(self.comm)
        dense = options.wants("factors", by_itself=True, reason_not=differ)
        factors = Factors(
            route,
            replica,
            always=options.factors == "on",
            dense=dense,
            by_class=self.exchange.factors_by_class,
        )
        if factors.layers:
            self._factors = factors
        if differ:
            return (
                f"; dense layers send full gradients instead of sufficient factors because {differ}"
            )
        return ""

    def step(self, replica: Replica, step_input: StepInput) -> StepResult:
        if step_input.is_averaged:
            # In a user's own loop, the gradients were averaged at the end of backward.
            result = step_input.alone()
        else:
            result = self.average_gradients(replica, step_input)
        replica.update()
        replica.collect_parameters()
        return result

    def average_gradients(self, replica: Replica, step_input: StepInput) -> StepResult:
        """Average the gradients, or finish averaging them if that overlaps with backward."""
        replica.collect_gradients()
        before = self.recorder.wire_bytes
        if self.overlap is None:
            result = self.synchronize(step_input)
            self.average(replica.gradients, result, synchronized=True)
        else:
            # The control flags queue behind the buckets on the link, which leaves time to multiply
            # the sufficient factors.
            signals = self.rule._send_signals(step_input)
            with self.overlap.meanwhile():
                self.recorder.end("calc")
                result = signals.wait(step_name(self.rule.steps + 1))
            self.recorder.end("sync")
            self.overlap.start_rest(step_input.samples)
            self.recorder.sent(self.overlap.wait())
            self.recorder.end("comm")
        if self.comm.size > 1 and (self._across_hosts or self._options.factors == "on"):
            layers = self._factors.count if self._factors else 0
            self.exchange.traffic = layers, self.recorder.wire_bytes - before
        return result

    def average_selection(self, selection: Selection, step_input: StepInput) -> StepResult:
        """Average only the gradients in `selection`, after comparing the workers' selections."""
        result = self.synchronize(replace(step_input, probe=selection.checksum(), incomplete=False))
        self.recorder.sent(selection.average(self.what(), is_agreed=result.same_gradient))
        self.recorder.end("comm")
        return replace(result, same_gradient=False)


class Sharded(Update):
    """Each worker averages and updates one shard of the weights, followed by an all-gather."""

    def __init__(self, rule: Rule, replica: Replica) -> None:
        super().__init__(rule)
        route = self.exchange.route
        readable = [route.rows(vector) for vector in replica.gradients]
        is_shared = self.shard(replica, [rows for rows in readable if rows is not None])
        weights = "one copy of the weights for all" if is_shared else "each worker updates its part"
        if replica.update_averages:
            passes = "averaged and applied in one pass"
        else:
            passes = (
                "averaged and then applied in a second pass (a single pass requires SGD, Adam or "
                "AdamW without gradient clipping)"
            )
        self.exchange.report["update"] = f"{weights}, and gradients are {passes}"

    def step(self, replica: Replica, step_input: StepInput) -> StepResult:
        replica.collect_gradients()
        result = self.synchronize(step_input)
        what = self.what()
        for vector in replica.gradients:
            self.exchange.make_readable(vector, result.weight, what, synchronized=True)
            if not replica.update_averages:
                self.recorder.sent(self.exchange.route.reduce_scatter_(vector, what))
        self.update_slices(replica)
        return result


class FixedOrder(Update):
    """Sums the gradients of logical (virtual) workers in a fixed order, for reproducibility."""

    def __init__(self, rule: Rule, replica: Replica, options: BSPOptions) -> None:
        super().__init__(rule)
        assert self.exchange.tree is not None
        self._tree = self.exchange.tree
        vectors = [*replica.gradients, *replica.parameters]
        why_not = self.exchange.reason_not_to_shard(vectors) or replica.reason_not_to_shard()
        if replica.clip_norm:
            why_not = (
                "gradient clipping would sum the norm over shards, which makes the result depend "
                "on the number of workers"
            )
        on_cpus = not self.exchange.is_on_gpus
        wanted = options.wants("sharded", by_itself=on_cpus, reason_not=why_not)
        self._is_sharded = wanted and self.comm.size > 1
        if self._is_sharded:
            self.shard(replica)
        part = "its own shard of the weights" if self._is_sharded else "all weights"
        self.exchange.report["update"] = (
            "the gradients of the logical workers are summed in a fixed order, and each worker "
            f"updates {part}"
        )

    def step(self, replica: Replica, step_input: StepInput) -> StepResult:
        result = self.synchronize(step_input)
        self.recorder.sent(self._tree.reduce_scatter_(self.what()))
        if self._is_sharded:
            self.update_slices(replica)
            return result
        self.recorder.sent(self._tree.all_gather_(self.what()))
        self.recorder.end("comm")
        replica.update()
        replica.collect_parameters()
        return result


class Delayed(Update):
    """Averages a step's gradients in the background during the next step, and then applies them.

    Raises:
        UserError: MPI supports only one thread.
    """

    overlap: Overlap

    def __init__(self, rule: Rule, replica: Replica) -> None:
        from arignote.exchange.overlap import Overlap, buckets_of

        super().__init__(rule)
        comm = self.comm
        allocate = self.exchange.route.allocate
        if not comm.thread_multiple:
            raise UserError(
                f"bsp:delay=1 needs a background thread, but {comm.library} only supports one "
                "thread. Remove the delay option."
            )
        if comm.size == 1:
            rule.warnings.append(
                "bsp:delay=1 has no benefit with a single worker, because there is no "
                "communication to overlap. Remove the delay option."
            )
        self._late = tuple(allocate(v.numel(), v.dtype, v.device) for v in replica.gradients)
        """The last step's gradients, which become their means during this step."""
        self._has_late = False
        """Whether gradients are pending. False before the first step and after `flush`."""
        self.exchange.prepare(self._late, replica.shapes)
        self.overlap = Overlap(self.exchange, self._late, buckets_of(replica.shapes), self.what)
        self.exchange.report["update"] = (
            "gradients are exchanged during the next step and applied one step late"
        )

    def step(self, replica: Replica, step_input: StepInput) -> StepResult:
        replica.collect_gradients()
        # Wait first, because the small synchronization messages would queue behind these gradients.
        self._wait()
        result = self.synchronize(step_input)
        for new, means in zip(replica.gradients, self._late, strict=True):
            _swap(new, means)
        self.overlap.start_rest(step_input.samples)
        # After the swap, `replica.gradients` holds the previous step's means.
        if self._has_late:
            replica.update()
        self._has_late = True
        return result

    def _wait(self) -> None:
        self.recorder.end("calc")
        self.recorder.sent(self.overlap.wait())
        self.recorder.end("comm")

    def flush(self, replica: Replica) -> None:
        if self._has_late:
            for gradient, means in zip(replica.gradients, self.unapplied(), strict=True):
                gradient.copy_(means)
            replica.update()
            self._has_late = False
            self.recorder.end("calc")

    def unapplied(self) -> Sequence[torch.Tensor]:
        if not self._has_late:
            return ()
        self._wait()
        return self._late

    def restore(self, unapplied: Sequence[torch.Tensor]) -> None:
        self._has_late = bool(unapplied)
        if unapplied:
            for vector, saved in zip(self._late, unapplied, strict=True):
                vector.copy_(saved)


def _swap(some: torch.Tensor, other: torch.Tensor) -> None:
    """Swap the values of two vectors in place, in chunks that fit in the CPU cache."""
    for start in range(0, some.numel(), _SWAP_ELEMENTS):
        part = slice(start, start + _SWAP_ELEMENTS)
        kept = some[part].clone()
        some[part] = other[part]
        other[part] = kept


class AverageWeights(Update):
    """Each worker runs a local optimizer step, and then the workers average their weights."""

    def __init__(self, rule: Rule, replica: Replica) -> None:
        super().__init__(rule)
        replica.disable_flat_gradients()

    def step(self, replica: Replica, step_input: StepInput) -> StepResult:
        # Synchronize before the update, so that a lost worker or a NaN is known while this worker's
        # weights are still the old ones.
        result = self.synchronize(step_input)
        replica.update()
        replica.collect_parameters()
        replica.prepare_parameters()
        self.recorder.end("calc")
        if self.exchange.route.needs_sync:
            # Wait here so that a peer's slow update is recorded as sync time, not network time.
            self.comm.synchronize(self.what())
            self.recorder.end("sync")
        self.average(replica.parameters, result, synchronized=True)
        replica.publish_parameters()
        return result
