"""GANs: losses, sharing of data and noise, what is exchanged, and what a run saves."""

from __future__ import annotations

import math
from itertools import pairwise
from typing import Any

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file

from arignote.base.errors import NotANumberError, UserError
from arignote.models.gan import LSGAN, WGAN, GANData, LSGANDigits, distinguishability
from arignote.recorder.phases import HostClock, Recorder

TRAIN_SIZE = 1437


CONFIG = {"verbose": False, "seed": 3, "batch_size": 32, "n_epochs": 10, "rule": "swap"}


def make(rank: int = 0, size: int = 1, **changed: int) -> LSGANDigits:
    return LSGANDigits(CONFIG | {"rank": rank, "size": size, "data": "digits"} | changed)


def make_image_gan(kind: type[LSGAN], shape: str = "1x8x8", **changed: Any) -> Any:
    data = f"synthetic:{shape},10,train=100,validation=20"
    return kind(CONFIG | {"rank": 0, "size": 1, "batch_size": 16, "data": data} | changed)


@pytest.fixture
def narrow(monkeypatch: pytest.MonkeyPatch) -> None:
    """Small networks."""
    monkeypatch.setattr(LSGAN, "width", 4)
    monkeypatch.setattr(LSGAN, "dense", 16)


@pytest.mark.parametrize("workers", [1, 7, 400])
def test_each_sample_is_used_once_per_epoch(workers: int) -> None:
    data = GANData(CONFIG | {"data": "digits", "rank": 0, "size": workers})
    epochs = []
    for epoch in (0, 1):
        batches = []
        for rank in range(workers):
            data.rank = rank
            own = data.batches(epoch)
            assert len(own) == data.n_batch_train
            assert all(1 <= len(batch) <= 33 for batch in own)
            batches += own
        epochs.append(np.concatenate(batches))
        assert sorted(epochs[-1].tolist()) == list(range(TRAIN_SIZE))
    assert not np.array_equal(*epochs)


def test_more_workers_than_digits() -> None:
    with pytest.raises(UserError, match=r"^there are 1438 workers but only 1437 training samples"):
        make(size=1438)


def test_each_worker_has_its_own_generator_and_noise() -> None:
    first, again, other = make(0, 2), make(0, 2), make(1, 2)
    assert torch.equal(first.generate(5, 1), again.generate(5, 1))
    assert not torch.equal(first.generate(5, 1), first.generate(5, 2))
    other.generator.load_state_dict(first.generator.state_dict())
    assert not torch.equal(first.generate(5, 1), other.generate(5, 1))
    assert not torch.equal(first.params[0], other.params[0])


def test_a_step_records_its_time_and_losses() -> None:
    ticks = iter(range(100))
    recorder = Recorder(HostClock(lambda: float(next(ticks))))
    model = make()
    recorder.start()
    model.train_iter(0, recorder)
    assert (recorder.seconds["wait"], recorder.seconds["calc"]) == (1, 1)
    sums = recorder.take_train_sums()
    assert sums["samples"] == model.samples == 32
    assert 0 < sums["loss"] / 32 < 2
    assert 0 <= sums["error"] / 32 <= 1
    assert recorder.notes["generator_loss"].readings == 1


def test_a_loss_that_is_not_a_number_ends_the_run() -> None:
    model = make(1, 2)
    model.epoch = 4
    model.params[0].fill_(math.nan)
    with pytest.raises(NotANumberError, match=r"^the loss on worker 1 .* at batch 2 of epoch 5\."):
        model.train_iter(1, Recorder())


def test_the_learning_rate_falls_in_the_second_half() -> None:
    model = make()
    rates = []
    for epoch in range(10):
        model.adjust_hyperp(epoch)
        rates.append(model._optimizers[1].param_groups[0]["lr"] / model.learning_rate)
    assert rates == pytest.approx([1, 1, 1, 1, 1, 1, 0.8, 0.6, 0.4, 0.2])


