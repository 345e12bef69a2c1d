"""Loaders deliver the batches of the data set, whatever happens to them."""

from __future__ import annotations

import os
import signal
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest
from PIL import Image

from arignote.base.errors import DataError, LoaderError, UserError
from arignote.config.settings import Settings
from arignote.data.base import open_data
from arignote.data.loading.pool import (
    Pool,
    SampleRequest,
    ServerProcess,
    _share_memory,
    loader_count,
)

SYNTHETIC = "synthetic:3x8x8,10,train=50,validation=20"
HALF_A_MIB = "synthetic:1x128x128,10,train=50,validation=20"
"""8 samples of it take half a MiB, and a little more for targets."""


def check(data: Any, pool: Pool, request: SampleRequest) -> None:
    """Compare a batch with what the data set gives in this process."""
    arrays = pool.take(request)
    expected = (
        data.train_batch(request.indices, seed=5, epoch=request.epoch)
        if request.split == "train"
        else data.validation_batch(request.indices)
    )
    for array, tensor in zip(arrays, expected, strict=True):
        assert array.dtype == tensor.numpy().dtype
        assert np.array_equal(array, tensor.numpy())
    pool.release()


def requests(split: Any, count: int, epoch: int = 0) -> list[SampleRequest]:
    order = np.random.default_rng(epoch).permutation(count)
    return [SampleRequest(split, epoch, order[start : start + 8]) for start in range(0, count, 8)]


def loaders(pool: Pool) -> list[psutil.Process]:
    return psutil.Process(pool._server.pid).children()


@pytest.mark.parametrize("count", [1, 3])
def test_the_same_batches_in_any_order(open_pool: Any, count: int) -> None:
    data, pool = open_pool(SYNTHETIC, "crop+mirror", loaders=count)
    training = requests("train", 50, epoch=3)
    assert len(training[-1].indices) == 2
    assert sum(pool.request(request) for request in training) == min(2 * count + 2, len(training))
    # The other split comes first although all memory is in use.
    for request in [*requests("validation", 20), *training]:
        check(data, pool, request)
    # In another epoch the same samples are augmented in another way.
    check(data, pool, SampleRequest("train", 4, training[0].indices))
    assert pool.restarts == 0
    assert sum(pool.seconds.values()) > 0


def test_memory_for_batches_is_limited(open_pool: Any) -> None:
    training = requests("train", 50)
    _, pool = open_pool(HALF_A_MIB, ahead_mib=2)
    assert [pool.request(request) for request in training[:4]] == [True, True, True, False]
    # Two always fit.
    data, pool = open_pool(HALF_A_MIB, ahead_mib=1)
    assert [pool.request(request) for request in training[:3]] == [True, True, False]
    for request in training:
        check(data, pool, request)
    with pytest.raises(UserError, match=r"cannot allocate .* MiB .* data loaders \(.*\)\. Reduce"):
        _share_memory(2**62)


def test_requests_that_are_no_longer_wanted_are_dropped(open_pool: Any) -> None:
    data, pool = open_pool(SYNTHETIC)
    training, validation = requests("train", 50), requests("validation", 20)
    pool.prefetch("train", training[:3])
    pool.prefetch("validation", validation[:1])
    pool.prefetch("train", iter(training[2:]))
    assert len(pool._requested) == pool.max_batches
    assert list(pool._requested)[:2] == [training[2].key, validation[0].key]
    check(data, pool, training[0])


def test_killed_loaders_are_replaced(open_pool: Any, capfd: Any) -> None:
    data, pool = open_pool(SYNTHETIC, "crop+mirror")
    for request in requests("train", 50)[:4]:
        check(data, pool, request)
        victim = loaders(pool)[0].pid
        os.kill(victim, signal.SIGKILL)
    check(data, pool, requests("train", 50)[4])
    assert pool.restarts == 4
    error = capfd.readouterr().err
    assert (
        f"worker 1: data loader 1 (pid {victim}) was killed by signal 9, so a new one" in error
        or (f"worker 1: data loader 0 (pid {victim}) was killed by signal 9, so a new one" in error)
    )


def test_a_dead_server_ends_the_run(open_pool: Any) -> None:
    _, pool = open_pool(SYNTHETIC)
    pool.take(requests("train", 50)[0])
    os.kill(pool._server.pid, signal.SIGKILL)
    with pytest.raises(
        LoaderError, match=r"that starts the data loaders of worker 1 has died\. If it was"
    ):
        for request in requests("train", 50) * 20:
            pool.take(request)
            pool.release()


def test_a_loader_that_hangs(open_pool: Any) -> None:
    _, pool = open_pool(SYNTHETIC, loaders=1)
    pool.take(requests("train", 50)[0])
    pool._timeout_seconds = 0.2
    (loader,) = loaders(pool)
    loader.suspend()
    with pytest.raises(LoaderError, match=r"loader 0 of worker 1 has not returned .* for 0\.2 s"):
        pool.take(requests("train", 50)[1])


def test_the_time_to_open_a_data_set_is_not_a_timeout() -> None:
    data = open_data(SYNTHETIC, "none")
    assert data.open_seconds > 0
    data.open_seconds = 100.0
    # No process can start within this timeout.
    settings = Settings(run={"data": SYNTHETIC}, loading={"loaders": 1, "timeout_seconds": 1e-6})
    with closing(Pool(ServerProcess(), settings, data, samples=8, worker=0)) as pool:
        assert len(pool.take(requests("train", 50)[0]).targets) > 0


def test_a_data_set_that_was_deleted(open_pool: Any, tmp_path: Path, monkeypatch: Any) -> None:
    (tmp_path / "text.txt").write_text("some words of a text, " * 40)
    spec = f"text:{tmp_path / 'text.txt'},length=16"
    # After the worker has opened it, and before the server does.
    monkeypatch.setattr(
        "arignote.data.loading.pool._share_memory",
        lambda size: ((tmp_path / "text.txt").unlink(), _share_memory(size))[1],
    )
    _, pool = open_pool(spec)
    with pytest.raises(DataError, match=r"cannot read .*text\.txt"):
        pool.take(SampleRequest("train", 0, np.array([0, 1])))


def test_how_many_loaders(monkeypatch: pytest.MonkeyPatch) -> None:
    from arignote.config.load import resolve

    def count(data: str, **loading: Any) -> int:
        return loader_count(resolve([("", {"run": {"data": data}, "loading": loading})]))

    monkeypatch.setenv("OMP_NUM_THREADS", "3")
    assert count("digits") == count("") == 0
    assert count("imagefolder:DIR") == 3
    assert count("imagefolder:DIR", loaders=0) == 0
    assert count("digits", loaders=2) == 2
    monkeypatch.setenv("OMP_NUM_THREADS", "64")
    assert count("imagefolder:DIR") == 4
    monkeypatch.delenv("OMP_NUM_THREADS")
    assert count("imagefolder:DIR") == min(4, len(os.sched_getaffinity(0)))


def test_hugging_face_datasets(open_pool: Any, tmp_path: Path) -> None:
    """pyarrow has threads, and the loaders are forked from a process that has used it."""
    for split in ("train", "test"):
        for number in range(30):
            path = tmp_path / "images" / split / str(number % 2) / f"{number}.png"
            path.parent.mkdir(parents=True, exist_ok=True)
            Image.new("RGB", (8, 8), (number, 0, 0)).save(path)
    data, pool = open_pool(f"hf:{tmp_path / 'images'}", "crop")
    for request in [*requests("train", 30), *requests("validation", 30)]:
        check(data, pool, request)
