"""BSP: all workers exchange in every step, and continue with the same weights.

Exchanges after each backward (scheme gradient) or each update (scheme weights):

    gradient:  g = sum_i n_i g_i / sum_i n_i,   x <- update(x, g)
    weights:   x_i <- update(x_i, g_i),         x <- sum_i n_i x_i / sum_i n_i

    g_i  a worker's gradient, the mean over its batch    replica.gradients
    n_i  the samples of its batch                        step_input.samples
    x_i  its weights                                     replica.parameters

Theano-MPI's `cdd` (the paper's SUBGD) and `avg` (AWAGD), arXiv 1605.08325. Differences: its `cdd`
sums velocities, and divides in the update at the start of the *next* iteration; here the gradients
are averaged and the update follows at once, so validation includes the last step of an epoch. No
parameter is excluded by its name. In `weights`, momentum stays local. Both schemes follow the same
trajectory if all n_i are equal, gradients are not clipped, and the optimizer is linear in the
gradient, such as SGD with momentum. A worker with an empty batch steps its optimizer with a zero
gradient, and has weight 0 in the mean.

Each worker keeps its own batch-norm statistics while training; their means over the workers are
validated and saved. With `arignote.attach`, they are averaged in every step.

With delay=1, workers exchange the gradients of a step while they compute the next one, and apply
them one step late:

    x_{t+1} = update(x_t, g(x_{t-1}))            g(x_t): the mean gradient of step t, as above

This is not what one process computes. Li et al., arXiv 1811.03619 (Pipe-SGD with a pipeline of two
steps). The first step of an epoch changes nothing, and its last gradient is applied before the
validation, so no sample is lost. The learning rate is that of the step that applies a gradient. If
a run is resumed within an epoch with another rule or delay=0, the gradient in flight is dropped.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import Field, model_validator

from arignote.errors import UserError
from arignote.rules.base import Rule, RuleOptions, StepInput, StepResult

if TYPE_CHECKING:
    import torch

    from arignote.config.settings import Settings
    from arignote.exchange.overlap import Overlap
    from arignote.frameworks.base import Replica

_PART = 1 << 18
"""Elements that are copied at a time."""


class BSPOptions(RuleOptions):
    """Options of bsp."""

    scheme: Literal["auto", "gradient", "weights"] = "auto"
    """gradient: average gradients, then update (cdd); weights: update, then average (avg); auto:
    gradient, but weights for models that show no gradients."""
    sharded: Literal["auto", "on", "off"] = "auto"
    """Each worker updates a slice of the weights; auto: on one host, if possible."""
    overlap: Literal["auto", "on", "off"] = "auto"
    """Exchange gradients while backward still runs; auto: across hosts, except for small models."""
    delay: Annotated[int, Field(ge=0, le=1)] = 0
    """1: exchange gradients while the next step is computed, and apply them one step late."""

    @property
    def carries(self) -> Literal["gradients", "weights", "deltas"]:
        return "weights" if self.scheme == "weights" else "gradients"

    @model_validator(mode="after")
    def _one_of_them(self) -> BSPOptions:
        if self.sharded == "on" and self.overlap == "on":
            raise ValueError(
                "sharded=on and overlap=on exclude each other: weights can only be gathered once "
                "they are updated; choose one"
            )
        for name in ("sharded", "overlap"):
            if self.scheme == "weights" and getattr(self, name) == "on":
                raise ValueError(f"{name}=on goes with scheme=gradient only: leave it out")
        if self.delay and (self.scheme == "weights" or "on" in (self.sharded, self.overlap)):
            raise ValueError("delay=1 excludes scheme=weights, sharded=on and overlap=on")
        return self

    def check(self, settings: Settings) -> None:
        """See `RuleOptions.check`: a late gradient would be unscaled by a newer loss scale."""
        if self.delay and settings.train.precision == "fp16":
            raise UserError("bsp:delay=1 does not work with train.precision=fp16: use bf16")


class BSP(Rule):
    """Bulk-synchronous parallel training.

    Backward leaves the gradients in `replica.gradients` (`frameworks.torch_replica.FlatGradients`).
    `step` turns them into new weights, in the way that `start` has chosen.
    """

    options_type = BSPOptions
    options: BSPOptions

    _shows_gradients = True
    _sharded = False
    _may_overlap = False
    _overlap: Overlap | None = None
    _late: tuple[torch.Tensor, ...] = ()
    """With delay=1: the last step's gradients, which become their means during this step."""
    _has_late = False
    """Whether there are any: not before the first step, nor after `flush`."""

    @property
    def exchanges_weights(self) -> bool:  # type: ignore[override]
        """In scheme weights."""
        scheme = self.options.scheme
        return scheme == "weights" or (scheme == "auto" and not self._shows_gradients)

    @property
    def exchanges_gradients(self) -> bool:  # type: ignore[override]
        """In scheme gradient."""
        return not self.exchanges_weights

    @property
    def optimizer_is_local(self) -> bool:  # type: ignore[override]
        """In scheme weights, each worker's optimizer sees its own gradients."""
        return self.exchanges_weights

    def start(self, replica: Replica) -> None:
        """See `Rule.start`; chooses how `step` updates the weights.

        Raises:
            UserError: the model shows no gradients, and the scheme, the codec or another option
                needs them; or an option that the exchange, the model or this MPI does not support.
        """
        options, comm = self.options, self.comm
        self._shows_gradients = bool(replica.gradients)
        if not self._shows_gradients and (
            self.exchanges_gradients or "on" in (options.sharded, options.overlap) or options.delay
        ):
            raise UserError(
                "this model shows no gradients, so bsp cannot average them: use "
                "--rule bsp:scheme=weights"
            )
        codec = self.exchange.codec
        if not (self._shows_gradients or codec.carries_weights):
            raise UserError(
                f"this model shows no gradients, so bsp averages weights, and {codec} only suits "
                f"gradients: use --exchange {self.exchange.route.name}:fp16"
            )
        super().start(replica)
        if self.exchanges_gradients and comm.size > 1:
            replica.gradient_comm = comm
        if options.delay:
            self._start_delay(replica)
            return
        if self.exchanges_weights or comm.size == 1:
            replica.disable_flat_gradients()
            return
        one_host = len({peer.host for peer in comm.peers}) == 1
        vectors = [*replica.gradients, *replica.parameters]
        not_sharded = self.exchange.reason_not_to_shard(vectors) or replica.reason_not_to_shard()
        one_thread = "" if comm.thread_multiple else f"{comm.library} only supports one thread"
        if options.overlap != "on" and _wanted("sharded", options.sharded, one_host, not_sharded):
            self._shard(replica)
            return
        self._may_overlap = _wanted("overlap", options.overlap, not one_host, one_thread)
        if options.overlap == "on" or self._overlap_pays(replica):
            self._open_overlap(replica)
        how = "after backward" if self._overlap is None else "during backward"
        why = f": {not_sharded}" if one_host and not_sharded else ""
        self.exchange.report["update"] = (
            f"gradients are exchanged {how}; every worker updates all weights{why}"
        )

    def _start_delay(self, replica: Replica) -> None:
        comm, allocate = self.comm, self.exchange.route.allocate
        if replica.averaged_in_backward:
            raise UserError(
                "bsp:delay=1 is for `arignote train`: your own loop would end before the last "
                "gradient is applied; leave it out"
            )
        if not comm.thread_multiple:
            raise UserError(
                f"bsp:delay=1 is not possible: {comm.library} only supports one thread; leave it "
                "out"
            )
        if comm.size == 1:
            self.warnings.append("bsp:delay=1 hides no exchange with one worker: leave it out")
        self._late = tuple(allocate(v.numel(), v.dtype, v.device) for v in replica.gradients)
        self.exchange.prepare(self._late, replica.shapes)
        self._open_overlap(replica)
        self.exchange.report["update"] = (
            "gradients are exchanged during the next step, and applied after it"
        )

    def _shard(self, replica: Replica) -> None:
        from arignote.frameworks.base import Shards

        self._sharded = True
        route, what = self.exchange.route, "the gathering of the optimizer's state"

        def gather(vector: torch.Tensor) -> None:
            # Others may still read what was gathered before.
            self.comm.allreduce_scalars([], what)
            route.all_gather_(vector, what)

        def allreduce(value: float) -> float:
            return float(self.comm.allreduce_scalars([value], f"step {self.steps + 1}")[0])

        common = [one for vector in replica.parameters if (one := route.make_common(vector))]
        rows = [rows for vector in replica.gradients if (rows := route.rows(vector)) is not None]
        slices = [route.own_slice(vector.numel()) for vector in replica.parameters]
        replica.shard(Shards(slices, common, rows, gather, allreduce))
        weights = "one copy of the weights for all" if common else "each worker updates its part"
        passes = (
            "averaged and applied in one pass"
            if replica.update_averages
            else "averaged, then applied (one pass is for SGD, Adam and AdamW without clipping)"
        )
        self.exchange.report["update"] = f"{weights}; gradients are {passes}"

    def _overlap_pays(self, replica: Replica) -> bool:
        from arignote.exchange.overlap import buckets_of

        # A single bucket is only ready when backward ends, so a thread would just cost time.
        return self._may_overlap and len(buckets_of(replica.shapes)) > 1

    def _open_overlap(self, replica: Replica) -> None:
        from arignote.exchange.overlap import Overlap

        vectors = self._late or replica.gradients
        self._overlap = Overlap(self.exchange, vectors, replica.shapes, self._what)
        if not self._late:
            replica.listen(self._overlap)

    def step(self, replica: Replica, step_input: StepInput) -> StepResult:
        if self.exchanges_weights:
            result = self._update_and_average(replica, step_input)
        elif self._sharded:
            result = self._update_slices(replica, step_input)
        elif self._late:
            result = self._update_late(replica, step_input)
        else:
            # In a user's loop, this has run at the end of backward.
            averaged = replica.averaged_in_backward
            result = step_input.alone() if averaged else self.average_gradients(replica, step_input)
            replica.update()
            replica.collect_parameters()
        self.recorder.end("calc")
        self.steps += 1
        return result

    def average_gradients(self, replica: Replica, step_input: StepInput) -> StepResult:
        """See `Rule.average_gradients`; with `overlap`, most are averaged when backward ends."""
        replica.collect_gradients()
        result = self._synchronize(step_input)
        if self._overlap is None:
            self._average(replica.gradients, result)
        else:
            self._overlap.start_rest(step_input.samples)
            self.recorder.sent(self._overlap.wait())
        self.recorder.end("comm")
        return result

    def _update_slices(self, replica: Replica, step_input: StepInput) -> StepResult:
        """Average and update this worker's slice, then gather the new weights of all slices."""
        replica.collect_gradients()
        result, what = self._synchronize(step_input), self._what()
        for vector in replica.gradients:
            self.exchange.apply_weight(vector, result.weight, what)
            if not replica.update_averages:
                self.recorder.sent(self.exchange.route.reduce_scatter_(vector, what))
        self.recorder.end("comm")
        replica.update()
        self.recorder.end("calc")
        for vector in replica.parameters:
            self.recorder.sent(self.exchange.route.all_gather_(vector, what))
        self.recorder.end("comm")
        return result

    def _update_late(self, replica: Replica, step_input: StepInput) -> StepResult:
        """Start to average these gradients, and update with the means of the last ones."""
        replica.collect_gradients()
        # Wait first: behind these gradients, the small messages of a synchronization take longer.
        self._wait_for_late()
        result = self._synchronize(step_input)
        for new, means in zip(replica.gradients, self._late, strict=True):
            _swap(new, means)
        assert self._overlap is not None
        self._overlap.start_rest(step_input.samples)
        if self._has_late:
            replica.update()
        self._has_late = True
        return result

    def _update_and_average(self, replica: Replica, step_input: StepInput) -> StepResult:
        """Update with this worker's own gradients, then average the weights."""
        # Synchronize before the update, so that a lost worker or a NaN is known while this worker's
        # weights are still the old ones.
        result = self._synchronize(step_input)
        replica.update()
        replica.collect_parameters()
        replica.prepare_parameters()
        self.recorder.end("calc")
        if self.exchange.route.needs_sync:
            self.comm.allreduce_scalars([], self._what())
            self.recorder.end("sync")
        self._average(replica.parameters, result)
        replica.publish_parameters()
        return result

    def _what(self) -> str:
        return f"the exchange of step {self.steps + 1}"

    def _synchronize(self, step_input: StepInput) -> StepResult:
        self.recorder.end("calc")
        result = self._sync_step(step_input)
        self.recorder.end("sync")
        return result

    def _average(self, vectors: tuple[torch.Tensor, ...], result: StepResult) -> None:
        for vector in vectors:
            sent = self.exchange.mean_(vector, weight=result.weight, what=self._what())
            self.recorder.sent(sent)
        self.recorder.end("comm")

    def _wait_for_late(self) -> None:
        assert self._overlap is not None
        self.recorder.end("calc")
        self.recorder.sent(self._overlap.wait())
        self.recorder.end("comm")

    def flush(self, replica: Replica) -> None:
        """With delay=1, update with the gradients of the last step."""
        if self._has_late:
            self._wait_for_late()
            for gradient, means in zip(replica.gradients, self._late, strict=True):
                gradient.copy_(means)
            replica.update()
            self._has_late = False
            self.recorder.end("calc")

    def gradients_moved(self, replica: Replica) -> None:
        self.exchange.prepare(replica.gradients, replica.shapes)
        if self._overlap is not None:
            self._overlap.close()
        if self._overlap is not None or self._overlap_pays(replica):
            self._open_overlap(replica)

    def finish(self, replica: Replica) -> None:
        if self._overlap is not None:
            self._overlap.close()
        super().finish(replica)

    def common_state(self) -> Sequence[torch.Tensor]:
        """The means that are not applied yet."""
        return self._late if self._has_late else ()

    def state_dict(self) -> dict[str, Any]:
        if self._has_late:
            self._wait_for_late()
        return super().state_dict()

    def _load_common(self, state: dict[str, Any]) -> None:
        # Saved with another delay, there are none, or they are dropped.
        self._has_late = bool(self._late and state["common"])
        super()._load_common(state if self._has_late else {"common": ()})


def _swap(some: torch.Tensor, other: torch.Tensor) -> None:
    """Swap their values, in parts that fit into the cache."""
    for start in range(0, some.numel(), _PART):
        part = slice(start, start + _PART)
        kept = some[part].clone()
        some[part] = other[part]
        other[part] = kept


def _wanted(option: str, value: str, by_itself: bool, reason_not: str) -> bool:
    """Whether to enable a feature whose option is auto, on or off.

    Raises:
        UserError: it is `on`, and there is a `reason_not` to.
    """
    if value == "on" and reason_not:
        raise UserError(f"bsp:{option}=on is not possible: {reason_not}; use {option}=auto")
    return value == "on" or (value == "auto" and by_itself and not reason_not)
