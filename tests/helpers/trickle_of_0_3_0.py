"""The formula of trickle in 0.3.0, in which the whole residual faded:

    u_i <- (1 - 0.4 / sqrt(G)) u_i + s d_i        where d_i includes the weight decay

With it in place of today's, a stored run of 0.3.0 must reach the weights of that release.
"""

from __future__ import annotations

from contextlib import contextmanager
from unittest.mock import patch

import torch

from arignote.rules import trickle
from arignote.rules.trickle import weight_decay
from arignote.rules.trickle.code import Code


@contextmanager
def formula():
    """Let trickle step as in 0.3.0. It still loads its state and sends its messages as today."""
    with (
        patch.object(trickle, "disagreement_for", lambda *_: 1.0),
        patch.object(weight_decay, "rate_of", lambda *_: 0.0),
        patch.object(Code, "advance", _advance),
    ):
        yield


def _advance(code, number, vectors, buffer, slots, coefficients, shares):
    def decoded(row):
        values = torch.zeros_like(vectors.common)
        code.add_(values, number, buffer[row], 1.0)
        return values

    weights, before, common = vectors
    in_flight = [decoded(row) for row in slots.own]
    residual = (1 - coefficients.residual_decay) * (before - common - sum(in_flight))
    residual += coefficients.stretch * (weights - before)
    candidates = residual.clone()
    if coefficients.overshoot > 1:
        for message in in_flight:
            candidates[message != 0] = 0
    scales, codes = code._parts(buffer[slots.new], number, slice(0, len(weights)))
    code._encode(candidates, coefficients.overshoot, scales, codes)
    if slots.arrived:
        in_flight.pop(0)
        for row, share in zip(slots.arrived, shares, strict=True):
            common += share * decoded(row)
    weights.copy_(common + residual + sum(in_flight))
    before.copy_(weights)
