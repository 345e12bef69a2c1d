"""After a restart, the Hugging Face Trainer resumes from a checkpoint of the same call and run."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
import torch

from arignote.base import env_vars
from arignote.drop_in.frameworks import resuming

transformers = pytest.importorskip("transformers")


class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": (super().forward(x) - 1).square().mean()}


class KilledError(Exception):
    pass


class Watch(transformers.TrainerCallback):
    def __init__(self, dies_at=None, stops_at=None):
        self.steps, self.dies_at, self.stops_at = [], dies_at, stops_at

    def on_step_end(self, args, state, control, **_):
        self.steps.append(state.global_step)
        control.should_training_stop |= state.global_step == self.stops_at
        if len(self.steps) == self.dies_at:
            raise KilledError


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that stands for one start of a script, and returns its steps."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(transformers.Trainer, "train", transformers.Trainer.train)
    resuming.prepare()

    def run(restarts, calls=1, name="this", named=None, dies_at=None, stops_at=None, **settings):
        variables = {env_vars.RUN_VARIABLE: name, "TORCHELASTIC_RESTART_COUNT": str(restarts)}
        resuming._counters.clear()
        torch.manual_seed(settings.pop("fold", 0))
        run.net, watch = Net(2, 1), Watch(dies_at, stops_at)
        rows = [{"x": torch.randn(2)} for _ in range(80)]
        with patch.dict(os.environ, variables):
            try:
                for _ in range(calls):
                    arguments = transformers.TrainingArguments(
                        "out", max_steps=5, save_steps=2, use_cpu=True, report_to=[], **settings
                    )
                    options = {"train_dataset": rows, "callbacks": [watch]}
                    transformers.Trainer(run.net, arguments, **options).train(named)
            except KilledError:
                pass
        return watch.steps

    return run


def test_it_goes_on_and_ends_with_the_undisturbed_weights(start, capsys):
    start(0, name="older")
    undisturbed = start.net.weight
    start(0, dies_at=4)
    assert start(1) == [3, 4, 5] and torch.equal(start.net.weight, undisturbed)
    assert "is resuming from out/checkpoint-2" in capsys.readouterr().err


def test_it_takes_no_checkpoint_of_an_older_run(start, capsys):
    start(0, name="older")
    start(0, dies_at=1)
    assert start(1) == [1, 2, 3, 4, 5]
    assert "is restarting from step 0" in capsys.readouterr().err


def test_two_calls_that_share_a_folder(start):
    start(0, calls=2, name="older")
    undisturbed = start.net.weight
    start(0, calls=2, dies_at=8)
    assert start(1, calls=2) == [3, 4, 5] and torch.equal(start.net.weight, undisturbed)


@pytest.mark.parametrize("other", [{"weight_decay": 0.1}, {"fold": 1}])
def test_a_stage_does_not_take_the_end_of_one_that_the_script_skips(start, other):
    start(0)
    assert start(1, **other) == [1, 2, 3, 4, 5]


def test_a_call_that_has_stopped_early_makes_no_further_step(start):
    start(0, stops_at=2)
    assert start(1) == []


def test_it_takes_no_checkpoint_without_the_optimizer(start):
    start(0, dies_at=4, save_only_model=True)
    assert start(1, save_only_model=True)[0] == 1


def test_it_takes_no_checkpoint_that_lacks_a_file(start):
    start(0, dies_at=5)
    Path("out/checkpoint-4/scheduler.pt").unlink()
    assert start(1)[0] == 3


def test_the_search_does_not_trigger_downloads_of_older_checkpoints(start):
    # On a remote host, a large file is downloaded as soon as Python tests whether it exists.
    start(0, dies_at=5)
    with patch.object(os, "stat", wraps=os.stat) as stat:
        assert start(1) == [5]
    weights = {str(call.args[0]) for call in stat.call_args_list if "model.safe" in str(call.args)}
    assert "out/checkpoint-4/model.safetensors" in weights
    assert "out/checkpoint-2/model.safetensors" not in weights


def test_it_takes_no_checkpoint_that_another_call_has_begun_to_overwrite(start):
    start(0, dies_at=3)
    with patch.object(transformers.Trainer, "_save_scaler", side_effect=KilledError):
        start(0, learning_rate=0.5)
    assert json.loads(Path("out/checkpoint-2/trainer_state.json").read_text())
    assert start(1)[0] == 1


def test_a_checkpoint_that_the_script_names_wins(start):
    start(0, dies_at=5)
    shutil.copytree("out/checkpoint-2", "mine")
    assert start(1, named="mine")[0] == 3


def test_all_workers_choose_the_same_one(start):
    start(0, dies_at=5)
    call, task = map(
        json.loads(Path("out/checkpoint-4", resuming.SEAL).read_text()).get, ("call", "task")
    )
    facts = {"output_dir": "out", "world_size": 2, "process_index": 0, "save_only_model": False}
    with patch.multiple(resuming, dist=Mock(), all_gather_json=lambda own: [own, [2]]):
        found = resuming._newest(type("Arguments", (), facts), {"call": call}, task)
    assert found == (Path("out/checkpoint-2"), False)
