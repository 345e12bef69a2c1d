"""Detect FSDP shards that diverge between hosts, and reset them to the first host's values.

This applies to `bsp` and `qsgd`. Plain FSDP has one copy of each weight, so a script may
legitimately modify it with per-worker random numbers, as stochastic rounding does.
"""

from __future__ import annotations

import functools
import math
import weakref
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from arignote.base.internals.fsdp import local_tensors
from arignote.base.rule_names import rule_option
from arignote.comm.base import Communicator, ScalarsRequest
from arignote.drop_in.fsdp import hosts
from arignote.drop_in.fsdp.shards import Shard
from arignote.drop_in.unsupported import stop
from arignote.exchange.buffer_mean import all_equal
from arignote.rules.first_values import broadcast_differing_
from arignote.session.drift import DriftCheck
from arignote.session.entry_point import Advice

_PATIENCE = 8
"""Small drift is corrected once per this many steps, adding 1/8 to the traffic in one direction."""
_STRICTER = 32
"""When a correction is due, the tolerance is 1/16 of the weights' precision instead of twice it.
`stochastic_rounding` in tests/drop_in/fsdp bounds the drift that these two numbers leave."""
_STALE = 16
"""After this many backward passes with no optimizer step, assume that weights change manually."""
_WHAT = "the comparison of the hosts' shards"


class ShardDrift(DriftCheck):
    """A drift check that resynchronizes diverged weights instead of stopping the run.

    Differing step counts or optimizer settings are still errors.
    """

    def __init__(self, replaced: DriftCheck) -> None:
        vars(self).update(vars(replaced))
        self._mended_at = -math.inf

    @property
    def has_mended(self) -> bool:
        """Whether this worker's shards have ever been resynchronized between hosts."""
        return math.isfinite(self._mended_at)

    def _tolerance(self, rounding: float) -> float:
        is_due = self._step - self._mended_at >= _PATIENCE
        return super()._tolerance(rounding / _STRICTER if is_due else rounding)

    def _compare_weights(self, comm: Communicator, why: str = "") -> None:
        weights = [parameter.data for parameter in self._parameters]
        if broadcast_differing_(weights, comm, "the broadcast of shards that have drifted apart"):
            self._mended_at = self._step


class DriftReport:
    """Warns once if any worker's shards had to be resynchronized between hosts."""

    def __init__(self) -> None:
        self._is_known = False
        """Whether the drift has already been reported to all workers on this host."""

    def after_pass(self, *, has_mended: bool) -> None:
        """Warn if any shard was resynchronized. All ranks of the first host must call this."""
        grid = hosts.grid()
        if self._is_known or grid.peers.rank > 0:
            return
        if grid.host.allreduce_scalars([has_mended], _WHAT)[0]:
            self._is_known = True
            _mention_drift()


class _Watched:
    """Tracks drift in the shards that one optimizer updates, or in a model without an optimizer.

    It keeps no strong references between calls, because the script may want to free the memory. It
    cannot reference parameters weakly either, because `Module.to` could then not swap them.
    """

    def __init__(self, owners: Sequence[Optimizer | Shard]) -> None:
        self._owners = [weakref.ref(owner) for owner in owners]
        self._optimizers: list[Optimizer] = []
        advice = Advice(
            start="fully_shard",
            rule_option=rule_option("{}"),
            mean_of_loss="an all_reduce of the loss",
            sharding="a DistributedSampler",
            rank="rank",
            without_drift_check=f"without {rule_option()}, FSDP keeps only one copy of each weight",
        )
        self.drift = ShardDrift(DriftCheck(nn.Module(), self._optimizers, advice))
        self._updates = 0

    def take(self) -> None:
        """Compute fingerprints of the shards after a weight update."""
        self._updates += 1
        with self._held() as shards:
            self.drift.take(shards, self._updates)

    def check(self, sums: Sequence[float], peers: Communicator) -> None:
        """Compare the shards between hosts, given the all-reduced fingerprints in `sums`."""
        with self._held():
            self.drift.check(sums, peers)

    @contextmanager
    def _held(self) -> Iterator[list[Tensor]]:
        owners = [owner for reference in self._owners if (owner := reference()) is not None]
        parts = local_tensors([parameter for owner in owners for parameter in _trained_by(owner)])
        # A worker may have only empty shards.
        shards = list(filter(Tensor.numel, parts)) or [torch.zeros(1, device="cpu")]
        self._optimizers[:] = [owner for owner in owners if isinstance(owner, Optimizer)]
        self.drift.follow(shards)
        try:
            yield shards
        finally:
            self.drift.follow(())
            self._optimizers.clear()


