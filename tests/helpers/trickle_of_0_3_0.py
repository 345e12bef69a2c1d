"""The formula of trickle in 0.3.0, in which the whole residual faded:

    u_i <- (1 - 0.4 / sqrt(G)) u_i + s d_i        where d_i includes the weight decay

With it in place of today's, a stored run of 0.3.0 must reach the weights of that release.
"""

from __future__ import annotations

from contextlib import contextmanager
from unittest.mock import patch

from arignote.rules import trickle
from arignote.rules.trickle import origins, weight_decay
from arignote.rules.trickle.passes import tables, with_torch


@contextmanager
def formula():
    """Let trickle step as in 0.3.0. It still loads its state and sends its messages as today."""
    with (
        patch.object(trickle, "disagreement_for", lambda *_: 1.0),
        patch.object(weight_decay, "rate_of", lambda *_: 0.0),
        patch.object(origins, "_is_known", lambda _: False),
        patch.object(tables, "can_address", lambda *_: False),
        patch.object(with_torch, "change_of", _change_of),
    ):
        yield


def _change_of(residual, step, common, blocks, coefficients):
    slots = blocks.messages.slots
    for slot in slots.own:
        blocks.add_(slot, -1.0, residual)
    change = (coefficients.stretch - 1) * step - coefficients.residual_decay * residual
    candidates = residual + step + change
    if coefficients.overshoot > 1:
        for slot in slots.own:
            blocks.mask_(slot, candidates)
    blocks.encode(candidates, coefficients.overshoot)
    if slots.arrived:
        for slot, share in zip(slots.arrived, blocks.messages.shares, strict=True):
            blocks.add_(slot, share, common, change)
        blocks.add_(slots.own[0], -1.0, change)
    return change
