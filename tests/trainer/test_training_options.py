"""Whole runs with `train.mix`, random transforms and `server_decay`."""

from __future__ import annotations

import pytest
from rule_setup import make
from rule_setup import train as train_rule

from arignote.base.errors import UserError
from arignote.comm.serial import SerialCommunicator

MIXED = {
    "run.model": "digits-mlp",
    "run.data": "synthetic:3x8x8,10,train=53,validation=11",
    "train.augment": "resized-crop:scale=0.5+color-jitter+randaugment+mirror",
    "train.mix": "cutmix",
    "train.epochs": 2,
    "train.precision": "fp64",
    "train.batch_size": 8,
}


def test_mixed_runs_are_exact_with_workers_loaders_and_resume(train, relative_difference):
    one = train(1, MIXED | {"train.batch_size": 24}, folder="one")
    three = train(3, MIXED, folder="three")
    weights = [run.trainer.task.replica.named_tensors() for run in (one, three)]
    assert relative_difference(*weights) < 1e-12
    assert all(0 < event["error"] <= 1 for event in one.events if event["event"] == "epoch")
    assert train(3, MIXED, stop_at=2).summary["status"] == "stopped"
    assert train(3, MIXED | {"loading.loaders": 1}, resume=True).sha == three.sha
    assert train(3, MIXED | {"train.mix": "none"}, folder="plain").sha != three.sha


def test_a_model_must_accept_probabilities(train, tmp_path):
    (tmp_path / "losses.py").write_text(
        "from arignote.models.digits import DigitsMLP\n"
        "class Own(DigitsMLP):\n"
        "    def loss(self, batch):\n"
        "        return super().loss(batch)\n"
        "class Ready(Own):\n"
        "    takes_probabilities = True\n"
    )
    with pytest.raises(UserError, match=r"a custom loss\. .* set Own\.takes_probabilities = True"):
        train(1, MIXED | {"run.model": f"{tmp_path}/losses.py:Own"})
    ready = train(1, MIXED | {"run.model": f"{tmp_path}/losses.py:Ready"}, folder="ready")
    assert ready.summary["status"] == "finished"
    with pytest.raises(UserError, match=r"requires an arignote.Model, but LSGANDigits loads its"):
        train(1, {"run.model": "lsgan-digits", "train.mix": "mixup"}, folder="gan")


@pytest.mark.parametrize("rule", ["easgd-sync", "easgd"])
def test_server_decay_follows_the_epochs(train, rule):
    settings = MIXED | {"train.augment": "none", "run.rule": f"{rule}:period=1,server_decay=1e-300"}
    # The center variable, which is what is saved, stands still from the second epoch on.
    first = train(2, settings | {"train.epochs": 1})
    assert train(2, settings, resume=True).sha == first.sha
    moving = settings | {"run.rule": f"{rule}:period=1,server_decay=0.5"}
    first = train(2, moving | {"train.epochs": 1}, folder="moving")
    assert train(2, moving, folder="moving", resume=True).sha != first.sha


def test_server_decay_warns_that_it_needs_epochs():
    rule, replica = make("easgd:server_decay=0.5", SerialCommunicator())
    assert rule.options.server_rate(0.25, 3) == 0.25 / 8
    with pytest.warns(
        UserWarning, match=r"server_decay=0.5 has no effect in a custom training loop"
    ):
        train_rule(rule, replica, range(1))
        assert rule.options.server_rate(0.25, None) == 0.25