def _trained_by(owner: Optimizer | Shard) -> list[Tensor]:
    if isinstance(owner, Shard):
        parameters = [owner.parameter()]
    else:
        parameters = [parameter for group in owner.param_groups for parameter in group["params"]]
    return [
        parameter
        for parameter in parameters
        if parameter.requires_grad and hosts.is_ours(parameter)
    ]


class _Sent(NamedTuple):
    position: ScalarsRequest
    fingerprints: dict[_Watched, ScalarsRequest]


class Comparison:
    """Checks that the hosts' shards and step counts stay in sync under `qsgd`.

    The fingerprints are sent with the first gradients of a backward pass, to hide their latency.
    """

    def __init__(self) -> None:
        self._peers = hosts.grid().peers.split(0)
        self._report = DriftReport()
        self.has_mended = False
        self._watched = weakref.WeakKeyDictionary[Optimizer | Shard, _Watched]()
        self._updated: dict[_Watched, None] = {}
        """The trackers whose fingerprints have not been sent yet."""
        self._sent: _Sent | None = None
        self._steps = 0
        self._passes_since_step = 0
        self._units = 0
        """A checksum of the names of the gradients that have been sent between hosts."""

    def after_step(self, optimizer: Optimizer) -> None:
        """Count an optimizer step and fingerprint its shards, if it updates sharded parameters."""
        if _trained_by(optimizer):
            self._steps += 1
            self._passes_since_step = 0
            self._take([optimizer])

    def _take(self, owners: Sequence[Optimizer | Shard]) -> None:
        watched = self._watched.get(owners[0])
        if watched is None:
            watched = self._watched[owners[0]] = _Watched(owners)
        watched.take()
        self._updated[watched] = None

    def note_unit(self, names: object) -> None:
        """Record which gradients are about to be sent, and start the comparison once per pass."""
        if self._sent is None:
            self._peers.timeout_seconds = hosts.grid().everyone.timeout_seconds
            # `all_equal` needs an integer below 2**20.
            steps, units = self._steps % (1 << 20), self._units % (1 << 20)
            send = self._peers.iallreduce_scalars
            position = send([steps, steps**2, units, units**2])
            fingerprints = {watch: send(watch.drift.numbers(0, 0)) for watch in self._updated}
            self._sent = _Sent(position, fingerprints)
            self._updated.clear()
        self._units = zlib.crc32(repr(names).encode(), self._units)

    def end_pass(self, shards: Sequence[Shard]) -> None:
        """Resynchronize diverged shards after a backward pass. All ranks must call this.

        Raises:
            UserError: the hosts differ in their step counts or optimizer settings.
        """
        sent, self._sent = self._sent, None
        if sent is not None:
            self._check(sent)
        self._report.after_pass(has_mended=self.has_mended)
        self._passes_since_step += 1
        if self._passes_since_step > _STALE:
            self._take(shards)

    def _check(self, sent: _Sent) -> None:
        # Check the step counts first: if they differ, so may the number of fingerprints.
        steps, steps_squared, units, units_squared = sent.position.wait(_WHAT)
        if not all_equal(steps, steps_squared, self._peers.size):
            stop(
                f"the workers are out of sync: this host has taken {self._steps:,} optimizer "
                "steps, but another host has taken a different number. Decide whether to skip a "
                "step from a value that is the same on all workers, such as the all-reduced loss."
            )
        if not all_equal(units, units_squared, self._peers.size):
            stop(
                "a parameter received a gradient on some hosts but not on others. Make sure that "
                "all hosts run the same layers in every step."
            )
        for watched, request in sent.fingerprints.items():
            watched.check(request.wait(_WHAT).tolist(), self._peers)
            self.has_mended |= watched.drift.has_mended


@functools.cache
def _mention_drift() -> None:
    hosts.say(
        "the FSDP shards keep diverging between hosts, because the script modifies weights or "
        "gradients with values or random numbers that differ between workers (as in stochastic "
        "rounding). Each time, Arignote copies the first host's shards over the network. To avoid "
        "this traffic, use the same random seed for these operations on all hosts."
    )
