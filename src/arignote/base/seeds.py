"""Seed all random generators, and save and restore their states."""

from __future__ import annotations

import random
from typing import Any

import numpy as np
import torch

from arignote.base import accelerator
from arignote.base.devices import ACCELERATOR

_EVERY_GPU = f"every_{ACCELERATOR}"


def seed_build(seed: int) -> None:
    """Seed all generators identically on every worker, before the model is built."""
    torch.manual_seed(seed)
    np.random.seed(seed % 2**32)
    random.seed(seed)


def seed_worker(seed: int, rank: int) -> None:
    """Seed all generators differently on each worker, for dropout and similar layers."""
    words = np.random.SeedSequence((seed, rank)).generate_state(2)
    own = int(words[0]) << 31 ^ int(words[1])
    torch.manual_seed(own)
    np.random.seed(int(words[0]))
    random.seed(own)


def random_state() -> dict[str, Any]:
    """Return the global RNG states of PyTorch, NumPy and Python for a checkpoint."""
    version, internal, gauss = random.getstate()
    name, keys, position, has_gauss, cached = np.random.get_state(legacy=True)
    state: dict[str, Any] = {
        "torch": torch.get_rng_state(),
        "numpy": [
            name,
            torch.from_numpy(np.asarray(keys, dtype=np.int64)),
            position,
            has_gauss,
            cached,
        ],
        "python": [version, list(internal), gauss],
    }
    if accelerator.available():
        state[ACCELERATOR] = accelerator.random_state()
        # A script's model need not be on the current device, or on only one.
        state[_EVERY_GPU] = [*map(accelerator.random_state, range(accelerator.count()))]
    return state


def load_random_state(state: dict[str, Any]) -> None:
    """Restore what `random_state` returned."""
    torch.set_rng_state(state["torch"])
    name, keys, position, has_gauss, cached = state["numpy"]
    np.random.set_state((name, keys.numpy().astype(np.uint32), position, has_gauss, cached))
    version, internal, gauss = state["python"]
    random.setstate((version, tuple(internal), gauss))
    if ACCELERATOR in state and accelerator.available():
        for index, saved in enumerate(state.get(_EVERY_GPU, [])[: accelerator.count()]):
            accelerator.set_random_state(saved, index)
        # This comes last, because the worker may now have a different GPU than when it saved.
        accelerator.set_random_state(state[ACCELERATOR])
