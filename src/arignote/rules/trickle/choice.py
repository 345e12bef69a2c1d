"""Agree on `trickle`'s compression ratio and delay across workers, and report them to the user."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from arignote.base import wording
from arignote.base.accelerator import is_gpu
from arignote.base.step_numbers import step_number
from arignote.exchange.base import size_text
from arignote.rules.trickle import amount
from arignote.rules.trickle.amount import Amount
from arignote.rules.trickle.follower import Baseline, Follower, Timing

if TYPE_CHECKING:
    from arignote.comm.base import Communicator
    from arignote.rules.trickle.transport import Transport

_MOST_REPEATS = 10
_PRINTED_CHANGES = 10
"""After this many messages, a change is reported only once the step count has doubled."""
_FEWER_LINES = "Further changes will be reported less often."


class AmountTuner:
    """Selects and tracks a run's compression ratio and delay, based on timed initial steps.

    Args:
        given: the user's options, where 0 means automatic.
        slices: the value of the `slices` option.
        bytes_for: maps `one_in` and `is_sliced` to the bytes sent to each other sender.
    """

    def __init__(
        self,
        given: Amount,
        slices: str,
        transport: Transport,
        bytes_for: Callable[[int, bool], int],
    ) -> None:
        self._given = given
        self._transport = transport
        self._slices = slices
        self._bytes_for_layout = bytes_for
        self.is_sliced = slices == "on"
        """Whether the senders average in slices. This is decided once, with the first amount."""
        self.amount: Amount | None = None
        self.announcement: dict[str, Any] = {}
        """The status message about the amount, in the format of `Exchange.announcement`."""
        self.load: tuple[amount.GatherCost, int] | None = None
        """The network's cost model and the message size in bytes, if the network was measured."""
        self._repeats = 0
        self.trial_steps = 0
        self._fastest_seconds = math.inf
        self._follower: Follower | None = None
        self._printed_changes = 0
        self._last_printed_step = 0
        self._has_warned = False

    def _bytes_for(self, one_in: int) -> int:
        return self._bytes_of_host(one_in, self.is_sliced)

    def _bytes_of_host(self, one_in: int, is_sliced: bool) -> int:
        link = self._transport.shared_link
        # Estimate the host's total from the first worker, which has the largest shard.
        return self._bytes_for_layout(one_in, is_sliced) * (link.workers if link else 1)

    @property
    def _is_led(self) -> bool:
        link = self._transport.shared_link
        return link is not None and not link.leads

    @property
    def lags_leader(self) -> bool:
        """Whether this worker's settings differ from those chosen by its host's first worker."""
        link = self._transport.shared_link
        return link is not None and not link.leads and link.amount != self.amount

    def settle(self) -> None:
        """Publish the compression settings if this is the host's first worker, else adopt them."""
        link = self._transport.shared_link
        if link is not None and link.leads:
            link.amount = self.amount
            link.is_sliced = self.is_sliced
        elif link is not None:
            self.amount = link.amount
            self.is_sliced = link.is_sliced

    def _follow_from(self, chosen: Amount, link: amount.GatherCost, baseline: Baseline) -> None:
        self._follower = Follower(chosen, self._given, self._bytes_for, link, baseline)
        self.load = link, self._bytes_for(chosen.one_in)

    @property
    def follows_link(self) -> bool:
        """Whether the compression ratio or delay may still adapt to the network."""
        return self._follower is not None or self._is_led

    def note_trial_step(self, seconds: float) -> None:
        """Record the duration of an initial tuning step (infinity if it was not timed)."""
        self._fastest_seconds = min(self._fastest_seconds, seconds)
        self.trial_steps += 1

    @property
    def can_choose(self) -> bool:
        """Whether this worker has the timing it needs to choose the compression settings."""
        return (math.isfinite(self._fastest_seconds) or all(self._given)) and not self._is_led

    def choose(self, comm: Communicator) -> Amount | None:
        """Choose the compression settings that the user left unset. All ranks must call this.

        The network cannot be measured during a file transfer. In that case, return None and restart
        the trial, but only a few times, because its sparse messages hurt the loss. `Follower`
        corrects a wrong choice later.
        """
        transport = self._transport
        given = self._given
        if all(given):
            return self._use(given, "as configured")
        may_repeat = not given.one_in and self._repeats < _MOST_REPEATS
        repeats = transport.file_traffic.has_disturbed() and may_repeat
        if any(comm.allgather_object(repeats, "trickle's tuning")):
            self.trial_steps, self._repeats = 0, self._repeats + 1
            return None
        own_link = None
        if transport.uses_network:
            most_bytes = self._bytes_for(given.one_in or amount.DENSE)
            own_link = amount.measure(transport.gathers, most_bytes)
        own = [self._fastest_seconds, is_gpu(transport.device), own_link]
        seconds, has_gpu, links = zip(*comm.allgather_object(own, "trickle's tuning"), strict=True)
        # The slowest worker sets the pace, and worker 0 is always among the senders.
        step_seconds = max(seconds)
        senders = amount.Senders(transport.senders, all(has_gpu), self._slices)
        chosen, link = amount.plan(
            amount.GatherCost(*links[0]), step_seconds, self._bytes_of_host, given, senders
        )
        self.is_sliced = link.hops == 2
        self._follow_from(chosen, link, Baseline(step_seconds))
        reason = (
            f"tuned for a step time of {1e3 * step_seconds:,.0f} ms, a bandwidth of about "
            f"{self._rate_text(link)} and a latency of {1e3 * link.latency_seconds:,.0f} ms"
        )
        return self._use(chosen, reason, warns=self._warns_of(chosen))

    def follow(self, timing: Timing | None, step: int) -> Amount | None:
        """Record a step's timing, and return the new compression settings if they change."""
        if self._follower is None or timing is None:
            return None
        found = self._follower.observe(timing)
        if found is None:
            return None
        link, step_seconds = found
        chosen = self._follower.amount
        self.load = link, self._bytes_for(chosen.one_in)
        warns = self._warns_of(chosen)
        is_enough = self._printed_changes >= _PRINTED_CHANGES
        if is_enough and step < 2 * self._last_printed_step and not warns:
            self.amount = chosen
            self.announcement = {}
            return chosen
        self._printed_changes += 1
        self._last_printed_step = step
        remark = _FEWER_LINES if self._printed_changes == _PRINTED_CHANGES else ""
        reason = (
            f"retuned at step {step_number(step):,} for a step time of {1e3 * step_seconds:,.0f} "
            f"ms and a bandwidth of about {self._rate_text(link)}"
        )
        return self._use(chosen, reason, remark, warns=warns)

    def _rate_text(self, link: amount.GatherCost) -> str:
        # In an all-gather, the link carries one message for each other sender.
        mbit = 8e-6 * link.bytes_per_second * (self._transport.senders - 1)
        return f"{mbit:,.0f} Mbit/s" if mbit >= 1 else f"{mbit:.1g} Mbit/s"

    def _warns_of(self, chosen: Amount) -> bool:
        """Return whether to warn that the tuned compression ratio is too high (at most once)."""
        if self._has_warned or self._given.one_in or chosen.one_in <= amount.SPARSEST:
            return False
        self._has_warned = True
        return True

    def _use(self, chosen: Amount, reason: str, remark: str = "", *, warns: bool = False) -> Amount:
        self.amount = chosen
        sent = (self._transport.senders - 1) * self._bytes_for(chosen.one_in)
        spec = f"trickle:one_in={chosen.one_in},delay={chosen.delay}"
        if self.is_sliced:
            spec += ",slices=on"
        sender = "each host" if self._transport.shared_link else "worker 0"
        message = wording.trickle_sends(sender, size_text(sent), reason, remark, spec, warns=warns)
        self.announcement = {"message": message, "step_bytes": sent}
        return chosen

    def state_dict(self) -> dict[str, Any]:
        """Return the compression settings and tuning progress for a checkpoint."""
        trial_seconds = 0.0
        if self.amount is None and math.isfinite(self._fastest_seconds):
            trial_seconds = self._fastest_seconds
        timings = []
        densest = amount.DENSE
        if self._follower is not None:
            timings = [self._follower.link.latency_seconds, *self._follower.baseline]
            densest = self._follower.link.densest
        return {
            "trial_steps": self.trial_steps,
            "trial_seconds": trial_seconds,
            "amount": list(self.amount or ()),
            "timings": timings,
            "densest": densest,
            "is_sliced": self.is_sliced,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the compression settings from a checkpoint; explicit options override them."""
        self.trial_steps = int(state["trial_steps"])
        self._fastest_seconds = float(state.get("trial_seconds") or math.inf)
        if not state["amount"]:
            return
        if self._slices == "auto":
            self.is_sliced = bool(state.get("is_sliced"))
        stored = Amount(*state["amount"])
        wanted = Amount(self._given.one_in or stored.one_in, self._given.delay or stored.delay)
        self._use(wanted, "restored from the checkpoint" if wanted == stored else "as configured")
        # Checkpoints from 0.3.0 or with fixed options have no timings, and keep their amount.
        if state.get("timings") and not all(self._given):
            latency_seconds, *seconds = state["timings"]
            densest = int(state.get("densest", amount.DENSE))
            link = amount.GatherCost(latency_seconds, math.inf, 1 + self.is_sliced, densest)
            self._follow_from(wanted, link, Baseline(*seconds))