def test_distinguishability() -> None:
    data = make().data
    real = data.validation().flatten(1)
    alike = data.train(np.arange(TRAIN_SIZE)[:: TRAIN_SIZE // 360][:360]).flatten(1)
    assert distinguishability(real, alike) < 0.1
    assert distinguishability(real, alike + 4) == 1
    noise = 0.01 * torch.randn(360, 64, generator=torch.Generator().manual_seed(0))
    collapsed = alike[:1] + noise
    assert distinguishability(real, collapsed) > 0.95
    # Generated samples in the middle are the nearest neighbors of many real ones.
    scattered = 2 * torch.rand(360, 64, generator=torch.Generator().manual_seed(0)) - 1
    assert distinguishability(scattered, noise) > 0.95
    # By hand: first, all neighbors are of the other kind; then a = 2/3 and b = 1.
    rows = torch.tensor([[0.0], [1.0], [10.0], [11.0]])
    assert distinguishability(rows[[0, 2]], rows[[1, 3]]) == 1
    assert distinguishability(rows[:3], rows[[3, 3, 3]] + 1) == pytest.approx((1 / 3 + 1) / 2)


@pytest.mark.slow
def test_it_learns_and_saves_samples(train: Any, tmp_path: Any) -> None:
    settings = {"run.model": "lsgan-digits", "run.rule": "swap:period=20", "train.epochs": 50}
    settings |= {"train.validate_every_epochs": 5, "checkpoint.every_epochs": 0}
    result = train(2, settings)
    first, *_, last = [event for event in result.events if event["event"] == "validation"]
    assert last["samples"] == 2 * 360
    assert first["error"] > 0.94 > last["error"]
    model = result.trainer.task.model
    real, drawn = model.data.validation(), model.generate(360, 2)
    # The generator has not collapsed: pixels vary as much as in real digits, with similar means.
    assert drawn.std(dim=0).mean() > 0.7 * real.std(dim=0).mean()
    assert (
        torch.corrcoef(torch.stack([drawn.mean(dim=0).flatten(), real.mean(dim=0).flatten()]))[0, 1]
        > 0.9
    )
    newest = sorted((tmp_path / "run/checkpoints").glob("step-*"))[-1]
    with Image.open(newest / "samples.png") as picture:
        assert (picture.format, picture.mode, picture.size) == ("PNG", "L", (864, 432))
        assert picture.getextrema() == (0, 255)
    again = make(0, 2, seed=0)
    again.generator.load_state_dict(load_file(newest / "generator.safetensors"))
    assert torch.equal(again.generate(360, 2), drawn)
    assert train(2, settings, resume=True).sha == result.sha


def test_resuming_gives_the_same_weights(train: Any) -> None:
    settings = {"run.model": "lsgan-digits", "run.rule": "swap:period=5", "train.epochs": 2}
    settings |= {"train.validate_every_epochs": 0}
    straight = train(2, settings, folder="straight")
    train(2, settings, folder="stopped", stop_at=8)
    resumed = train(2, settings, folder="stopped", resume=True)
    assert resumed.sha == straight.sha
    ends = [result.trainer.task.model.generator.state_dict() for result in (straight, resumed)]
    assert all(torch.equal(ends[0][name], ends[1][name]) for name in ends[0])


def test_losses_by_hand() -> None:
    real, fake = torch.tensor([[1.0], [0.4], [3.0]]), torch.tensor([[0.0], [2.0], [0.6]])
    squares = LSGAN
    expected = 0.5 * (0 + 0.36 + 4) / 3 + 0.5 * (0 + 4 + 0.36) / 3
    assert float(squares.critic_loss(real, fake)) == pytest.approx(expected)
    assert float(squares.generator_loss(fake)) == pytest.approx(0.5 * (1 + 1 + 0.16) / 3)
    assert float(squares.critic_error(real, fake)) == pytest.approx((1 / 3 + 2 / 3) / 2)
    distance = WGAN
    assert float(distance.critic_loss(real, fake)) == pytest.approx(2.6 / 3 - 4.4 / 3)
    assert float(distance.generator_loss(fake)) == pytest.approx(-2.6 / 3)
    # Below a fake: 1 < 2, 0.4 < 2, 0.4 < 0.6.
    assert float(distance.critic_error(real, fake)) == pytest.approx(3 / 9)


@pytest.mark.usefixtures("narrow")
@pytest.mark.parametrize("kind", [LSGAN, WGAN])
def test_what_is_exchanged(kind: Any) -> None:
    swapped, averaged = make_image_gan(kind), make_image_gan(kind, rule="bsp:scheme=weights")
    critic = [parameter.shape for parameter in swapped.critic.parameters()]
    assert [array.shape for array in swapped.params] == critic
    state = [t for t in averaged.generator.state_dict().values() if t.is_floating_point()]
    assert sum(t.numel() for t in averaged.params) == sum(
        tensor.numel() for tensor in (*state, *swapped.params)
    )
    for array in averaged.params:
        array.zero_()
    for tensor in (*averaged.critic.parameters(), *state):
        assert not tensor.any()


@pytest.mark.usefixtures("narrow")
@pytest.mark.parametrize("shape", ["1x8x8", "3x7x10"])
@pytest.mark.parametrize("kind", [LSGAN, WGAN])
def test_images_have_the_size_of_the_data(kind: Any, shape: str) -> None:
    model = make_image_gan(kind, shape=shape)
    sides = tuple(int(side) for side in shape.split("x"))
    assert model.generate(5, 1).shape == (5, *sides)
    assert model.critic(model.generate(5, 1)).shape == (5, 1)
    real = model.data.train(np.arange(100))
    assert real.shape == (100, *sides)
    assert -1 <= float(real.min()) < -0.9 and 0.9 < float(real.max()) <= 1
    assert model.data.validation().shape == (20, *sides)


@pytest.mark.usefixtures("narrow")
def test_samples_in_color_are_enlarged(tmp_path: Any) -> None:
    make_image_gan(LSGAN, shape="3x6x12").save(str(tmp_path))
    with Image.open(tmp_path / "samples.png") as picture:
        assert (picture.mode, picture.size) == ("RGB", (16 * (12 * 4 + 6), 8 * (6 * 4 + 6)))


@pytest.mark.usefixtures("narrow")
def test_a_single_image_is_a_batch() -> None:
    for kind in [LSGAN, WGAN]:
        model = make_image_gan(kind, rank=1, size=100)
        model.train_iter(0, Recorder())
        assert model.samples == 1


@pytest.mark.usefixtures("narrow")
def test_wgan_clips_the_critic_and_updates_the_generator_every_fifth_step() -> None:
    model, recorder = make_image_gan(WGAN, batch_size=10), Recorder()
    weights = [model.generator[0].weight.clone()]
    for count in range(10):
        model.train_iter(count, recorder)
        weights.append(model.generator[0].weight.clone())
        bounds = [float(array.abs().max()) for array in model.params if array.ndim > 1]
        assert max(bounds) <= 0.01 * (1 + 1e-6)
    moved = [not torch.equal(a, b) for a, b in pairwise(weights)]
    assert moved == [False] * 4 + [True] + [False] * 4 + [True]
    assert recorder.notes["generator_loss"].readings == 2


@pytest.mark.usefixtures("narrow")
def test_data_without_images(tmp_path: Any) -> None:
    (tmp_path / "text.txt").write_text("word " * 200)
    with pytest.raises(
        UserError, match=r"^GANs require an image dataset, but text:.* no images\..* --data idx"
    ):
        make_image_gan(WGAN, data=f"text:{tmp_path / 'text.txt'},length=8")
