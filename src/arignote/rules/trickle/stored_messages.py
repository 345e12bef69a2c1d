"""Save and load `trickle`'s in-flight messages in current and older checkpoint formats."""

from __future__ import annotations

from typing import Any

from arignote.base.lazy import torch
from arignote.rules.trickle.messages import HEADER_BYTES
from arignote.rules.trickle.transport import Transport

_OLD_SAMPLE_BYTES = 1024
"""Up to 0.4.0, the header ended with samples of the whole model, which are skipped on load."""


def state_of(transport: Transport, *, is_consensus: bool) -> dict[str, Any]:
    """Return the in-flight messages for a checkpoint.

    They are omitted if `is_consensus` is set, because the saved weights then include them.
    """
    in_flight = [] if is_consensus else transport.in_flight
    remainder = {}
    if transport.slices is not None and not is_consensus:
        remainder = transport.slices.state_dict()
    return {
        "remainder": remainder,
        "firsts": transport.firsts,
        "flights": [gather.encoded.clone() for gather in in_flight],
        "decay_rates": [gather.decay_rates.clone() for gather in in_flight],
        "step_samples": [gather.samples.clone() for gather in in_flight],
    }


def has_wide_codes(state: dict[str, Any]) -> bool:
    """Return whether a checkpoint uses the two-byte message encoding of releases up to 0.4.0."""
    return "step_samples" not in state and state["amount"][0] >= 128


def load(transport: Transport, state: dict[str, Any]) -> None:
    """Restore a checkpoint's in-flight messages into `transport`, which must be sized for them."""
    if transport.slices is not None and state["remainder"]:
        transport.slices.load_state_dict(state["remainder"])
    for number, messages in enumerate(state["flights"]):
        gather = transport.next_gather()
        if "step_samples" in state:
            gather.encoded.copy_(messages)
            gather.samples.copy_(state["step_samples"][number])
        else:
            parts = messages[:, :HEADER_BYTES], messages[:, HEADER_BYTES + _OLD_SAMPLE_BYTES :]
            gather.encoded.copy_(torch.cat(parts, 1))
        # The messages of 0.3.0 have the weight decay in their codes, so their rates stay 0.
        if "decay_rates" in state:
            gather.decay_rates.copy_(state["decay_rates"][number])
        # A stop request applied only to the run that saved the checkpoint.
        gather.stop[:] = 0
        gather.has_arrived = True
        transport.in_flight.append(gather)
