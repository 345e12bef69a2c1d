"""`arignote predict` with real workers."""

from __future__ import annotations

import json
from typing import Any

import pytest


@pytest.mark.slow
@pytest.mark.parametrize(("model", "kind"), [("resnet50", "dense"), ("lstm", "embedding")])
def test_a_model_of_the_zoo_needs_no_data(cli: Any, model: str, kind: str) -> None:
    ended = cli("predict", model, "--exchanges=auto", "--seconds=1", "--json")
    costs = json.loads(ended.out)["costs"]
    assert costs["codecs"]["fp32"]["wire_bytes"] == pytest.approx(4 * costs["parameters"])
    assert kind in [one for _, _, one, rows in costs["gradients"] if rows]


@pytest.mark.slow
def test_it_measures_the_bytes_of_each_codec_and_reads_a_run(cli: Any) -> None:
    cli("train", "digits-cnn", "-n", "2", "--out", "run", "--set", "recorder.every_seconds=0.01")
    exchanges = ("--exchanges", "asa:bf16,asa:topk,k=0.1,asa:powersgd,rank=999")
    ended = cli("predict", "digits-cnn", *exchanges, "--calibrate=run", "--seconds=1", "--json")
    costs = json.loads(ended.out)["costs"]
    sizes = {name: codec["wire_bytes"] / 21546 for name, codec in costs["codecs"].items()}
    assert sizes == pytest.approx({"fp32": 4, "bf16": 2, "topk,k=0.1": 0.8}, rel=0.01)
    assert "impossible: asa:powersgd,rank=999 cannot compress any" in ended.err
    assert "arignote: run " not in ended.err
    assert "is not an arignote.Model" in cli("predict", "lsgan-digits", code=2).err
    assert "Pass --batch-size 718" in cli("predict", "digits-mlp", "--batch-size=999", code=2).err
