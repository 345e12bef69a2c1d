"""Reimplement the `trickle` update formulas of earlier releases, for compatibility tests.

Releases 0.3.0 and 0.4.0 used a single step scale s (the stretch) for the whole model.

    0.3.0   u_i <- (1 - 0.4 / sqrt(G)) u_i + s d_i        where d_i includes the weight decay
    0.4.0   u_i <- u_i + s d_i - clip(k u_i, -4 |d_i|, 4 |d_i|)
    0.5.0   the same with a stretch for each tensor; U is infinite with two workers too
    0.6.0   the last one without a look-ahead; up to here, a message was c Q(u_i) (the overshoot)

With its formula in place of today's, a stored run must reach the weights of its release.
"""

from __future__ import annotations

import itertools
import math
from contextlib import ExitStack, contextmanager
from functools import partial
from unittest.mock import patch

import numpy as np
import torch

from arignote.rules.trickle import (
    coefficients,
    origins,
    step,
    stored_messages,
    weight_decay,
    weights,
)
from arignote.rules.trickle.coefficients import Coefficients, Ratios, disagreement_for
from arignote.rules.trickle.passes import tables, with_torch
from arignote.rules.trickle.passes.base import DECAY_LIMIT

_SAMPLES = 512


@contextmanager
def formula(version):
    """Patch `trickle` to use an earlier release's update formula, with today's I/O code."""
    if version not in ("3-0.3.0", "3-0.4.0", "3-0.5.0", "3-0.6.0"):
        yield
        return
    is_first = version == "3-0.3.0"
    patches = [
        (tables, "can_address", lambda *_: False),
        (with_torch, "change_of", partial(_change_of, is_first=is_first)),
    ]
    if version < "3-0.5.0":
        patches += [
            (step, "coefficients_of", lambda *given, **_: _coefficients(*given, is_first)),
            (weights, "sampled_elements", _sampled_elements),
            (stored_messages, "load", partial(_load, stored_messages.load)),
        ]
    else:
        patches += [(step, "coefficients_of", partial(_with_overshoot, step.coefficients_of))]
    if version == "3-0.5.0":
        patches += [(step, "caution_for", lambda *_: math.inf)]
    if is_first:
        patches += [
            (weight_decay, "rate_of", lambda *_: 0.0),
            (origins, "is_known", lambda _: False),
        ]
    with ExitStack() as stack:
        for one in patches:
            stack.enter_context(patch.object(*one))
        yield


def _overshoot(one_in):
    """Return the factor by which old releases scaled messages, passed as `Coefficients.ahead`."""
    return 2 - 2 / math.sqrt(one_in)


def _with_overshoot(todays, rule, state, replica, *, is_due):
    overshoot = min(_overshoot(state.weights.amount.one_in), 2 if replica.normalizes_steps else 1.5)
    return todays(rule, state, replica, is_due=is_due)._replace(ahead=overshoot)


def _sampled_elements(lengths):
    stride = math.ceil(sum(lengths) / _SAMPLES) | 1
    firsts = itertools.accumulate(lengths, initial=0)
    return [range(-first % stride, n, stride) for n, first in zip(lengths, firsts, strict=False)]


def _load(load, transport, state):
    load(transport, state)
    for gather, messages in zip(transport.in_flight, state["flights"], strict=True):
        room = gather.samples
        stored = messages[: len(room), 4 : 4 + 2 * room.shape[1]]
        room.copy_(stored.contiguous().view(torch.bfloat16))


def _coefficients(rule, state, replica, is_first):
    transport = rule._transport
    samples = transport.in_flight[0].samples.float().numpy()
    whole = Ratios([range(samples.shape[1])])
    whole.note(samples, transport.shares)
    (ratio,) = whole.estimate(transport.shares)
    stretch = math.sqrt(state.ratios.typical)
    if replica.normalizes_steps:
        state.ratios.typical = ratio
        rule.recorder.note("stretch", math.sqrt(ratio))
    disagreement = 1.0 if is_first else disagreement_for(ratio, transport.shares)
    one_in = rule._weights.amount.one_in
    decay = coefficients.residual_decay_for(one_in, disagreement, math.inf)
    return Coefficients(stretch, decay, _overshoot(one_in))


def _change_of(residual, step, common, blocks, chunk, coefficients, *, is_first):
    rows = blocks.messages.rows
    for row in rows.own:
        blocks.add_(row, -1.0, residual)
    decay = coefficients.residual_decay * residual
    if not is_first:
        decay.clamp_(-DECAY_LIMIT * step.abs(), DECAY_LIMIT * step.abs())
    change = chunk.scale_(step.clone(), np.float32(coefficients.stretch) - 1) - decay
    candidates = residual + step + change
    overshoot = max(1.0, float(coefficients.ahead[0]))
    if overshoot > 1:
        # An element was not sent again while it was in flight.
        for row in rows.own:
            number = blocks._read.index(row)
            candidates[blocks._places[number][blocks._multiples[number] != 0]] = 0
    blocks.encode(candidates)
    scales, band_bits = blocks._scales[rows.new], blocks.messages.code.band_bits
    bands = scales.view(torch.int32) & band_bits
    scales.mul_(overshoot).view(torch.int32).bitwise_and_(~band_bits).bitwise_or_(bands)
    if rows.arrived:
        for row, share in zip(rows.arrived, blocks.messages.shares, strict=True):
            blocks.add_(row, share, common, change)
        blocks.add_(rows.own[0], -1.0, change)
    return change
