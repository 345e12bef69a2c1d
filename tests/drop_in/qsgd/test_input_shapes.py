"""Whether `auto` expects a later batch to need more memory than the first batches."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from arignote.drop_in.auto.input_shapes import InputShapes
from arignote.drop_in.checks import inputs


@pytest.mark.parametrize(
    ("batch_of", "may_vary"),
    [
        (lambda step: {"x": torch.ones(2, 8), "step": step}, False),
        (lambda step: {"x": torch.ones(2, 8 + (step == 1))}, True),
        (lambda step: [torch.ones(3)] * (1 + step), True),
        (lambda step: ["word " * step], True),
        (lambda step: SimpleNamespace(), True),
    ],
    ids=["constant", "padded", "a list", "text", "unknown"],
)
def test_the_shapes_of_passes_with_gradients_are_compared(batch_of, may_vary):
    shapes, model = InputShapes(), nn.Module()
    shapes.watch_wrappers()

    def forward(batch):
        inputs.report_inputs(model, batch)

    assert shapes.may_vary, "nothing is known yet"
    for step in range(3):
        forward(batch_of(step))
        with torch.no_grad():
            forward(torch.ones(99))
    shapes.close()
    forward(torch.ones(99))
    assert shapes.may_vary == may_vary
