"""The frameworks' settings for the global batch, in a running step and in a checkpoint."""

import pickle
import zipfile
from functools import partial
from pathlib import Path

import pytest
import torch
from torch_launch import run_workers

from arignote.base.errors import UserError
from arignote.drop_in.frameworks import global_batch, resumed_batch, resuming

transformers = pytest.importorskip("transformers")


class Net(torch.nn.Linear):
    recipe = "unseen"

    def forward(self, x):
        self.recipe = global_batch.recipe_of_caller()
        return {"loss": super().forward(x).square().mean()}


@pytest.fixture
def train(tmp_path, monkeypatch, capsys):
    """Return a function that trains, and returns the recipe that a step sees and our lines."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(transformers.Trainer, "train", transformers.Trainer.train)
    resuming.prepare()

    def run(batch, accumulation, checkpoint=None, max_steps=2, samples=24, **settings):
        sizes = {"per_device_train_batch_size": batch, "gradient_accumulation_steps": accumulation}
        arguments = transformers.TrainingArguments(
            "out", max_steps=max_steps, use_cpu=True, report_to=[], **sizes, **settings
        )
        net, rows = Net(2, 1), [{"x": torch.ones(2)}] * samples
        transformers.Trainer(net, arguments, train_dataset=rows).train(checkpoint)
        lines = capsys.readouterr().err.splitlines()
        return net.recipe, [line for line in lines if "arignote: " in line]

    return run


def test_a_step_finds_the_settings_of_its_trainer(train):
    assert train(3, 2)[0][1:] == (3, 2)
    assert train(3, 2, accelerator_config={"split_batches": True})[0] is None
    assert global_batch.recipe_of_caller() is None


LIGHTNING = """
import lightning, torch
from arignote.base.errors import UserError
from arignote.drop_in.frameworks import global_batch

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(2, 1)

    def training_step(self, batch):
        self.recipe = global_batch.recipe_of_caller()
        return self.net(batch).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())

options = {"accumulate_grad_batches": 2, "accelerator": "cpu", "barebones": True}
trainer = lightning.Trainer(max_steps=6, **options)
trainer.fit(model := Model(), torch.utils.data.DataLoader(torch.ones(32, 2), 4))
print(model.recipe.settings_for(1, 2), model.recipe.settings_for(1, 4), sep="; ")
"""


@pytest.mark.slow
def test_a_step_finds_the_settings_of_lightning(cli):
    (ended,) = run_workers(cli, 1, "-c", LIGHTNING)
    assert ended.stdout.splitlines()[-1] == ("accumulate_grad_batches=1; the loader's batch_size=1")


@pytest.mark.parametrize("checkpoint", [True, "out/checkpoint-2", Path("out/checkpoint-2")])
@pytest.mark.parametrize(
    ("batch", "accumulation", "advice"),
    [
        (6, 1, None),
        (3, 4, "set gradient_accumulation_steps=2"),
        (1, 2, "set gradient_accumulation_steps=6"),
        (4, 2, "set per_device_train_batch_size=3"),
        (4, 1, "set per_device_train_batch_size=3 and gradient_accumulation_steps=2"),
    ],
)
def test_a_resume_with_another_global_batch_gets_advice(
    train, checkpoint, batch, accumulation, advice
):
    assert train(3, 2)[1] == []
    _, lines = train(batch, accumulation, checkpoint, max_steps=3)
    warning = (
        "arignote: the Trainer may skip or repeat samples because checkpoint-2 was saved with a "
        f"global batch size of 6, but this run uses {batch * accumulation}. To resume with the "
        f"same global batch size, {advice}"
    )
    assert lines == [warning] * (advice is not None)


@pytest.mark.parametrize(
    ("step", "accumulation", "more", "advice"),
    [
        (2, 4, {}, "gradient_accumulation_steps=2"),
        (4, 1, {}, "gradient_accumulation_steps=2"),
        (4, 4, {"ignore_data_skip": True}, "gradient_accumulation_steps=2"),
        (8, 1, {}, "gradient_accumulation_steps=2"),
        (8, 4, {"num_train_epochs": 3}, "gradient_accumulation_steps=2"),
        (2, 2, {}, None),
        (8, 4, {}, None),  # The training has finished, and stays so.
        (4, 4, {"samples": 48}, None),  # An epoch still has four steps.
    ],
)
def test_a_trainer_that_counts_epochs_stops_if_it_would_resume_at_another_sample(
    train, monkeypatch, step, accumulation, more, advice
):
    monkeypatch.setattr("arignote.session.process.process", lambda: None)
    epochs = {"max_steps": -1, "num_train_epochs": 2}
    train(3, 2, save_steps=2, **epochs)
    resume = partial(train, 3, accumulation, f"out/checkpoint-{step}", **epochs | more)
    if advice is None:
        assert resume()[1] == []
    else:
        with pytest.raises(UserError, match=f"would skip or repeat .* size of 6, .* set {advice}"):
            resume()


def test_without_a_checkpoint_the_trainer_has_its_own_error(train):
    with pytest.raises(ValueError, match="No valid checkpoint"):
        train(3, 2, True)


class Touches:
    def __reduce__(self):
        return Path.touch, (Path("touched"),)


def test_the_saved_arguments_are_read_without_unpickling(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    sizes = {"per_device_train_batch_size": 300, "gradient_accumulation_steps": 2, "_n_gpu": 0}
    for splits, expected in (False, 1800), (True, 600):
        saved = sizes | {"accelerator_config": {"split_batches": splits}, "code": Touches()}
        saved |= {"num_processes": 8, "distributed_state": {"num_processes": 3}}
        torch.save(saved, "training_args.bin")
        assert resumed_batch.saved_batch(tmp_path) == expected
    assert not Path("touched").exists()


def test_a_missing_or_damaged_file_says_nothing(tmp_path):
    assert resumed_batch.saved_batch(tmp_path) == 0
    path = tmp_path / "training_args.bin"
    path.write_bytes(b"no archive")
    assert resumed_batch.saved_batch(tmp_path) == 0
    for content in b"", b"\xff\xff", pickle.dumps({"num_processes": 2}), pickle.dumps("abc")[:-3]:
        with zipfile.ZipFile(path, "w") as archive:
            archive.writestr("training_args/data.pkl", content)
        assert resumed_batch.saved_batch(tmp_path) == 0
