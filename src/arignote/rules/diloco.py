"""DiLoCo and Streaming DiLoCo: many local steps, followed by a step of an outer optimizer.

`diloco`, after every H-th step of all workers:

    delta <- sum_j n_j (theta_old - x_j) / sum_j n_j
    v     <- mu v + delta
    x_i = theta_old <- theta_old - eta (delta + mu v)

    x_i      a worker's weights                            replica.parameters
    H        steps between rounds                          options.period
    n_i      its samples since the last round
    eta, mu  outer learning rate, Nesterov momentum        options.outer_learning_rate, _momentum

Douillard et al., arXiv 2311.08105, which uses AdamW as the inner optimizer, H = 500, eta = 0.7 and
mu = 0.9. The outer step is torch.optim.SGD(lr=eta, momentum=mu, nesterov=True) with delta as the
gradient. Optimizer states stay local. With eta = 1 and mu = 0, this equals `local-sgd` up to
rounding. Unlike in the paper, workers are weighted by their sample counts. They send weight changes
instead of weights, so any codec can be used, with the same error feedback as for gradients. All
workers decode the same mean, so they end each round with identical weights.

`streaming-diloco` cuts the model into F fragments. The round of fragment f starts after the step t
for which (t + floor(f H / F)) mod H = 0, and runs in the background. After step t + tau:

    x_i_f <- (1 - a) theta_f + a x_i_f         with theta_f from the outer step above

    F        fragments, each with a round every H steps    options.fragments
    tau, a   steps of delay; fraction of local weights     options.delay, options.own

Douillard et al., arXiv 2501.18512. Only a small part of the model is sent at a time, overlapped
with computation. With F = 1, tau = 0 and a = 0, this is bitwise identical to `diloco`. Unlike in
the paper, which sends 4 bits, any codec can be used. Fragments are slices of the flat vector, cut
at a tensor boundary if there is one nearby.

Rounds in flight at a checkpoint are awaited and saved, and merged when they are due. Rounds in
flight at the end are awaited and discarded; a resumed run merges them.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import Field, model_validator

from arignote.base.errors import UserError
from arignote.base.lazy import torch
from arignote.config.spec import Fraction, Period, Positive
from arignote.rules import replaced
from arignote.rules.periodic import Periodic, PeriodicOptions

if TYPE_CHECKING:
    from arignote.exchange.exchange import Exchange
    from arignote.replica.base import Replica


class DiLoCoOptions(PeriodicOptions):
    """Options of the `diloco` rule (local steps with an outer optimizer)."""

    period: Period = 50
    """The number of local steps between synchronization rounds (H in the DiLoCo paper)."""
    outer_learning_rate: Positive = 0.7
    """The learning rate of the outer optimizer."""
    outer_momentum: Fraction = 0.9
    """The Nesterov momentum of the outer optimizer."""

    @property
    def carries(self) -> Literal["gradients", "weights", "deltas"]:
        return "deltas"


class StreamingDiLoCoOptions(DiLoCoOptions):
    """Options of the `streaming-diloco` rule, which synchronizes one model fragment at a time."""

    fragments: Annotated[int, Field(ge=1, le=1024)] = 4
    """The number of fragments that the model is split into. Each fragment is synchronized on its
    own schedule."""
    delay: Annotated[int, Field(ge=0, le=10**6)] = 1
    """The number of steps between sending a fragment and merging the result (tau in the Streaming
    DiLoCo paper)."""
    own: Annotated[float, Field(ge=0, le=1)] = 0.5
    """The fraction of a worker's local weights that is kept when a fragment is merged (alpha in the
    Streaming DiLoCo paper). With 0, the new global weights replace the local weights."""

    @model_validator(mode="after")
    def _fits(self) -> StreamingDiLoCoOptions:
        if self.fragments > self.period:
            raise ValueError(
                f"fragments={self.fragments} must not exceed period={self.period}, because at "
                "most one fragment is sent per step"
            )
        if self.delay >= self.period:
            raise ValueError(
                f"delay={self.delay} must be less than period={self.period}, because each "
                "fragment must be merged before it is sent again"
            )
        return self


def nesterov_(
    old: torch.Tensor,
    velocity: torch.Tensor,
    delta: torch.Tensor,
    *,
    rate: float,
    momentum: float,
) -> None:
    """Apply the outer Nesterov step in place to `old` and `velocity`, overwriting `delta`."""
    velocity.mul_(momentum).add_(delta)
    delta.add_(velocity, alpha=momentum)
    old.add_(delta, alpha=-rate)


def due_fragment(step: int, *, period: int, fragments: int) -> int | None:
    """Return the index of the model fragment to synchronize after `step`, or None."""
    for fragment in range(fragments):
        if (step + fragment * period // fragments) % period == 0:
            return fragment
    return None


def cut_near_borders(shapes: Sequence[torch.Size], parts: int) -> list[slice]:
    """Split a flat vector into `parts` nearly equal slices, preferably at tensor boundaries.

    A cut moves to the nearest end of a tensor, by at most a quarter of a slice.
    """
    ends = list(accumulate((shape.numel() for shape in shapes), initial=0))
    elements = ends[-1]
    cuts = [0]
    for part in range(1, parts):
        even = part * elements // parts
        nearest = min(ends, key=lambda end: abs(end - even))
        is_near = 4 * parts * abs(nearest - even) <= elements
        cuts.append(nearest if is_near else even)
    return [slice(a, b) for a, b in pairwise([*cuts, elements])]


class DiLoCo(Periodic):
    """Periodically applies the workers' average weight change with an outer Nesterov optimizer."""

    options_type = DiLoCoOptions
    options: DiLoCoOptions

    def start(self, replica: Replica) -> None:
        vectors = replica.parameters
        allocate = self.exchange.route.allocate
        # Allocate the deltas in the route's memory, so that they can be sent without a copy.
        self._deltas = tuple(allocate(v.numel(), v.dtype, v.device) for v in vectors)
        self._old = [v.new_empty(v.shape) for v in vectors]
        self._velocity = [v.new_zeros(v.shape) for v in vectors]
        super().start(replica)
        self.adopt(replica)

    def adopt(self, replica: Replica) -> None:
        for old, vector in zip(self._old, replica.parameters, strict=True):
            old.copy_(vector)
        for velocity in self._velocity:
            velocity.zero_()

    def exchanged(self, replica: Replica) -> tuple[torch.Tensor, ...]:
        return self._deltas

    def round(self, replica: Replica, weight: float | None) -> None:
        everything = [slice(0, vector.numel()) for vector in replica.parameters]
        self._take_change(replica, everything)
        what = f"the round of step {self.steps}"
        self.recorder.sent(self._mean_change(everything, weight, what, self.exchange))
        self._outer_step(replica, everything)

    def _take_change(self, replica: Replica, part: Sequence[slice]) -> None:
        """Store the pseudo-gradient (old global weights minus local weights) for slices `part`."""
        for delta, old, vector, cut in zip(
            self._deltas, self._old, replica.parameters, part, strict=True
        ):
            torch.sub(old[cut], vector[cut], out=delta[cut])

    def _mean_change(
        self, part: Sequence[slice], weight: float | None, what: str, exchange: Exchange
    ) -> int:
        """Average the pseudo-gradients of `part` across workers, and return the bytes sent."""
        return sum(
            exchange.mean_(delta[cut], weight=weight, what=what)
            for delta, cut in zip(self._deltas, part, strict=True)
        )

    def _outer_step(self, replica: Replica, part: Sequence[slice], own: float = 0.0) -> None:
        """Update the global weights and merge them into the local weights.

        `own` is the fraction of the local weights that is kept.
        """
        rate = self.options.outer_learning_rate
        momentum = self.options.outer_momentum
        for delta, old, velocity, vector, cut in zip(
            self._deltas, self._old, self._velocity, replica.parameters, part, strict=True
        ):
            nesterov_(old[cut], velocity[cut], delta[cut], rate=rate, momentum=momentum)
            if own:
                vector[cut].mul_(own).add_(old[cut], alpha=1 - own)
            else:
                vector[cut].copy_(old[cut])

    def common_state(self) -> Sequence[torch.Tensor]:
        return [*self._old, *self._velocity]


