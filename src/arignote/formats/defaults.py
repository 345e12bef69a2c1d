"""Frozen default values for loading runs that were saved in the older file formats 1 and 2.

These values must never change, because those runs stored only the options that the user set. An
option or setting that was added later is listed with the value that reproduces the old behavior.
"""

from __future__ import annotations

from typing import Any

Defaults = dict[str, dict[str, dict[str, Any]]]
"""Option values, keyed by plug-in family (`rule`), name (`diloco`) and option (`period`)."""

_ELASTIC = {"alpha": 0.5, "period": 10, "server_decay": 1.0}
_DILOCO = {"period": 50, "outer_learning_rate": 0.7, "outer_momentum": 0.9}
_WORDS = {"vocabulary": 10000, "length": 200}
_COLUMNS = {"validation": "", "image": "", "text": "", "label": "", "size": 0, **_WORDS}
_COLUMNS |= {"white": 0.0, "encoding": "", "as_names": False, "columns": ""}
_SPLITS = {"train": "", "validation": ""}

OPTIONS: Defaults = {
    "rule": {
        # The default scheme of format 1 was `gradient`. `auto` makes the same choice for every run
        # that could be saved in that format.
        # These formats store no link bandwidth, and without one, `auto` sends no factors.
        "bsp": {
            **dict.fromkeys(("scheme", "sharded", "overlap", "factors"), "auto"),
            "delay": 0,
        },
        "easgd": {**_ELASTIC, "momentum": 0.0},
        "easgd-sync": _ELASTIC,
        "asgd": {
            "period": 1,
            "staleness": "ignore",
            "compensation": "none",
            "strength": 0.04,
            "decay": 0.95,
        },
        "gosgd": {"p": 0.1},
        "sgp": {"overlap": 0},
        "adpsgd": {"period": 1},
        "local-sgd": {"period": 8},
        "post-local": {"period": 8, "drop": 0.5},
        "slowmo": {"period": 8, "alpha": 1.0, "beta": 0.7},
        "diloco": _DILOCO,
        "streaming-diloco": {**_DILOCO, "fragments": 4, "delay": 1, "own": 0.5},
        "swap": {"period": 50},
    },
    "codec": {"topk": {"k": 0.01, "momentum": 0.0}, "powersgd": {"rank": 4}},
    "data": {
        "imagefolder": {"size": 0, "keep": True, "skip_bad": False, "white": 0.0, **_SPLITS},
        "prepared": {"size": 0},
        "hf": {"train": "train", **_COLUMNS},
        "parquet": _COLUMNS,
        "wds": {"validation": "", "size": 0, "white": 0.0},
        "npy": {"as_names": False, "channels": "auto", "allow_nan": False},
        "text": {"level": "char", "length": 64, "validation": 0.1},
        "textfolder": {**_WORDS, **_SPLITS, "encoding": ""},
        "synthetic": {"train": 10000, "validation": 1000},
    },
    "augment": {
        "resized-crop": {"scale": 0.08},
        "color-jitter": {"brightness": 0.4, "contrast": 0.4, "saturation": 0.4, "hue": 0.0},
        "randaugment": {"n": 2, "m": 9},
    },
    "mix": {"mixup": {"alpha": 0.2}, "cutmix": {"alpha": 1.0}},
}

SETTINGS: dict[str, Any] = {
    "train.mix": "none",
    "train.channels_last": None,
    "train.validation_batch_size": 0,
    "train.deterministic": False,
    "train.logical_workers": 0,
    "train.shares": "",
    "optimizer.fused": None,
    "schedule.max_scaling": 0.0,
}
"""Values for settings that affect training but may be missing from a saved run, either because its
release did not have them or because they were unset, which TOML cannot express.
"""
