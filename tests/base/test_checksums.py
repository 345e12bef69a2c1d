"""A checksum depends on a tensor's values, and not on how they are stored."""

import pytest
import torch
from lazy_gradients import LAZY_GRADIENTS

from arignote.base.checksums import checksum_of


@pytest.mark.parametrize(("make", "value"), LAZY_GRADIENTS)
def test_a_lazy_gradient_has_the_checksum_of_its_values(make, value):
    weight = torch.ones(8, requires_grad=True)
    assert checksum_of([make(weight)]) == checksum_of([torch.full_like(weight, value)])
