"""ASGD: workers asynchronously push their updates to a parameter server and pull its weights.

Each worker does this independently after every tau-th step:

    D = x_i - b_i,    c <- c + s D,    x_i, b_i <- c

    x_i  a worker's weights                                    replica.parameters
    b_i  what this worker pulled last                          self._pulled
    c    the server's weights                                  what is validated and saved
    tau  steps of a worker between its pushes                  options.period
    s    1, or 1/(1 + others' updates since the last pull)     options.staleness

This is Downpour SGD (Dean et al., NIPS 2012). D is the sum of the worker's local updates, from any
optimizer, and momentum stays local. The factor s follows Zhang et al., arXiv 1511.05950, who divide
by the staleness and also count it from 1.

`compensation` is DC-ASGD (Zheng et al., arXiv 1609.08326, equation 10 and section 4). It corrects
an update for how far the server has moved meanwhile, with g = -D / eta as the gradient:

    c <- c + s D - eta lambda g*g*(c - b_i)
    adaptive: lambda / sqrt(MS + 1e-7) replaces lambda, where MS <- m MS + (1 - m) g*g

    eta     the worker's learning rate                         replica.learning_rate
    lambda  the strength of the correction                     options.strength
    m       the decay of the mean square MS                    options.decay

For this, the server also holds MS and a copy of every worker's b_i.

Unlike in Theano-MPI, the server adds D, instead of the worker. Theano-MPI also multiplied the
learning rate by the number of workers, which the setting `schedule.scaling` does here.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from arignote.base.errors import UserError
from arignote.base.jit import jit
from arignote.config.spec import Fraction, NonNegative, Period
from arignote.rules import replaced
from arignote.rules.base import RuleOptions, StepInput, host_of
from arignote.rules.parameter_server import ParameterServerRule

if TYPE_CHECKING:
    import torch

    from arignote.exchange.servers.base import ServerSide
    from arignote.exchange.vector_messages import Array
    from arignote.replica.base import Replica


class ASGDOptions(RuleOptions):
    """Options of the `asgd` rule (asynchronous SGD with a parameter server)."""

    asynchronous = True
    has_servers = True

    period: Period = 1
    """The number of steps that a worker takes between exchanges with the parameter server."""
    staleness: Literal["ignore", "divide"] = "divide"
    """How to treat stale updates. `divide` divides an update by 1 plus the number of updates that
    other workers have made since this worker's previous update. `ignore` applies it unscaled."""
    compensation: Literal["none", "constant", "adaptive"] = "none"
    """Whether to correct stale updates with the delay compensation of DC-ASGD. `constant` uses
    `strength` as it is, and `adaptive` divides `strength` by the root mean square of the
    gradient."""
    strength: NonNegative = 0.04
    """The strength of the delay compensation (lambda in the DC-ASGD paper)."""
    decay: Fraction = 0.95
    """The decay rate of the running mean of squared gradients that adaptive compensation uses (m in
    the DC-ASGD paper)."""


@jit
def push_(payload: Array, weights: Array, share: float) -> None:
    """Add `share * payload` to `weights` in place, and copy the new weights into `payload`."""
    for i in range(payload.size):
        weights[i] += share * payload[i]
        payload[i] = weights[i]


class Push:
    """The server-side ASGD update, which adds a worker's update to the server's weights.

    With delay compensation, its state is the mean square MS (if adaptive) and each worker's b_i.
    """

    loops: Sequence[Any] = (push_,)

    def __init__(self, options: ASGDOptions) -> None:
        self._options = options

    def state_rows(self, workers: int) -> int:
        if self._options.compensation == "none":
            return 0
        if self._options.compensation == "adaptive":
            return 1 + workers
        return workers

    def server_update(
        self,
        payload: Array,
        weights: Array,
        state: Array,
        numbers: Sequence[float],
        staleness: int,
        round_trip: Callable[[], None] | None,
    ) -> None:
        """Add the worker's update in `payload` to `weights`, and copy the result into `payload`.

        Args:
            numbers: with compensation, the learning rate and the row of `state` that holds b_i. An
                optional third number is the staleness accumulated before the run was resumed.
        """
        if len(numbers) > 2:
            staleness += int(numbers[2])
        # Scalars get the dtype of the weights, so that no operation is rounded in a wider one.
        number = weights.dtype.type
        share = number(1)
        if self._options.staleness == "divide":
            share = number(1 / (1 + staleness))
        if self._options.compensation == "none":
            push_(payload, weights, share)
            return
        rate = numbers[0]
        pulled = state[int(numbers[1])]
        move = share * payload
        if rate > 0:
            # With g = -D / eta, eta lambda g*g is (lambda / eta) D*D.
            factor = number(self._options.strength / rate)
            if self._options.compensation == "adaptive":
                squares = state[0]
                decay = number(self._options.decay)
                squares *= decay
                squares += (number(1) - decay) * (payload / number(rate)) ** 2
                factor = factor / np.sqrt(squares + number(1e-7))
            move -= factor * payload * payload * (weights - pulled)
        weights += move
        payload[:] = weights
        if round_trip is not None:
            # The worker receives rounded weights.
            round_trip()
        pulled[:] = payload
        # The reply is encoded again when it is sent, so it starts from the exact weights.
        payload[:] = weights


