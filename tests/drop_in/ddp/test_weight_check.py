"""The comparison of a sample of the frozen weights, with two workers in one thread."""

import copy
import re

import pytest
import torch
from thread_communicator import thread_comms
from torch import nn

from arignote.base.errors import UserError
from arignote.drop_in.checks import weight_check
from arignote.drop_in.checks.weight_check import FrozenCheck, Mail


@pytest.fixture
def lines_of(monkeypatch):
    """Return a function that runs `steps` passes, and shifts a weight of worker 1 in `shifts`."""

    def lines_of(steps, *shifts):
        lines = []
        monkeypatch.setattr(weight_check, "say", lines.append)
        torch.manual_seed(0)
        first = nn.Sequential(nn.Linear(70, 90), nn.Linear(90, 1)).requires_grad_(False)
        models, names = (first, copy.deepcopy(first)), dict(first.named_parameters())
        checks = [
            FrozenCheck("M", model, names, [0, 1], Mail(comm))
            for model, comm in zip(models, thread_comms(2, hosts="ab"), strict=True)
        ]
        for step in range(1, steps + 1):
            if step in shifts:
                models[1][1].bias.add_(1e-4)
            for check in checks:
                check.on_pass()
        return lines

    return lines_of


def test_frozen_weights_count_only_if_they_were_equal(lines_of):
    assert lines_of(9, 1, 3) == []
    (line,) = lines_of(9, 3)
    assert "between worker 0 on a and worker 1 on b" in line
    assert re.search("frozen weights .* 1.bias, since .* steps 2 and 3\\), .*qsgd instead", line)


def test_under_auto_a_divergence_late_in_a_short_run_is_an_error(lines_of, monkeypatch):
    monkeypatch.setenv("ARIGNOTE_RULE", "auto")
    with pytest.raises(UserError, match=r"1\.bias, .* training a different model, .*qsgd instead"):
        lines_of(55, 40)


def test_a_long_run_is_still_checked(lines_of):
    (line,) = lines_of(770, 600)
    assert "steps 512 and 767" in line
