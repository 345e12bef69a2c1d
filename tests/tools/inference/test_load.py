"""Choice of a checkpoint, and building a model without its data."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
import torch

from arignote.base.errors import CheckpointError, UserError
from arignote.data.card import DataCard
from arignote.tools.inference.load import load_trained, read_checkpoint


def test_a_checkpoint_describes_its_data(trained: Any) -> None:
    saved = read_checkpoint(trained.folder, "last")
    assert saved.card == DataCard.of(trained.data)
    assert saved.card.classes == tuple("0123456789")
    assert saved.card.sample_shape == (1, 8, 8)
    assert (saved.card.dtype, saved.card.vocabulary) == ("float32", ())
    assert saved.warnings == []


def test_the_model_is_in_evaluation_mode_and_has_the_weights(trained: Any) -> None:
    model = load_trained(trained.folder, "last")
    module = model.model.module
    assert not module.training
    for name, tensor in module.state_dict().items():
        assert torch.equal(tensor, model.checkpoint.weights[name])


def test_a_damaged_newest_checkpoint_is_skipped_with_a_warning(
    trained: Any, tmp_path: Path
) -> None:
    run = tmp_path / "run"
    shutil.copytree(trained.folder, run)
    names = sorted(path.name for path in (run / "checkpoints").glob("step-*"))
    weights = run / "checkpoints" / names[-1] / "weights.safetensors"
    weights.write_bytes(weights.read_bytes()[:-1])
    saved = read_checkpoint(str(run), "last")
    assert saved.name == names[-2]
    (warning,) = saved.warnings
    assert warning.startswith(
        f"checkpoint {names[-1]} is corrupted: weights.safetensors does not match its"
    )
    assert warning.endswith(". Falling back to an older checkpoint.")
    with pytest.raises(CheckpointError, match=f"checkpoint {names[-1]} is corrupted"):
        read_checkpoint(str(run), names[-1])


def test_files_that_only_resuming_needs_may_be_missing(trained: Any, tmp_path: Path) -> None:
    run = tmp_path / "run"
    shutil.copytree(trained.folder, run)
    for worker in (run / "checkpoints").glob("step-*/worker-*"):
        worker.unlink()
    assert read_checkpoint(str(run), "last").warnings == []


def test_a_run_without_checkpoints(trained: Any, tmp_path: Path) -> None:
    shutil.copy(Path(trained.folder, "config.toml"), tmp_path)
    with pytest.raises(
        CheckpointError, match=r"has no checkpoints. Either none has been saved yet"
    ):
        read_checkpoint(str(tmp_path), "last")


def test_checkpoints_by_name(
    make_run: Any, flat: str, flat_weights: Any, pictures: DataCard
) -> None:
    for step in (3, 7):
        run = make_run(flat, flat_weights, pictures, step=step)
    assert read_checkpoint(str(run), "last").step == 7
    assert read_checkpoint(str(run), "step-00000003").step == 3
    with pytest.raises(UserError, match=r"unknown checkpoint 'step-00000004': did you mean 'step"):
        read_checkpoint(str(run), "step-00000004")
    with pytest.raises(CheckpointError, match=r"has no best checkpoint.* Pass --checkpoint last"):
        read_checkpoint(str(run), "best")


def test_a_model_of_theano_mpis_contract(make_run: Any, pictures: DataCard) -> None:
    run = make_run("lsgan-digits", {"0": torch.ones(2)}, pictures)
    with pytest.raises(UserError, match="lsgan-digits uses the Theano-MPI model interface"):
        load_trained(run, "last")


def test_weights_of_another_shape(
    make_run: Any, flat: str, flat_weights: Any, pictures: DataCard
) -> None:
    run = make_run(flat, {**flat_weights, "1.bias": torch.zeros(4)}, pictures)
    with pytest.raises(
        CheckpointError,
        match=r"1\.bias is \(4,\) in the checkpoint but \(3,\) in the current model",
    ):
        load_trained(run, "last")


def test_a_model_that_cannot_be_built_without_its_data(
    make_run: Any, tmp_path: Path, pictures: DataCard
) -> None:
    (tmp_path / "more.py").write_text(
        "from torch import nn\nfrom arignote import Model\n\n\nclass More(Model):\n"
        "    def build(self):\n        return nn.Linear(self.dataset.colors, 2)\n"
    )
    run = make_run(f"{tmp_path / 'more.py'}:More", {}, pictures)
    with pytest.raises(UserError, match=r"More\.build\(\) reads dataset\.colors, but checkpoints"):
        load_trained(run, "last")


def test_float64(make_run: Any, flat: str, flat_weights: Any, pictures: DataCard) -> None:
    doubles = {name: tensor.double() / 3 for name, tensor in flat_weights.items()}
    model = load_trained(make_run(flat, doubles, pictures, {"train.precision": "fp64"}), "last")
    inputs = torch.ones(1, 3, 6, 4)
    outputs = model.outputs(inputs)
    assert outputs.dtype == torch.float64
    expected = doubles["1.weight"].sum(1) + doubles["1.bias"]
    torch.testing.assert_close(outputs[0], expected, rtol=1e-13, atol=1e-13)


def test_bf16(make_run: Any, flat: str, flat_weights: Any, pictures: DataCard) -> None:
    run = make_run(flat, flat_weights, pictures, {"train.precision": "bf16"})
    assert load_trained(run, "last").outputs(torch.ones(1, 3, 6, 4)).dtype == torch.bfloat16
