"""Many projects pin a version of Transformers whose Trainer does not count tokens yet."""

import sys
from types import SimpleNamespace

import pytest
import torch

from arignote.drop_in.frameworks import trainer


class OldTrainer:
    def __init__(self):
        self.args = SimpleNamespace()

    def train(self, prepare):
        prepare()
        return self.training_step(None, 3.0)

    def training_step(self, model, inputs):
        return torch.tensor(inputs)


@pytest.mark.parametrize(
    "prepare",
    [trainer.count_tokens_alone, lambda: trainer.weigh_tokens(lambda batch: 1.5)],
    ids=["trickle", "shares"],
)
def test_a_trainer_without_token_counts_trains_with_unchanged_arguments(monkeypatch, prepare):
    monkeypatch.setitem(sys.modules, "transformers.trainer", SimpleNamespace(Trainer=OldTrainer))
    old = OldTrainer()
    assert old.train(prepare) == 3 and vars(old.args) == {}