class ASGD(ParameterServerRule):
    """Asynchronous SGD with a parameter server."""

    name = "asgd"
    options_type = ASGDOptions
    options: ASGDOptions

    @staticmethod
    def server_side(options: Any) -> ServerSide:
        return Push(options)

    def start(self, replica: Replica) -> None:
        """Connect to the parameter server and initialize its weights. All ranks must call this.

        Raises:
            UserError: delay compensation is enabled, but the model exposes no learning rate.
        """
        if self.options.compensation != "none" and math.isnan(replica.learning_rate):
            raise UserError(
                "asgd:compensation needs the learning rate, but this model does not expose one. "
                "Set compensation=none."
            )
        self._adaptive = self.options.compensation == "adaptive"
        self._row = int(self._adaptive) + self.comm.rank
        """The row of the server's state that holds this worker's b_i."""
        super().start(replica)

    def adopt(self, replica: Replica) -> None:
        self._pulled = [host_of(vector).clone() for vector in replica.parameters]
        self._write_pulled()
        self._seen = [0] * len(self._pulled)
        """For each vector, the server's update count right after this worker's last push."""
        self._carried = self._seen.copy()
        """For each vector, the staleness from before a resume, which the next push reports."""
        super().adopt(replica)

    def _restart_from(self, replica: Replica, starts: replaced.Values) -> None:
        replaced.write(self._pulled, starts)
        self._write_pulled()
        super()._restart_from(replica, starts)

    def _write_pulled(self) -> None:
        if self.options.compensation != "none":
            for server, pulled in zip(self._servers, self._pulled, strict=False):
                # Row 0 holds the server's weights, and its state follows.
                server.write(pulled, 1 + self._row)

    def update(self, replica: Replica, step_input: StepInput) -> None:
        self._numbers = []
        if self.options.compensation != "none":
            self._numbers = [replica.learning_rate, self._row]
        super().update(replica, step_input)

    def exchange_with_server(self, number: int, vector: torch.Tensor) -> None:
        own = vector.numpy()
        pulled = self._pulled[number].numpy()

        def push(place: slice) -> Array:
            # In place, because the reply replaces these weights.
            own[place] -= pulled[place]
            return own[place]

        def pull(place: slice, weights: Array) -> None:
            own[place] = weights
            pulled[place] = weights

        carried = self._carried[number]
        self._carried[number] = 0
        numbers = self._numbers
        if carried:
            # The server expects the carried staleness as the third number.
            first_two = numbers or [0, 0]
            numbers = [*first_two, carried]
        staleness = self.push_pull(number, numbers, push, pull)
        self._seen[number] += 1 + staleness

    def state_dict(self) -> dict[str, Any]:
        squares = []
        if self._adaptive:
            squares = self._read(everywhere=False, row=1)
        everyone = self.comm.allgather_object(self._seen, "the staleness of the workers")
        # The worker that pushed last has seen all of the server's updates.
        staleness = [
            carried + max(seen) - seen[self.comm.rank]
            for carried, *seen in zip(self._carried, *everyone, strict=True)
        ]
        own = {"pulled": self._pulled, "squares": squares, "staleness": staleness}
        return {**super().state_dict(), **own}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for pulled, saved in zip(self._pulled, state["pulled"], strict=True):
            pulled.copy_(saved)
        self._carried = list(state.get("staleness", self._carried))
        self._write_pulled()
        self._write_squares(state)
        super().load_state_dict(state)

    def merge_state_dicts(self, states: Sequence[dict[str, Any]]) -> None:
        self._write_squares(states[0])
        super().merge_state_dicts(states)

    def _write_squares(self, state: dict[str, Any]) -> None:
        # The checkpoint has no mean squares if it was saved without adaptive compensation.
        if self._adaptive:
            self._write(state.get("squares", ()), row=1)
