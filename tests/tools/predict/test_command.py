"""What `arignote predict` prints for given costs, and what it refuses."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from made_run import SECONDS, events, write_run

from arignote.base.topology import processor_name
from arignote.cli import main
from arignote.config.load import resolve, to_toml
from arignote.tools.predict.formulas import CodecCosts, Costs

COSTS = Costs(10**7, 0.1, {"fp32": CodecCosts(0.001, 4e7), "int8": CodecCosts(0.02, 1e7)})
OWN_RULE = f"{Path(__file__).parents[3]}/examples/pair_mean.py:PairMean"


@pytest.fixture
def predict(monkeypatch: pytest.MonkeyPatch, capsys: Any) -> Any:
    monkeypatch.setattr("arignote.tools.predict.calibration.measure_costs", lambda *_: (COSTS, {}))

    def run(*arguments: Any, code: int = 0) -> Any:
        with pytest.raises(SystemExit) as caught:
            main(["predict", "digits-cnn", *map(str, arguments)])
        printed = capsys.readouterr()
        assert caught.value.code == code, printed.err
        return printed

    return run


def test_compression_is_advised_only_on_a_slow_link(predict: Any) -> None:
    assert "n = 4: plain averaging is the best option" in predict("-n4", "--link", "100gbit").out
    slow = predict("-n", "1..4", "--link", "100mbit,1ms", "--rules", "bsp,gosgd").out
    # Gossip would only seem faster, because it could send few of its messages.
    assert "n = 4: try --rule bsp --exchange asa:int8" in slow
    assert "This prediction only covers speed" in slow


def test_json_has_one_best_row_for_each_number_of_workers(predict: Any) -> None:
    rows = json.loads(predict("-n", "3,256..1000", "--json").out)["rows"]
    assert [row["workers"] for row in rows if row["best"]] == [3, 256, 512, 1000]


def test_one_machine_is_the_baseline(predict: Any) -> None:
    slow = ("--link", "100mbit,25ms")
    out = predict("-n2", *slow, "--rules", "trickle").out
    rows = [[cell.strip() for cell in line.split("|")] for line in out.splitlines() if "|" in line]
    assert [[row[1], *row[-3:-1]] for row in rows[2:]] == [
        ["trickle, auto", "2.00x", ""],
        ["bsp, auto", "1.00x", "one machine"],
        ["bsp, auto", "0.06x", "plain averaging"],
    ]
    assert (
        "The predicted speedup over one machine is 0.06x with plain averaging, 2.00x with "
        "trickle.\n"
    ) in out
    assert "A single machine is faster." in predict("-n2", *slow, "--rules", "bsp").out
    # The baseline has all workers of one host, and no straggler.
    hosts = ("-n", "4,8", "--nproc-per-node", "4", "--straggler", "2", "--json")
    rows = json.loads(predict(*hosts, *slow).out)["rows"]
    speeds = {(row["workers"], row["rule"]): row["over_one_machine"] for row in rows}
    assert speeds[4, "bsp"] is None
    assert speeds[8, "bsp/trickle"] == pytest.approx(1.0, abs=0.01)


def test_impossible_combinations_are_listed(predict: Any) -> None:
    printed = predict("-n2", "--rules", "easgd,diloco", "--exchanges", "asa:int8")
    assert "impossible: easgd, asa:int8: easgd exchanges weights" in printed.err
    assert (
        "bsp, shm: the route shm only works within a single host"
        in predict("--exchanges", "shm").err
    )
    assert "int8" not in predict("-n2", "--rules", "bsp:sharded=on").out
    assert "| diloco, asa:int8" in printed.out


def made_run(folder: Path, processor: str, steps: int = 30, **begin: Any) -> Path:
    """A run that is cut off in the middle of a line."""
    made = events(steps, **begin)[:-1]
    for event in (event for event in made if event["event"] == "step"):
        event["own_steps"] = event["step"]
        event["seconds"] = {phase: 9 + each * event["step"] for phase, each in SECONDS.items()}
    worker = {"host": "a", "name": "", "processor": processor}
    write_run(folder, [{"event": "placement", "time": 0, "workers": [worker] * 2}, *made])
    with (folder / "events.jsonl").open("a") as file:
        file.write('{"event": "st')
    (folder / "config.toml").write_text(to_toml(resolve([])))
    return folder


def test_calibration(predict: Any, tmp_path: Path) -> None:
    same = predict("--calibrate", made_run(tmp_path / "same", processor_name()))
    assert "take 2,250 ms in " in same.out
    (warning,) = same.err.splitlines()
    assert "step times vary by 38% between workers" in warning
    other = predict("--calibrate", made_run(tmp_path / "other", "Z80", model="alexnet"))
    assert "ran on Z80, but the codecs are timed on this machine" in other.err
    assert "trained alexnet with batch size 32 instead of digits-cnn" in other.err
    assert "take 100 ms on this machine" in other.out
    short = made_run(tmp_path / "short", "", steps=1)
    assert "recorded too few steps" in predict("--calibrate", short, code=2).err


@pytest.mark.parametrize(
    ("option", "value", "message"),
    [
        *[("-n", text, "from 1 to 65536") for text in ("0", "8..2", "1..", "a", "70000")],
        *[("--link", text, "such as 1gbit,50us") for text in ("1GB", "0gbit", "1gbit,5")],
        ("--straggler", "nan", "expected a factor"),
        ("--rules", "post-local", "its speed changes"),
        ("--rules", "bps", "bsp"),
        ("--rules", OWN_RULE, "no performance model for the rule"),
        ("--set", "train.balance=true", "cannot model train.balance"),
        ("--calibrate", "nowhere", "is not a run"),
    ],
)
def test_mistakes_take_one_line(predict: Any, option: str, value: str, message: str) -> None:
    (line,) = predict(option, value, code=2).err.splitlines()
    assert message in line


def test_the_speeds_of_the_hosts_give_shares(predict: Any) -> None:
    options = ("--speeds", "2,1", "--batch-size", 6, "--rules", "trickle", "--link", "100gbit")
    found = json.loads(predict(*options, "--json").out)
    assert found["shares"] == "2,1"
    speeds = [found[rows][-1]["over_one_machine"] for rows in ("rows", "rows_with_shares")]
    assert speeds == pytest.approx([1.0, 1.5], abs=0.01)
    assert "With --shares 2,2,1,1:" in predict(*options, "--nproc-per-node", 2).out
    assert "cannot be combined with -n or --straggler" in predict(*options, "-n3", code=2).err
    assert "expected comma-separated positive numbers" in predict("--speeds", "1,0", code=2).err
    assert "Pass --speeds" in predict("--set", "train.shares=2,1", code=2).err
