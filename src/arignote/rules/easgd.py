"""EASGD: elastic averaging, which pulls each worker and a shared center model toward each other.

`easgd`, on each worker independently after every tau-th step:

    d = x_i - c,    x_i <- x_i - alpha d,    c <- c + beta d          (from the same old values)

`easgd-sync`, after every tau-th step of all workers:

    x_i <- x_i - alpha (x_i - c),    c <- c + beta sum_j (x_j - c)       (from the same old values)

    x_i    a worker's weights                                  replica.parameters
    c      the center variable                                 what is validated and saved
    tau    steps of a worker between exchanges                 options.period
    alpha  how far the worker moves                            options.alpha
    beta   how far the center moves for each worker            options.server_alpha

After every epoch, beta is multiplied by `options.server_decay`.

Zhang, Choromanska, LeCun, arXiv 1412.6651: algorithm 1, and equations 3 and 5. In `easgd` a
parameter server holds c, and with alpha = beta (the default) the sum x_i + c is preserved. In
`easgd-sync` every worker has a copy of c, and all x_j are averaged by any exchange that carries
weights: c <- c + n beta (mean - c). It is stable for beta <= 1/n, which is the default.

`easgd:momentum` (EAMSGD, algorithm 2) adds Nesterov momentum around a stateless optimizer: v <-
delta v - eta g(x + delta v), x <- x + v. The replica holds y = x + delta v, the point at which the
gradient is computed, so the update is y <- (y - eta g) + delta v.

Theano-MPI's alpha = 0.5 and tau = 10 are the defaults; the paper's alpha is 0.9/n.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Any

import numpy as np
from pydantic import Field

from arignote.base.errors import UserError
from arignote.base.jit import jit, jit_measure
from arignote.base.log import session_logger
from arignote.config.spec import Fraction, Period, Probability
from arignote.rules.base import RuleOptions, StepInput, StepResult
from arignote.rules.consensus import restored
from arignote.rules.parameter_server import ParameterServerRule
from arignote.rules.periodic import Periodic

if TYPE_CHECKING:
    import torch

    from arignote.config.settings import Settings
    from arignote.exchange.servers.base import ServerSide
    from arignote.exchange.vector_messages import Array
    from arignote.replica.base import Replica
    from arignote.rules.replaced import Values

_CHUNK_ELEMENTS = 2048
"""Chunks fit in the L1 cache, so values that were just written are cheap to read back."""


Rate = Annotated[float, Field(gt=0, le=1)]
"""Above 1, a worker and the center variable would overshoot (section 5 of the paper)."""


@jit
def pull_center_(payload: Array, center: Array, rate: float) -> None:
    """Subtract `center` from `payload`, then move `center` by `rate` times that difference."""
    for i in range(payload.size):
        payload[i] -= center[i]
        center[i] += rate * payload[i]


@jit_measure
def square(vector: Array) -> Any:
    """Return the sum of the squares of a short vector."""
    total = vector[0] * vector[0]
    for i in range(1, vector.size):
        total += vector[i] * vector[i]
    return total


@jit
def pull_worker_(own: Array, difference: Array, rate: float) -> tuple[float, float]:
    """Add `rate * difference` to `own` in place; return squared norms of `difference` and `own`."""
    squared_distance = 0.0
    squared_norm = 0.0
    for start in range(0, own.size, _CHUNK_ELEMENTS):
        x = own[start : start + _CHUNK_ELEMENTS]
        d = difference[start : start + _CHUNK_ELEMENTS]
        for i in range(x.size):
            x[i] += rate * d[i]
        squared_distance += square(d)
        squared_norm += square(x)
    return squared_distance, squared_norm


@jit
def exchange_(
    own: Array, center: Array, own_rate: float, center_rate: float, scratch: Array
) -> tuple[float, float]:
    """Do `pull_center_` and `pull_worker_` in one pass, with a bitwise identical result.

    Args:
        own, center: shape (n,).
        scratch: temporary memory, shape (_CHUNK_ELEMENTS,).
    """
    squared_distance = 0.0
    squared_norm = 0.0
    for start in range(0, own.size, scratch.size):
        x = own[start : start + scratch.size]
        c = center[start : start + scratch.size]
        d = scratch[: x.size]
        for i in range(x.size):
            d[i] = x[i] - c[i]
            c[i] += center_rate * d[i]
            x[i] += own_rate * d[i]
        squared_distance += square(d)
        squared_norm += square(x)
    return squared_distance, squared_norm


class Elastic:
    """The server-side EASGD update, which moves the shared center weights toward a worker."""

    loops: Sequence[Any] = (pull_center_, square, pull_worker_, exchange_)

    def state_rows(self, workers: int) -> int:
        return 0

    def server_update(
        self,
        payload: Array,
        weights: Array,
        state: Array,
        numbers: Sequence[float],
        staleness: int,
        round_trip: Callable[[], None] | None,
    ) -> None:
        rate = weights.dtype.type(numbers[0])  # beta
        if round_trip is None:
            pull_center_(payload, weights, rate)
            return
        payload -= weights
        # The center must move by the same rounded difference as the worker does.
        round_trip()
        weights += rate * payload


class EASGDSyncOptions(RuleOptions):
    """Options of the `easgd-sync` rule (synchronous elastic averaging SGD)."""

    alpha: Rate = 0.5
    """The fraction of the distance to the center variable (the shared copy of the weights) that a
    worker moves in each round."""
    period: Period = 10
    """The number of steps that a worker takes between synchronization rounds (tau in the EASGD
    paper)."""
    server_alpha: Rate | None = None
    """The fraction of the distance to each worker's weights that the center variable moves in a
    round. The default is `alpha` for easgd, and 1/n for easgd-sync with n workers."""
    server_decay: Probability = 1.0
    """The factor by which `server_alpha` is multiplied after every epoch."""

    def server_rate(self, default: float, epoch: int | None) -> float:
        """Return the rate at which the center variable moves after `epoch` epochs of decay.

        `default` is used if `server_alpha` is not set.
        """
        if epoch is None and self.server_decay != 1:
            warnings.warn(
                f"server_decay={self.server_decay:g} has no effect in a custom training loop, "
                "because it is applied after each epoch of `arignote train`. Remove the option.",
                stacklevel=1,
            )
        rate = self.server_alpha or default
        return rate * self.server_decay ** (epoch or 0)


class EASGDOptions(EASGDSyncOptions):
    """Options of the `easgd` rule (elastic averaging SGD with a parameter server)."""

    asynchronous = True
    has_servers = True

    momentum: Fraction = 0.0
    """The Nesterov momentum that each worker applies, as in EAMSGD. It requires an optimizer
    without momentum. Set it to 0 to disable it."""

    def check(self, settings: Settings) -> None:
        """Reject the `momentum` option if the optimizer already has momentum."""
        optimizer = settings.optimizer
        if self.momentum and (optimizer.momentum or optimizer.name.startswith("adam")):
            own = f"momentum {optimizer.momentum:g}" if optimizer.momentum else "moment estimates"
            raise UserError(
                f"the rule {settings.run.rule} applies momentum, but the optimizer "
                f"({optimizer.name}) already uses {own}. Either pass --set optimizer.name=sgd "
                "--set optimizer.momentum=0 or remove the rule's momentum option."
            )


class EASGD(ParameterServerRule):
    """Elastic averaging SGD, in which workers access a parameter server asynchronously."""

    name = "easgd"
    options_type = EASGDOptions
    options: EASGDOptions
    _velocities: Sequence[torch.Tensor] = ()
    _has_restarted = False
    """Whether this worker has replaced weights since the workers last read the center together."""

    @staticmethod
    def server_side(options: Any) -> ServerSide:
        return Elastic()

    def start(self, replica: Replica) -> None:
        super().start(replica)
        if self.options.momentum:
            self._velocities = [vector.new_zeros(vector.shape) for vector in replica.parameters]

    @property
    def _looks_before_update(self) -> bool:
        return bool(self._velocities)

    def _restart_from(self, replica: Replica, starts: Values) -> None:
        if self._velocities:
            for part in starts:
                part.of(self._velocities).zero_()
        self._has_restarted = True
        super()._restart_from(replica, starts)

    def _read_into(self, replica: Replica) -> None:
        super()._read_into(replica)
        (loaded,) = self.comm.allreduce_scalars([self._has_restarted], "the parameter server")
        self._has_restarted = False
        if 0 < loaded < self.comm.size and self.comm.rank == 0:
            session_logger.warning(
                f"only {loaded:.0f} of {self.comm.size} workers loaded or replaced their weights, "
                "so easgd has mixed the new weights with the old weights of the other workers. "
                "Load the weights on all workers."
            )

    def update(self, replica: Replica, step_input: StepInput) -> None:
        self._beta = self.options.server_rate(self.options.alpha, step_input.epoch)
        before = []
        if self._velocities:
            before = [vector.clone() for vector in replica.parameters]
        self.local_step(replica, step_input)
        if step_input.samples:
            for v, old, vector in zip(self._velocities, before, replica.parameters, strict=False):
                # The optimizer has moved the weights by -eta g, which is vector - old.
                v.mul_(self.options.momentum).add_(vector).sub_(old)
                vector.add_(v, alpha=self.options.momentum)
        self.recorder.end("calc")

    def exchange_with_server(self, number: int, vector: torch.Tensor) -> None:
        own = vector.numpy()
        velocity = self._velocities[number].cpu() if self._velocities else None
        momentum = self.options.momentum
        alpha = own.dtype.type(-self.options.alpha)
        beta = self._beta
        scratch = np.empty(_CHUNK_ELEMENTS, dtype=own.dtype)
        squares = np.zeros(2)  # The squared norms of x_i - c and of x_i.

        def push(place: slice) -> Array:
            if velocity is None:
                return own[place]
            # The force acts on x, and the replica holds y = x + delta v.
            x: Array = own[place] - momentum * velocity[place].to(vector.dtype).numpy()
            return x

        def pull(place: slice, difference: Array) -> None:
            squares[:] += pull_worker_(own[place], difference, alpha)

        def fused(place: slice, center: Array) -> None:
            squares[:] += exchange_(own[place], center, alpha, own.dtype.type(beta), scratch)

        if velocity is None:
            self.push_pull(number, [beta], push, pull, fused)
        else:
            # The fused loop does not support momentum.
            self.push_pull(number, [beta], push, pull)
        if squares[1] > 0:
            self.recorder.note("consensus_distance", math.sqrt(squares[0] / squares[1]))

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "velocities": list(self._velocities)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        # The lengths may differ, because a resumed run may have another `momentum`.
        for velocity, saved in zip(self._velocities, state["velocities"], strict=False):
            velocity.copy_(saved)


class EASGDSync(Periodic):
    """Synchronous elastic averaging SGD, in which each worker keeps a copy of the center model."""

    options_type = EASGDSyncOptions
    options: EASGDSyncOptions
    _looks_before_update = False

    def start(self, replica: Replica) -> None:
        super().start(replica)
        self.adopt(replica)
        allocate = self.exchange.route.allocate
        self._means = [allocate(v.numel(), v.dtype, v.device) for v in replica.parameters]

    def step(self, replica: Replica, step_input: StepInput) -> StepResult:
        n = self.comm.size
        self._rate = n * self.options.server_rate(1 / n, step_input.epoch)
        return super().step(replica, step_input)

    def adopt(self, replica: Replica) -> None:
        self._center = [vector.clone() for vector in replica.parameters]

    def round(self, replica: Replica, weight: float | None) -> None:
        """Move the workers' weights and the center variable toward each other.

        The center becomes c + n beta (mean - c). The mean is weighted only if `--shares` is set.
        """
        for mean, vector in zip(self._means, replica.parameters, strict=True):
            mean.copy_(vector)
        self.average(self._means, self._own_weight)
        for mean, center, vector in zip(self._means, self._center, replica.parameters, strict=True):
            vector.sub_(vector - center, alpha=self.options.alpha)
            center.add_(mean - center, alpha=self._rate)

    @contextmanager
    def consensus(self, replica: Replica) -> Iterator[None]:
        """Temporarily load the center variable (the shared weights) into the model."""
        with restored(replica, replica.parameters) as own:
            for vector, center in zip(replica.parameters, self._center, strict=True):
                vector.copy_(center)
            replica.publish_parameters()
            self._worker_means.note_distance(replica.parameters, own, "the consensus distance")
            # The center variable has no buffers, so those are averaged over the workers.
            with self._worker_means.mean(replica, ()):
                yield

    def common_state(self) -> Sequence[torch.Tensor]:
        return self._center
