"""Models with weighted losses and with unusual buffers train as one process does."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from thread_communicator import run_threads, thread_comms

from arignote.exchange.buffer_mean import BufferMean

HEAD = """
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from arignote import Model, TorchData

class Base(Model):
    defaults = {"train.epochs": 2, "train.precision": "fp64", "schedule.scaling": "none"}
    def data(self):
        random = torch.Generator().manual_seed(0)
        inputs = torch.randn(35, 5, 4, generator=random)
        targets = torch.randint(3, (35, 5), generator=random)
        lengths = torch.randint(6, (35, 1), generator=random) * (torch.arange(35) % 3 > 0)[:, None]
        pairs = list(zip(inputs, targets.masked_fill(torch.arange(5) >= lengths, -100)))
        return TorchData(pairs[:25], pairs[25:], classes=range(3))
    def build(self):
        return nn.Linear(4, 3)

class Unweighted(Base):
    def loss(self, batch):
        outputs = self.module(batch.inputs).flatten(0, 1)
        return cross_entropy(outputs, batch.targets.flatten(), reduction="none").mean()

class Weighted(Base):
    def loss(self, batch):
        outputs, targets = self.module(batch.inputs), batch.targets.flatten()
        loss = self.weighted(cross_entropy(outputs.flatten(0, 1), targets), (targets >= 0).sum())
        return loss + 0.1 * outputs.square().mean() if self.module.training else loss

class Layer(nn.Linear):
    def __init__(self):
        super().__init__(4, 3)
        self.register_buffer("mask", torch.tensor([0.1, -torch.inf]))
        self.register_buffer("cache", torch.zeros(1), persistent=False)
        self.register_buffer("grown", torch.zeros(0))
    def forward(self, x):
        if self.training:
            self.cache = torch.cat([self.cache, x.flatten()[:1]])
            self.grown.resize_(7).fill_(0.3)
        return super().forward(x + self.cache.mean()) * self.mask.exp().sum()

class Buffers(Unweighted):
    def build(self):
        return Layer()
"""


@pytest.fixture
def model(tmp_path: Any) -> Any:
    (tmp_path / "counted.py").write_text(HEAD)
    return lambda name: {"run.model": f"{tmp_path / 'counted.py'}:{name}"}


@pytest.mark.parametrize("workers", [2, 3, 4])
def test_a_weighted_loss_is_that_of_one_process(train: Any, model: Any, workers: int) -> None:
    """The last step has one sample, so the other workers have an empty batch."""
    runs = [
        train(n, model("Weighted") | {"train.batch_size": 12 // n}, folder=str(n))
        for n in (1, workers)
    ]
    one, many = (run.trainer.task.replica.parameters[0] for run in runs)
    torch.testing.assert_close(many, one, rtol=1e-11, atol=1e-13)
    for kind in ("epoch", "validation"):
        one, many = ([e["loss"] for e in run.events if e["event"] == kind] for run in runs)
        assert len(one) == 2
        assert many == pytest.approx(one, rel=1e-9)


def test_padded_targets_get_one_warning(train: Any, model: Any, caplog: Any) -> None:
    train(2, model("Weighted") | {"train.batch_size": 4}, folder="weighted")
    assert "-100" not in caplog.text
    train(2, model("Unweighted") | {"train.batch_size": 4})
    assert caplog.text.count("self.weighted(loss") == 1


def test_buffers_keep_their_bits_and_shapes_through_a_resume(train: Any, model: Any) -> None:
    settings = model("Buffers") | {"train.batch_size": 3}
    straight = train(3, settings, folder="straight")
    train(3, settings, folder="stopped", stop_at=4)
    resumed = train(3, settings, folder="stopped", resume=True)
    assert resumed.sha == straight.sha
    replica = resumed.trainer.task.replica
    assert replica.module.mask.tolist() == torch.tensor([0.1, -torch.inf]).tolist()
    assert replica.module.grown.tolist() == [0.3] * 7
    assert len(replica.module.cache) == 7


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
def test_equal_values_within_a_buffer_keep_their_bits(dtype: Any, caplog: Any) -> None:
    equal = torch.cat([torch.randn(200), torch.tensor([-torch.inf, -0.0])]).to(dtype)

    def work(comm: Any) -> None:
        own = torch.cat([equal, torch.tensor([[1, 4, torch.nan][comm.rank]], dtype=dtype)])
        buffers = {"mixed": own, "uneven": torch.ones(comm.rank + 1) * comm.rank}
        BufferMean(comm).average(buffers, "a test", weight=[2, 1, 0][comm.rank])
        assert torch.equal(own[:-1].view(torch.uint8), equal.view(torch.uint8))
        assert own[-1] == 2
        assert buffers["uneven"].tolist() == [comm.rank] * (comm.rank + 1)

    run_threads(thread_comms(3), work)
    assert caplog.text.count("uneven has a different shape or dtype") == 1
