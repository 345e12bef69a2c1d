"""The comparison of a sample of the weights, with two workers in one thread."""

import copy
import re

import pytest
import torch
from thread_communicator import thread_comms
from torch import nn

from arignote.drop_in.checks import weight_check
from arignote.drop_in.checks.weight_check import Mail, WeightCheck


def nothing(*_):
    pass


@pytest.fixture
def lines_of(monkeypatch):
    """Return a function that trains; its arguments change the weights of worker 1."""

    def lines_of(steps, between=nothing, in_pass=nothing, dtype=torch.float32, **options):
        lines = []
        monkeypatch.setattr(weight_check, "say", lines.append)
        torch.manual_seed(0)
        first = nn.Sequential(nn.Linear(70, 90), nn.Linear(90, 1)).to(dtype).requires_grad_(False)
        models, names = (first, copy.deepcopy(first)), dict(first.named_parameters())
        mails = [Mail(comm) for comm in thread_comms(2, hosts="ab")]
        checks = [
            WeightCheck("M", model, names, [0, 1], mail, **options)
            for model, mail in zip(models, mails, strict=True)
        ]
        for step in range(1, steps + 1):
            between(step, models[1])
            before = copy.deepcopy(models[1].state_dict())
            in_pass(step, models[1])
            for check in checks:
                check.on_pass()
            models[1].load_state_dict(before)
            if not options:
                for ours, theirs in zip(*(one.parameters() for one in models), strict=True):
                    update = 0.01 * torch.randn_like(ours)
                    ours += update
                    # Another kind of GPU has rounded Muon's products differently.
                    theirs += update * (1 + 0.02 * torch.randn_like(ours))
            for mail in mails:
                mail.after_step()
        mails[0].at_end()
        assert not any(mails[0].arrived.values())
        return lines

    return lines_of


def shift_at(*steps, by=0.1):
    return lambda step, model: step in steps and model[1].bias.add_(by)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_unlike_rounding_is_no_difference(lines_of, dtype):
    assert lines_of(70, dtype=dtype) == []


def test_weights_may_differ_within_a_pass(lines_of):
    assert lines_of(9, in_pass=shift_at(*range(10))) == []


@pytest.mark.parametrize(
    ("step", "steps", "since"),
    [
        (1, 2, "the start"),
        (2, 5, "some point between steps 2 and 3"),
        (11, 70, "some point between steps 8 and 15"),
    ],
)
def test_one_line_says_where_and_since_when(lines_of, step, steps, since):
    (line,) = lines_of(steps, shift_at(step))
    assert f"between worker 0 on a and worker 1 on b (in 1.bias, since {since})," in line
    assert "qsgd" not in line  # The user may have chosen auto.


def test_a_long_run_is_still_checked(lines_of):
    (line,) = lines_of(770, shift_at(600, by=1))
    assert "steps 512 and 767" in line


def test_frozen_weights_count_only_if_they_were_equal(lines_of):
    assert lines_of(9, shift_at(1, 3), are_frozen=True) == []
    (line,) = lines_of(9, shift_at(3, by=1e-4), are_frozen=True)
    assert re.search("frozen weights .* 1.bias, since .* steps 2 and 3\\), .*qsgd instead", line)
