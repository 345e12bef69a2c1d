"""List the commit and the training runs behind each archive in tests/formats/releases."""

from __future__ import annotations

from typing import Any, NamedTuple

import stored

COMMITS = {
    1: "ca5bfa8",
    2: "b4032a4",
    3: "90e22e8",
    "3-0.2.0": "e36254d8",
    "3-0.3.0": "a5c4da92",
    "3-0.4.0": "317d2b65",
    "3-0.5.0": "1371dbc2",
    "3-0.6.0": "7facc08c",
    "3-0.7.0": "e0b3fd42",
    "3-0.8.0": "ea12dc66",
    "3-0.9.0": "bd396e4a",
    "3-0.10.0": "64c900c2",
    "3-0.11.0": "0806e4c4",
    "3-0.12.0": "8f141868",
    "3-0.13.0": "511ad40c",
}
"""The commit that wrote each archive. The key 3 is a prerelease version of format 3."""
NEWEST = list(COMMITS)[-1]
RECORDED = list(COMMITS)[list(COMMITS).index("3-0.9.0") :]
"""These archives have the events of a DDP script."""

_MUON = {"optimizer.name": "muon", "optimizer.learning_rate": 0.01}
_ADAMW = {
    "optimizer.name": "adamw",
    "optimizer.momentum": 0.0,
    "optimizer.learning_rate": 0.01,
    "optimizer.weight_decay": 0.1,
}
_BEST = {"checkpoint.keep_best": True, "checkpoint.every_epochs": 1}
ADDED: dict[str, dict[str, dict[str, Any]]] = {
    "3-0.2.0": {
        "logical": {"train.logical_workers": 3, "train.batch_size": 3},
        # A larger k would send padding, whose bin depends on the rounding of the processor.
        "sparseloco": {"run.rule": "sparseloco:period=3,k=3"},
        "muon-regression": {"run.model": "shapes.py:Regression", **_MUON},
        "muon-bottleneck": {"run.model": "shapes.py:Bottleneck", **_MUON},
        "best": _BEST,
        "best-loss": {"run.model": "shapes.py:ByLoss", **_BEST},
        "best-accuracy": {"run.model": "shapes.py:ByAccuracy", **_BEST},
    },
}
"""The cases that each archive contains in addition to `stored.cases`."""
ADDED["3-0.3.0"] = ADDED["3-0.2.0"] | {
    # With fixed options, the amount does not depend on timing.
    "trickle": {"run.rule": "trickle:one_in=5,delay=2"},
    "two-level-trickle": {"run.rule": "bsp/trickle:one_in=5,delay=2", "hosts": "aabb"},
    # AdamW's steps are stretched, by more than 1.5 only with more than two senders.
    "trickle-adamw": {"run.rule": "trickle:one_in=15,delay=2", **_ADAMW},
    "trickle-three": {"run.rule": "trickle:one_in=5,delay=3", "launch.workers": 3, **_ADAMW},
}
ADDED["3-0.4.0"] = ADDED["3-0.3.0"] | {
    "trickle-slices": {
        "run.rule": "trickle:one_in=5,delay=4,slices=on",
        "launch.workers": 3,
        **_ADAMW,
    },
    "shares": {"train.shares": "3,1"},
    "trickle-shares": {"run.rule": "trickle:one_in=5,delay=2", "train.shares": "3,1", **_ADAMW},
}
ADDED["3-0.5.0"] = ADDED["3-0.4.0"] | {
    "trickle-bands": {"run.rule": "trickle:one_in=200,delay=2", **_ADAMW},
}
ADDED["3-0.9.0"] = ADDED["3-0.8.0"] = ADDED["3-0.7.0"] = ADDED["3-0.6.0"] = ADDED["3-0.5.0"]
ADDED["3-0.10.0"] = ADDED["3-0.9.0"] | {"drop-last": {"run.model": "shapes.py:DropsLast"}}
ADDED["3-0.11.0"] = ADDED["3-0.10.0"] | {
    # Only the stored option is new. The state is saved in the same way wherever it is kept.
    "trickle-host": {"run.rule": "trickle:one_in=5,delay=2,state=host", **_ADAMW},
}
ADDED["3-0.12.0"] = ADDED["3-0.11.0"]
ADDED["3-0.13.0"] = ADDED["3-0.12.0"] | {
    # The third version of the table reader holds out part of each class.
    "table": {"run.model": "shapes.py:Words", "run.data": "hf:table.csv,validation=0.2"},
}


class DeepSpeedRuns(NamedTuple):
    """The checkpoints that tests/formats/deepspeed_script/train.py saves under one rule."""

    saved_with: str
    resumed_with: str
    folders: list[str]


DEEPSPEED_RUNS = {
    # Quantization noise depends on the last bits of the gradients, which differ between CPUs. The
    # resumed runs do not quantize, so that their weights can be compared on any machine.
    "qsgd": DeepSpeedRuns(
        "qsgd",
        "qsgd:bits=32",
        [f"stopped/qsgd/{case}" for case in ("zero0", "zero1", "zero2", "zero3", "trainer")],
    ),
    "trickle": DeepSpeedRuns(
        "trickle:one_in=5,delay=2",
        "trickle:one_in=5,delay=2",
        [f"stopped/trickle/{case}" for case in ("zero1", "zero2", "zero3", "trainer")],
    ),
}
DEEPSPEED = {
    "3-0.10.0-deepspeed": ["qsgd"],
    "3-0.11.0-deepspeed": ["qsgd", "trickle"],
    "3-0.12.0-deepspeed": ["qsgd", "trickle"],
}
"""The archives with DeepSpeed checkpoints, and the keys of `DEEPSPEED_RUNS` that each contains."""


def cases(release: int | str) -> dict[str, dict[str, Any]]:
    """Return the settings of every training run in a release's archive, by name."""
    version = int(str(release).partition("-")[0])
    return stored.cases(version) | ADDED.get(release, {})
