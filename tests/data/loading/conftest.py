"""Pools of loaders that are closed at the end of a test."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from arignote.config.load import nest, resolve
from arignote.data.base import Dataset, open_data
from arignote.data.loading.pool import Pool, ServerProcess


@pytest.fixture
def open_pool() -> Iterator[Callable[..., tuple[Dataset, Pool]]]:
    """open_pool("idx:DIR", augment="none", loaders=2, ahead_mib=1): the data set, and its pool."""
    pools = []

    def start(spec: str, augment: str = "none", **loading: Any) -> tuple[Dataset, Pool]:
        given = {"run.data": spec, "run.seed": 5, "train.augment": augment, "loading.loaders": 2}
        given |= {f"loading.{name}": value for name, value in loading.items()}
        settings, data = resolve([("", nest(given, ""))]), open_data(spec, augment)
        pools.append(Pool(ServerProcess(), settings, data, samples=8, worker=1))
        return data, pools[-1]

    yield start
    for pool in pools:
        pool.close()
