"""How the workers of `trickle` come to the same amount, and what they say about it."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from arignote.exchange.base import size_text
from arignote.rules.trickle import amount
from arignote.rules.trickle.amount import Amount

if TYPE_CHECKING:
    from arignote.comm.base import Communicator
    from arignote.rules.trickle.transport import Transport

_TOO_LITTLE = (
    " · that is so little that the loss may end far above that of bsp: accumulate gradients, "
    "because a longer step can send more"
)


class Choice:
    """The amount of a run, which is unknown during the trial steps.

    Args:
        given: the user's options; 0 leaves one open.
        bytes_for: returns the size of a message for a value of `one_in`.
    """

    def __init__(
        self, given: Amount, transport: Transport, bytes_for: Callable[[int], int]
    ) -> None:
        self._given = given
        self._transport = transport
        self._bytes_for = bytes_for
        self.amount: Amount | None = None
        self.announcement: dict[str, Any] = {}
        """What is to be said about the amount, as `Exchange.announcement`."""
        self.trial_steps = 0
        self._fastest_seconds = math.inf

    def note_trial_step(self, seconds: float) -> None:
        """Count a trial step; it takes infinitely long if its beginning was not seen."""
        self._fastest_seconds = min(self._fastest_seconds, seconds)
        self.trial_steps += 1

    @property
    def can_choose(self) -> bool:
        """Whether a step was timed, if one is needed. A process may resume after each step."""
        return math.isfinite(self._fastest_seconds) or all(self._given)

    def choose(self, comm: Communicator) -> Amount:
        """Fill in the options that the user has left open, alike on all workers; collective."""
        transport = self._transport
        given = self._given
        if all(given):
            return self._use(given, "as set")
        own_link = None
        if transport.uses_network:
            most_bytes = self._bytes_for(given.one_in or amount.LADDER[0])
            own_link = amount.measure(transport.gathers, most_bytes)
        found = comm.allgather_object([self._fastest_seconds, own_link], "trickle's choice")
        # The slowest worker sets the pace, and worker 0 is always among the senders.
        step_seconds = max(seconds for seconds, _ in found)
        link = amount.Link(*found[0][1])
        chosen = amount.choose(link, step_seconds, self._bytes_for, given)
        warning = ""
        if chosen.one_in > amount.SPARSEST and not given.one_in:
            warning = _TOO_LITTLE
        return self._use(chosen, _reason_for_choice(link, step_seconds, transport.senders), warning)

    def _use(self, chosen: Amount, reason: str, warning: str = "") -> Amount:
        self.amount = chosen
        sent = (self._transport.senders - 1) * self._bytes_for(chosen.one_in)
        message = (
            f"trickle:one_in={chosen.one_in},delay={chosen.delay} ({reason}) · worker 0 sends "
            f"{size_text(sent)} in a step{warning}"
        )
        self.announcement = {"message": message, "step_bytes": sent}
        return chosen

    def state_dict(self) -> dict[str, Any]:
        """Return this part of the rule's state."""
        trial_seconds = 0.0
        if self.amount is None and math.isfinite(self._fastest_seconds):
            trial_seconds = self._fastest_seconds
        return {
            "trial_steps": self.trial_steps,
            "trial_seconds": trial_seconds,
            "amount": list(self.amount or ()),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue with the stored amount, as far as the user's options leave it open."""
        self.trial_steps = int(state["trial_steps"])
        self._fastest_seconds = float(state.get("trial_seconds") or math.inf)
        if not state["amount"]:
            return
        stored = Amount(*state["amount"])
        wanted = Amount(self._given.one_in or stored.one_in, self._given.delay or stored.delay)
        self._use(wanted, "as when the run began" if wanted == stored else "as set")


def _reason_for_choice(link: amount.Link, step_seconds: float, senders: int) -> str:
    # In an all-gather, the link carries one message for each other sender.
    mbit = 8e-6 * link.bytes_per_second * (senders - 1)
    return (
        f"chosen for steps of {1e3 * step_seconds:,.0f} ms, about {mbit:,.0f} Mbit/s and "
        f"{1e3 * link.latency_seconds:,.0f} ms of latency"
    )
