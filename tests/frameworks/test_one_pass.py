"""An update of whole parameters in one pass gives torch's weights and state."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from torch.optim import SGD, Adam, AdamW

from arignote.frameworks import one_pass


@pytest.mark.parametrize(
    ("kind", "dtype", "is_ours"),
    [
        (SGD, torch.float32, True),
        (partial(SGD, momentum=0.9, nesterov=True), torch.float32, True),
        (Adam, torch.float64, True),
        (AdamW, torch.float32, True),
        (AdamW, torch.bfloat16, False),
        (partial(Adam, amsgrad=True), torch.float32, False),
    ],
)
def test_the_bits_of_torch(kind, dtype, is_ours):
    def train(step):
        random = partial(torch.randn, generator=torch.Generator().manual_seed(0), dtype=dtype)
        unused, *weights = map(random, [(2,), (one_pass.MIN_ELEMENTS // 7, 7), (5, 3, 3), ()])
        optimizer, calls = kind([unused, *weights], lr=0.1, weight_decay=0.01), []
        if is_ours and not one_pass.supports(optimizer):
            pytest.skip("this processor rounds differently")
        optimizer.register_step_pre_hook(lambda *_: calls.append("step"))
        for _ in range(3):
            for weight in weights:
                weight.grad = random(weight.shape)
            step(optimizer)
        return [unused, weights, optimizer.state_dict()["state"]], calls

    (ours, calls), (theirs, _) = train(one_pass.step), train(lambda optimizer: optimizer.step())
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)
    assert (not calls) == is_ours
