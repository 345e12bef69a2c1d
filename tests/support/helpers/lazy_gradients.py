"""Gradients whose memory does not hold their values, as autograd can return them."""

import pytest
import torch


def _zeros(weight, offset=0):
    joined = torch.cat([weight.new_ones(offset), weight.flatten()])
    return torch.autograd.grad(joined.sgn().sum(), weight)[0]


LAZY_GRADIENTS = [
    pytest.param(_zeros, 0, id="no memory"),
    pytest.param(lambda weight: _zeros(weight, 64), 0, id="an offset into no memory"),
    pytest.param(lambda weight: torch._neg_view(torch.ones_like(weight)), -1, id="negated"),
]
"""A function that returns such a gradient for a weight, and the value of all of its elements."""
