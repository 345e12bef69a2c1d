"""Hierarchical synchronization: one rule within each host, and a less frequent one across hosts.

In every step, with S_h the workers of host h:

    x_i, i in S_h  <-  a step of the inner rule (bsp, local-sgd) over S_h
    followed, if one is due, by a round of the outer rule over all workers

    x_i  a worker's weights                              replica.parameters

The syntax is INNER/OUTER, such as `bsp/diloco:period=50` (options.inner, options.outer). After a
bsp step, all workers on a host have equal weights, so the mean over all workers equals the
sample-weighted mean over the hosts. With the `hier` exchange, each host sends its data only once. A
host then plays the role of one worker in the DiLoCo paper.

This is hierarchical local SGD (Lin, Stich, Patel, Jaggi, arXiv 1808.07217, section 5), with a
period for each level as in torch's HierarchicalModelAverager. Here the inner rule is usually bsp,
and `OUTER` lists the supported outer rules. The update within a host is not sharded, because a
round of the outer rule changes all weights.

Stop requests are handled by the outer rule, so that all hosts stop at the same step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Literal

from pydantic import model_validator

from arignote.base.errors import UserError
from arignote.config.rule_spec import RuleSpec
from arignote.rules.base import Rule, RuleOptions, StepInput, StepResult

if TYPE_CHECKING:
    import torch

    from arignote.comm.base import Communicator
    from arignote.exchange.exchange import Exchange
    from arignote.replica.base import Replica
    from arignote.rules.periodic import Lockstep
    from arignote.rules.slots import Slots

INNER = ("bsp", "local-sgd")
OUTER = ("local-sgd", "post-local", "slowmo", "diloco", "streaming-diloco", "trickle")


class TwoLevelOptions(RuleOptions):
    """The inner and outer rule of a specification such as `bsp/diloco`, each with its options."""

    inner: RuleSpec = RuleSpec("bsp")
    """The rule that synchronizes the workers within each host."""
    outer: RuleSpec = RuleSpec("diloco")
    """The rule that synchronizes the hosts with each other."""

    @property
    def carries(self) -> Literal["gradients", "weights", "deltas"]:
        return self.outer.options.carries

    @property
    def steps_apart(self) -> float:
        return max(level.options.steps_apart for level in (self.inner, self.outer))

    def check(self, settings: Any) -> None:
        self.outer.options.check(settings)

    @model_validator(mode="after")
    def _fits(self) -> TwoLevelOptions:
        text = f"rule {self.inner}/{self.outer}"
        for rule, level, allowed in (
            (self.inner, "within", INNER),
            (self.outer, "across", OUTER),
        ):
            if rule.name not in allowed:
                raise UserError(
                    f"{text}: {rule.name} cannot be used {level} hosts. Choose one of "
                    f"{', '.join(allowed)}."
                )
        if self.outer.name == "trickle" and self.inner.name != "bsp":
            raise UserError(
                f"{text}: trickle sends one update for all workers on a host, so those workers "
                "must synchronize with bsp. Use bsp/trickle instead."
            )
        inner = self.inner.options
        # Reading the options validates them, so that a mistake in them is reported now.
        _ = self.outer.options
        for option, value in (("sharded", "on"), ("delay", 1)):
            if getattr(inner, option, "") == value:
                raise UserError(
                    f"{text}: bsp:{option}={value} cannot be used within hosts, because the outer "
                    f"rule modifies all weights. Remove the {option} option."
                )
        return self


class TwoLevel(Rule):
    """Combines an inner rule within each host with an outer rule across all workers."""

    options_type = TwoLevelOptions
    options: TwoLevelOptions
    weights_are_local = True
    _agrees_in_rounds = True
    _looks_before_update = False

    @property
    def exchanges_gradients(self) -> bool:  # type: ignore[override]
        return self.options.inner.options.carries == "gradients"

    @property
    def _edits_in_place(self) -> bool:  # type: ignore[override]
        return bool(self.options.outer.type._edits_in_place)

    @property
    def gradient_comm(self) -> Communicator:
        return self._host

    def sum_on_device(self) -> Callable[[torch.Tensor, str], None] | None:
        if self.inner.exchange.has_thread:
            return None
        return super().sum_on_device()

    def average_gradients(self, replica: Replica, step_input: StepInput) -> StepResult:
        return self.inner.average_gradients(replica, step_input)

    inner: Rule
    """The rule for the workers on this host. `start` creates both rules."""
    outer: Lockstep
    """The rule among all workers."""

    def start(self, replica: Replica) -> None:
        inner = self.options.inner
        outer = self.options.outer
        self.outer = self._open(outer, outer.options, self.comm, self.exchange)
        # The workers of a host all pass its lowest rank, so each host gets a communicator.
        self._host = self.comm.split(self.comm.neighbors[0])
        options = inner.options
        if inner.name == "bsp":
            # A round of the outer rule changes all weights, so the update cannot be sharded.
            options = options.model_copy(update={"sharded": "off"})
        self.inner = self._open(inner, options, self._host, self._exchange_inside(replica))
        self.outer._batch_sizes = self._batch_sizes
        self.outer.step_with(self.inner)
        self.outer.start(replica)
        self.inner.start(replica)

    def adopt(self, replica: Replica) -> None:
        self.outer.adopt(replica)
        self.inner.adopt(replica)

    def _open(
        self, rule: RuleSpec, options: RuleOptions, comm: Communicator, exchange: Exchange
    ) -> Any:
        opened = rule.type(
            options,
            comm,
            exchange,
            self.recorder,
            stop_on_nan=self.stop_on_nan,
            seed=self.seed,
        )
        # Both levels share these objects with this rule, which is the only one that callers see.
        opened.warnings = self.warnings
        opened._replaced_weights = self._replaced_weights
        opened._is_within_host = comm is not self.comm
        return opened

    def _exchange_inside(self, replica: Replica) -> Exchange:
        """Return the exchange for the workers on this host, reusing shared memory if available."""
        from arignote.exchange.codecs.fp32 import FP32
        from arignote.exchange.exchange import Exchange, open_exchange

        route = self.exchange.route
        device = replica._tensors()[0].device
        if route.name in ("hier", "shm") and device.type == "cpu":
            # Within one host, both of these routes sum in place.
            return Exchange(route.for_thread(self._host), FP32())
        return open_exchange("auto", self._host, device, is_mixed=self.exchange.is_mixed)

    def _use_slots(self) -> Slots | None:
        self._slots = self.outer._use_slots()
        return self._slots

    @property
    def _wants_meeting(self) -> bool:
        return self.outer._wants_meeting

    def _before_optimizers(self, replica: Replica) -> None:
        self.outer._before_optimizers(replica)

    def step(self, replica: Replica, step_input: StepInput) -> StepResult:
        result = self.outer.step(replica, step_input)
        self.steps = self.outer.steps
        return result

    @contextmanager
    def consensus(self, replica: Replica) -> Iterator[None]:
        with self.outer.consensus(replica):
            yield

    def finish(self, replica: Replica) -> None:
        """End training. The inner rule finishes first, because workers may be waiting in it."""
        self.inner.finish(replica)
        self.outer.finish(replica)
        self._host.close()

    def deliver(self) -> None:
        self.inner.deliver()
        self.outer.deliver()

    def state_dict(self) -> dict[str, Any]:
        return {**self.outer.state_dict(), "inner": self.inner.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        # Only the state of trickle has this key.
        was_trickle = "amount" in state
        is_trickle = self.options.outer.name == "trickle"
        if was_trickle != is_trickle:
            raise UserError(
                f"this checkpoint was not saved with {self.options.outer.name} as the rule across "
                "hosts. Resume with the rule that the run originally used, or with a "
                "single-level rule."
            )
        self.outer.load_state_dict(state)
        self.inner.load_state_dict(state["inner"])
        self.steps = self.outer.steps

    def merge_state_dicts(self, states: Sequence[dict[str, Any]]) -> None:
        self.outer.merge_state_dicts(states)
        self.inner.merge_state_dicts([state["inner"] for state in states])
        self.steps = self.outer.steps
