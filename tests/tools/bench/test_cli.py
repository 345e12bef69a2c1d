"""`arignote bench` with real processes, and its error messages. Nothing depends on the clock."""

from __future__ import annotations

import json
from typing import Any

import pytest

from arignote.cli import main
from arignote.cli.bench import NameList


def rows(output: str) -> dict[str, dict[str, Any]]:
    found = {row["name"]: row for row in json.loads(output)["rows"]}
    for row in found.values():
        low, high = row["quartiles"]
        assert 0 < low <= row["median_seconds"] <= high
    return found


@pytest.mark.slow
def test_exchange(cli: Any) -> None:
    options = ("--elements", "1000", "--exchanges", "asa,shm,auto", "--plot", "a.png")
    found = rows(cli("bench", "exchange", "-n", "2", *options, "--seconds", "0.05", "--json").out)
    sent = {name: row["sent_bytes"] for name, row in found.items() if "auto" not in name}
    assert sent == {"asa:fp32": 4000, "shm:fp32": 0, "mpi": 4000, "gloo": 4000, "copy": 0}
    assert any(name.startswith("auto (") for name in found)
    assert set(found["asa:fp32"]["ratios"]) == {"mpi", "gloo", "copy"}
    assert {row["details"]["elements"] for row in found.values()} == {1000}
    assert (cli.folder / "a.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.slow
def test_step(cli: Any) -> None:
    options = ("--model", "digits-mlp", "-n", "2", "--batch-size", "8", "--seconds", "0.05")
    found = rows(cli("bench", "step", *options, "--json").out)
    assert [(row["name"], row["workers"]) for row in found.values()] == [
        *(("arignote", 2), ("ddp", 2), ("forward + backward", 2), ("one worker", 1))
    ]
    assert found["ddp"]["sent_bytes"] == 4 * 9610
    for row in found.values():
        assert row["samples_per_second"] == pytest.approx(
            8 * row["workers"] / row["median_seconds"]
        )


@pytest.mark.slow
def test_step_of_a_model_whose_loss_reads_attributes_of_its_module(cli: Any) -> None:
    small = ("--data", "synthetic:3x32x32,10", "--batch-size", "1", "--steps", "1")
    found = rows(cli("bench", "step", "--model", "googlenet", *small, "--json").out)
    assert list(found) == ["arignote", "ddp", "forward + backward", "one worker"]


@pytest.mark.slow
def test_loader(cli: Any) -> None:
    options = ("--images", "8", "--size", "16", "--batch-size", "4", "--loaders", "1")
    printed = cli("bench", "loader", *options, "--seconds", "0.05", "--json").out
    assert {"prepared", "imagefolder", "torch"} <= rows(printed).keys()
    detailed = [row for row in json.loads(printed)["rows"] if "details" in row]
    found = {(row["details"]["kind"], row["name"]): row["details"] for row in detailed}
    for name in ("prepared", "imagefolder", "torch"):
        assert ("first", name) in found
        memory = found["memory", name]
        assert 0 < memory["each_bytes"] <= memory["all_bytes"]
        assert memory["ahead_bytes"] >= 2 * 4 * 3 * 16 * 16 * 4
    assert ("first", "imagefolder, own mean") in found
    assert found["index", "prepared"]["images"] == 1_331_167
    assert found["index", "prepared"]["resident_bytes"] > 0


def test_options_of_a_codec_belong_to_its_name() -> None:
    names = NameList().convert("shm,asa:topk,k=0.01,momentum=0.9,auto", None, None)
    assert names == ["shm", "asa:topk,k=0.01,momentum=0.9", "auto"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (
            ["exchange", "--elements", "1e3"],
            "'--elements': got '1e3', but expected positive integers",
        ),
        (["exchange", "--exchanges", "shmm"], "unknown exchange 'shmm'"),
        (
            ["exchange", "--hosts", "a,b", "--exchanges", "shm"],
            "shm only works within a single host",
        ),
        (
            ["exchange", "--vs", "nccl"],
            "got 'nccl', but expected one or more of mpi, gloo, or none",
        ),
        (["exchange", "-n", "1"], "needs at least two workers. Pass -n 2 or more"),
        (["step", "--seconds", "0"], "0.0 is not in the range x>0"),
        (
            ["step", "--set", "train.precision=bf16"],
            "bench step only supports fp32, but train.precision is bf16",
        ),
        (["step", "--model", "cifar10-cnn"], "cifar10-cnn does not come with a dataset"),
    ],
)
def test_mistakes_are_reported_before_anything_starts(
    capsys: Any, arguments: list[str], message: str
) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["bench", *arguments])
    out, err = capsys.readouterr()
    assert (caught.value.code, out) == (2, "")
    (line,) = err.strip().splitlines()
    assert message in line