@dataclass
class Flight:
    """A model fragment's synchronization that has started but has not been merged yet."""

    fragment: int
    due: int
    """The step after which it is merged."""
    sent: Future[int] | None = None
    """A future for the number of bytes sent, or None once the mean has arrived."""


class StreamingDiLoCo(DiLoCo):
    """DiLoCo that synchronizes one model fragment at a time and merges the result after a delay."""

    options_type = StreamingDiLoCoOptions
    options: StreamingDiLoCoOptions

    def start(self, replica: Replica) -> None:
        """Split the model into fragments and set up their exchange. All ranks must call this.

        Raises:
            UserError: there are fewer parameters than fragments.
        """
        options = self.options
        cuts = [cut_near_borders(shapes, options.fragments) for shapes in replica.shapes]
        self._parts = list(zip(*cuts, strict=True))
        elements = max(vector.numel() for vector in replica.parameters)
        if elements < options.fragments:
            raise UserError(
                f"streaming-diloco:fragments={options.fragments} exceeds the number of parameters "
                f"in the model. Set fragments={elements} or fewer."
            )
        if options.own == 1 and self.comm.size > 1:
            self.warnings.append(
                "with streaming-diloco:own=1, the workers never merge each other's updates, so "
                "each worker trains independently"
            )
        super().start(replica)
        self._since = [0.0] * options.fragments
        """For each fragment, this worker's samples between its last round and the latest round."""
        self._flights: list[Flight] = []
        from arignote.exchange.overlap import BackgroundExchange

        threaded = options.delay > 0 and self.comm.thread_multiple and self.comm.size > 1
        if self._rule_within_host is not None and self.exchange.route.is_queued:
            # With two levels, NCCL would run this exchange and the inner rule's at the same time.
            threaded = False
        self._background: BackgroundExchange | None = None
        if threaded:
            self._background = BackgroundExchange(self.exchange, self._deltas)

    @contextmanager
    def consensus(self, replica: Replica) -> Iterator[None]:
        """Wait for background exchanges, and then load the averaged model for the block."""
        self.deliver()
        with super().consensus(replica):
            yield

    def _restart_from(self, replica: Replica, starts: replaced.Values) -> None:
        """Restart from replaced weights, and discard the in-flight updates to those tensors."""
        self.deliver()
        super()._restart_from(replica, starts)
        for part in starts:
            part.of(self._deltas).zero_()

    def _due(self) -> int | None:
        options = self.options
        return due_fragment(self.steps, period=options.period, fragments=options.fragments)

    def is_due(self, replica: Replica) -> bool:
        """Return whether a model fragment must be synchronized after this step."""
        return self._due() is not None

    def samples_of_round(self) -> float:
        """Return this worker's sample count since the current fragment was last synchronized."""
        fragment = self._due()
        assert fragment is not None
        return self._since[fragment] + self._samples

    def round(self, replica: Replica, weight: float | None) -> None:
        """Start synchronizing the model fragment that is due; see `Periodic.round`."""
        fragment = self._due()
        assert fragment is not None
        self._since = [samples + self._samples for samples in self._since]
        self._since[fragment] = 0.0
        part = self._parts[fragment]
        what = f"the round of step {self.steps}"
        self._take_change(replica, part)
        job = partial(self._mean_change, part, weight, what)
        sent = None
        if self._background is None:
            self.recorder.sent(job(self.exchange))
        else:
            sent = self._background.start(job)
        self._flights.append(Flight(fragment, self.steps + self.options.delay, sent))
        # Without a delay, the round is due in this very step.
        self.settle(replica)

    def settle(self, replica: Replica) -> None:
        """Merge the synchronized model fragments whose delay has elapsed."""
        due = [flight for flight in self._flights if flight.due <= self.steps]
        for flight in due:
            self._await(flight)
            # Until the workers agree on replaced weights, theta still belongs to the old weights.
            newer = replaced.read(replica.parameters, self._replaced_weights)
            self._outer_step(replica, self._parts[flight.fragment], own=self.options.own)
            replaced.write(replica.parameters, newer)
            self._flights.remove(flight)
            self.recorder.end("comm")

    def _await(self, flight: Flight) -> None:
        if self._background is not None and flight.sent is not None:
            self.recorder.sent(self._background.wait(flight.sent))
            flight.sent = None

    def finish(self, replica: Replica) -> None:
        """End training. In-flight fragment updates are awaited and then discarded."""
        self.deliver()
        self._flights.clear()
        super().finish(replica)
        if self._background is not None:
            self._background.close()

    def deliver(self) -> None:
        for flight in self._flights:
            self._await(flight)

    def _schedule(self) -> list[int]:
        return [self.options.fragments, self.options.period, self.options.delay]

    def state_dict(self) -> dict[str, Any]:
        """Wait for in-flight fragment updates, and return the rule's state including them."""
        flights = []
        for flight in self._flights:
            self._await(flight)
            cuts = zip(self._deltas, self._parts[flight.fragment], strict=True)
            means = [delta[cut] for delta, cut in cuts]
            flights.append({"fragment": flight.fragment, "due": flight.due, "means": means})
        own = {"schedule": self._schedule(), "since": self._since, "flights": flights}
        return {**super().state_dict(), **own}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        if state["schedule"] == self._schedule():
            self._since = [float(samples) for samples in state["since"]]

    def _load_common(self, state: dict[str, Any]) -> None:
        super()._load_common(state)
        self._flights.clear()
        if state["schedule"] != self._schedule():
            # The saved rounds do not fit the new schedule. Their changes are still in the weights,
            # and go into the next round.
            return
        for saved in state["flights"]:
            flight = Flight(int(saved["fragment"]), int(saved["due"]))
            for delta, cut, mean in zip(
                self._deltas, self._parts[flight.fragment], saved["means"], strict=True
            ):
                delta[cut].copy_(mean)
            self._flights.append(flight)
