"""Batches on their way to a device: their memory is reused after the copy, and not before."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch

from arignote.data.base import Batch
from arignote.data.loading.pool import Pool, SampleRequest
from arignote.trainer.feed import DeviceFeed

SMALL = "synthetic:3x8x8,10,train=50,validation=20"
HALF_A_MIB = "synthetic:1x128x128,10,train=50,validation=20"
"""With loading.ahead_mib=1 there is room for two batches only."""


class LateCopier:
    """A device that copies nothing until `run`, or until someone waits for it."""

    def __init__(self) -> None:
        self.started = 0
        self.queue: list[LateCopy] = []

    def copy(self, batch: Batch) -> LateCopy:
        self.started += 1
        self.queue.append(LateCopy(self, batch))
        return self.queue[-1]

    def run(self) -> None:
        for copy in self.queue:
            for target, source in zip(copy.target, copy.source, strict=True):
                target.copy_(source)
        self.queue.clear()

    close = run


class LateCopy:
    def __init__(self, copier: LateCopier, source: Batch) -> None:
        self.source = source
        self.target = Batch(*(torch.full_like(tensor, 77) for tensor in source))
        self._copier = copier
        self.wait = copier.run

    def done(self) -> bool:
        return self not in self._copier.queue

    def use(self) -> Batch:
        return self.target


@pytest.fixture
def late(open_pool: Any) -> Callable[..., tuple[Any, Pool, LateCopier, DeviceFeed]]:
    """late(SMALL): the data set, its pool, and a feed to a late device."""

    def start(spec: str) -> tuple[Any, Pool, LateCopier, DeviceFeed]:
        data, pool = open_pool(spec, "crop+mirror", ahead_mib=1)
        copier = LateCopier()
        return data, pool, copier, DeviceFeed(pool, copier)  # type: ignore[arg-type]

    return start


def stream(epochs: int) -> list[SampleRequest]:
    orders = [np.random.default_rng(epoch).permutation(50) for epoch in range(epochs)]
    return [
        SampleRequest("train", epoch, order[start : start + 8])
        for epoch, order in enumerate(orders)
        for start in range(0, 50, 8)
    ]


def same(batch: Batch, expected: Batch) -> bool:
    return batch.inputs.equal(expected.inputs) and batch.targets.equal(expected.targets)


def finish_loading(pool: Pool) -> None:
    for batch in list(pool._requested.values()):
        pool._wait_for(batch)


@pytest.mark.parametrize("spec", [SMALL, HALF_A_MIB])
def test_batches_are_copied_before_they_are_needed(late: Any, spec: str) -> None:
    data, pool, copier, feed = late(spec)
    requests, ahead = stream(3), 0
    for number, request in enumerate(requests):
        started = copier.started
        batch = feed.load(request)
        ahead += copier.started == started
        # A long step: all that was requested is loaded when the next batches are ordered.
        pool.prefetch("train", requests[number + 1 :])
        finish_loading(pool)
        feed.prefetch("train", requests[number + 1 :])
        finish_loading(pool)
        copier.run()
        assert same(batch, data.train_batch(request.indices, seed=5, epoch=request.epoch))
    assert copier.started == len(requests)
    assert ahead == len(requests) - 1 if spec == SMALL else 0 < ahead < len(requests)


def test_other_requests_than_expected_and_validation_in_between(late: Any) -> None:
    data, pool, copier, feed = late(HALF_A_MIB)
    requests = stream(2)
    parts = [SampleRequest("validation", 0, np.arange(n, min(n + 8, 20))) for n in (0, 8, 16)]
    for number in (0, 1, 5, 2, 9):
        request = requests[number]
        batch = feed.load(request)
        copier.run()
        feed.prefetch("train", requests[number + 1 :])
        finish_loading(pool)
        feed.prefetch("train", requests[number + 1 :])
        # It may be stopped early.
        for place, part in enumerate(parts[: 1 + number % 3], 1):
            validated = feed.load(part)
            feed.prefetch("validation", parts[place:])
            finish_loading(pool)
            copier.run()
            assert same(validated, data.validation_batch(part.indices))
        assert same(batch, data.train_batch(request.indices, seed=5, epoch=request.epoch))


def test_a_batch_that_cannot_be_loaded_fails_when_it_is_needed(late: Any) -> None:
    _, pool, _, feed = late(SMALL)
    good, bad = (SampleRequest("train", 0, np.array([index])) for index in (1, 10**6))
    feed.load(good)
    feed.prefetch("train", [bad])
    finish_loading(pool)
    assert not pool.is_ready(bad)
    feed.prefetch("train", [bad])
    with pytest.raises(Exception, match="index"):
        feed.load(bad)
