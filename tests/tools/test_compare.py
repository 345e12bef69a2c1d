"""`arignote compare` without workers: which runs it starts, and what it prints about them."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from made_run import BEGIN, SECONDS, events, placed, write_run

from arignote.base.errors import failed
from arignote.cli import main
from arignote.cli.compare import _check
from arignote.config.load import to_toml
from arignote.launch_common.placement import place
from arignote.recorder.summary import Summary, read_summary

CORES = 4


pytestmark = pytest.mark.usefixtures("mpi_allowed")


@pytest.fixture
def plotted(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """The name of the run behind each label of the plot, which is not drawn."""
    runs: dict[str, str] = {}

    def plot_runs(folders: Sequence[Path], target: Path, names: Sequence[str]) -> None:
        runs.update(zip(names, (folder.name for folder in folders), strict=True))

    monkeypatch.setattr("arignote.tools.views.plots.plot_runs", plot_runs)
    return runs


@pytest.fixture
def compare(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any, plotted: Any) -> Any:
    """Compare in `tmp_path`: (exit code, what it printed, the names of the runs it started)."""
    started: list[str] = []

    def train(arguments: Sequence[str], out: Path, variables: Mapping[str, str]) -> Summary:
        """A run with lr=0.3 fails; with bsp, each epoch of 3 makes it better; with others not."""
        started.append(out.name)
        settings = _check(arguments)
        rate, rule = settings.optimizer.learning_rate, str(settings.run.rule)
        if rate == 0.3:
            raise failed("the loss is not a number")
        launch = settings.launch
        hosts = [host.name for host in place(launch).hosts for _ in range(host.slots)]
        hosts = hosts[: launch.workers] or ["here"] * launch.workers
        threads = launch.threads or max(1, CORES // launch.workers)
        made = [*placed(hosts, CORES, threads=threads), *events()[1:]]
        found = [event for event in made if event["event"] == "validation"]
        for epoch, event in enumerate(found, 1):
            event["accuracy"] = rate + 0.01 * settings.run.seed + 0.2 * epoch * (rule == "bsp")
        shutil.rmtree(out, ignore_errors=True)
        write_run(out, made)
        (out / "config.toml").write_text(to_toml(settings))
        facts = {name: BEGIN[name] for name in ("model", "data", "exchange", "library")}
        facts |= {"rule": rule, "parameters": 1, "workers": 2, "steps": 30, "epochs": 3}
        facts |= {"samples": 960, "seconds": SECONDS}
        facts["images_per_second"] = (1234.0 if rule == "easgd" else 617.0) * launch.workers
        facts |= {"wire_bytes": 1, "weights_sha256": "", "status": "finished"}
        facts["metrics"] = {"loss": 1.0, "accuracy": found[-1]["accuracy"]}
        (out / "summary.json").write_text(json.dumps(facts))
        summary = read_summary(out)
        assert summary
        return summary

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("arignote.tools.compare.train", train)
    monkeypatch.setattr("arignote.tools.compare.one_fork_server", lambda: nullcontext({}))

    def run(*arguments: str) -> tuple[Any, str, list[str]]:
        started.clear()
        with pytest.raises(SystemExit) as caught:
            main(["compare", "digits-mlp", *arguments])
        printed = capsys.readouterr()
        return caught.value.code, printed.out + printed.err, [*started]

    return run


def table_of(out: str) -> list[list[str]]:
    lines = [line for line in out.splitlines() if line.startswith("|")]
    return [[cell.strip() for cell in line[1:-1].split("|")] for line in lines]


def test_the_table(compare: Any, tmp_path: Path, plotted: dict[str, str]) -> None:
    grid = ("--rules", "bsp,gosgd,ddp", "--exchanges", "asa:int8,asa,shm")
    code, out, started = compare(*grid, "--lr", "0.1,0.2", "--seeds", "2", "--target", "0.6")
    assert code == 0
    assert len(set(started)) == len(started) == 5 * 2 * 2
    assert (
        "impossible: gosgd, asa:int8, n = 2: gosgd exchanges weights, but the codec int8 only"
        in out
    )
    assert "impossible: gosgd, shm, n = 2: equivalent to the run with asa\n" in out
    heads, _, *rows = table_of(out)
    assert heads[3:6] == ["accuracy", "samples/s", "communication"]
    assert heads[6:] == ["seconds to 0.6", "MB to 0.6", "learning rate"]
    assert [row[0] for row in rows] == ["bsp", "bsp", "bsp", "gosgd", "ddp"]
    # It was reached in the second of three epochs, by both seeds.
    assert rows[0][3:] == ["80.50% (80.00% to 81.00%)", "1,234", "40%", "7.5", "0.02", "0.2"]
    assert rows[3][3:] == ["20.50% (20.00% to 21.00%)", "1,234", "40%", "never", "never", "0.2"]
    assert "bsp-asa-n2-lr0.2-seed1" in (tmp_path / "runs/compare/report.html").read_text()
    # DDP's communication is hidden in its backward pass.
    assert rows[4][5] == "-"
    assert "ddp communicates during the backward pass" in out
    assert "add 1 to the worker counts in -n to see the speedup over one worker\n" in out
    assert len(plotted) == len(rows)
    assert plotted["bsp, asa, n = 2"] == "bsp-asa-n2-lr0.2-seed0"


def test_all_rules_are_compared_with_one_bsp_worker(compare: Any, plotted: dict[str, str]) -> None:
    code, out, _ = compare("--rules", "easgd,bsp", "-n", "1,4,5", "--set", "launch.threads=1")
    assert code == 0
    heads, _, *rows = table_of(out)
    assert heads[5:] == ["speedup vs. one worker", "communication"]
    assert [[row[0], row[2], *row[5:]] for row in rows] == [
        ["easgd", "1", "2.00", "0%"],
        ["bsp", "1", "1.00", "0%"],
        ["easgd", "4", "8.00", "40%"],
        ["bsp", "4", "4.00", "40%"],
        ["easgd", "5", "10.00*", "40%*"],
        ["bsp", "5", "5.00*", "40%*"],
    ]
    assert "speedup vs. one worker: samples/s divided by the samples/s of bsp, n = 1\n" in out
    assert "\n* 5 workers shared 4 CPU cores, so the marked figures do not show" in out
    assert "launch.threads" not in out
    assert "add 1" not in out
    assert [*plotted][3:] == ["bsp, n = 4", "easgd, n = 5*", "bsp, n = 5*"]


def test_without_bsp_the_first_rule_is_the_baseline(compare: Any) -> None:
    _, out, _ = compare("--rules", "easgd,gosgd", "-n", "2,1")
    assert [row[5] for row in table_of(out)[2:]] == ["2.00", "1.00", "1.00", "0.50"]
    assert "divided by the samples/s of easgd, n = 1\n" in out
    assert "the single worker used 4 threads, but workers in other rows used a different" in out
    assert "*" not in out


def test_a_model_that_counts_no_samples_has_no_speedup(compare: Any, tmp_path: Path) -> None:
    compare("--rules", "bsp", "-n", "1,2")
    for summary in tmp_path.glob("runs/compare/*/summary.json"):
        summary.write_text(json.dumps(json.loads(summary.read_text()) | {"images_per_second": 0}))
    code, out, started = compare("--rules", "bsp", "-n", "1,2")
    assert (code, started) == (0, [])
    assert "speedup" not in out


def test_names_in_any_letter_case(compare: Any) -> None:
    code, out, started = compare("--rules", "BSP,bsp,DDP,AWAGD", "--exchanges", "ASA,asa")
    assert code == 0
    assert started == ["bsp-asa-n2-seed0", "ddp-auto-n2-seed0", "bsp:scheme=weights-asa-n2-seed0"]
    assert "impossible" not in out


@pytest.mark.parametrize("option", ["--devices=cpu", "--set=launch.threads=1"])
def test_reusing_runs_from_other_devices_gives_a_warning(compare: Any, option: str) -> None:
    assert "warning" not in compare("--rules=bsp", "-n1", option)[1]
    assert "warning" not in compare("--rules=bsp", "-n1", option)[1]
    code, out, started = compare("--rules=bsp", "-n1,2")
    assert (code, started) == (0, ["bsp-auto-n2-seed0"])
    assert re.findall(r"(\S+): already finished", out) == ["bsp-auto-n1-seed0"]
    assert "warning: runs/compare already contained runs with other devices" in out


def test_started_again(compare: Any, tmp_path: Path) -> None:
    assert compare("--rules", "bsp")[2] == ["bsp-auto-n2-seed0"]
    assert compare("--rules", "bsp", "--seeds", "2")[2] == ["bsp-auto-n2-seed1"]
    summary = tmp_path / "runs/compare/bsp-auto-n2-seed1/summary.json"
    summary.write_text(summary.read_text().replace("finished", "stopped"))
    code, out, started = compare("--rules", "bsp", "--epochs", "7")
    assert (code, started) == (2, [])
    assert (
        "bsp-auto-n2-seed0 already contains a run with a different value of train.epochs. "
        "Pass a different directory to --out"
    ) in out
    code, out, started = compare("--lr", "0.3", "--out", "other")
    assert (code, len(started)) == (1, 2)
    assert "ddp-auto-n2-lr0.3-seed0: failed: the loss is not a number\n" in out
    assert "error: none of the runs finished" in out
    # A run that was interrupted goes on.
    assert compare("--rules", "bsp", "--seeds", "2")[2] == ["bsp-auto-n2-seed1"]


def test_a_search_gives_every_row_as_many_trials(compare: Any) -> None:
    grid = ("--rules", "ddp,local-sgd,bsp/diloco:period=20", "--trials", "5", "--lr", "0.3,0.01")
    code, out, started = compare(*grid, "--seeds", "2")
    assert code == 0
    for rule, periods in (("ddp", ()), ("local-sgd", range(2, 33)), ("bsp_diloco", range(5, 81))):
        *trials, last = [name for name in started if name.startswith(rule)]
        assert len(trials) == 5
        # The first trial fails, and of the others the highest learning rate is the best.
        best = max(trials[1:], key=lambda name: float(name.split("-")[-2].removeprefix("lr")))
        assert last == best.replace("seed0", "seed1")
        tried = {int(period) for period in re.findall(r"period=(\d+)", " ".join(trials))}
        assert tried <= set(periods)
        assert len(tried) > 1 or not periods
    assert "each row shows the best of 5 trials" in out
    # Started again, it repeats only the runs that failed.
    assert compare(*grid)[2] == [name for name in started if "lr0.3-" in name]
    assert (
        "already contains a run with a different value of train.epochs"
        in compare(*grid, "--epochs", "7")[1]
    )


def test_a_search_without_optuna(compare: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("arignote.tools.search.find_spec", lambda name: None)
    assert "pip install optuna" in compare("--trials", "3")[1]


def test_across_hosts_one_machine_is_the_baseline(compare: Any) -> None:
    hosts = ("--hosts", "a:2,b:2")
    code, out, started = compare(*hosts, "-n", "4", "--rules", "local-sgd", "--target", "0.6")
    assert (code, started) == (0, ["bsp-auto-n2-seed0", "local-sgd-auto-n4-seed0"])
    heads, _, *rows = table_of(out)
    assert heads[4:7] == ["samples/s", "speedup vs. one machine", "communication"]
    assert [row[4:6] for row in rows] == [["1,234", "1.00"], ["2,468", "2.00"]]
    assert "one machine: samples/s divided by the samples/s of bsp, n = 2\n" in out
    # It is not trained twice, and not at all if every row fits on the first host.
    again = compare(*hosts, "-n", "2,4", "--rules", "bsp", "--out", "named")
    assert again[2] == ["bsp-auto-n2-seed0", "bsp-auto-n4-seed0"]
    assert "2.00" in again[1]
    _, out, started = compare(*hosts, "--rules", "local-sgd", "--out", "near")
    assert started == ["local-sgd-auto-n2-seed0"]
    assert "one machine" not in out


def test_a_baseline_on_two_hosts_is_not_called_one_machine(compare: Any) -> None:
    spread = ("--hosts", "a:2,b:2", "--set", "launch.spread=true")
    code, out, started = compare(*spread, "-n", "4", "--rules", "bsp")
    assert (code, started) == (0, ["bsp-auto-n2-seed0", "bsp-auto-n4-seed0"])
    assert "one machine" not in out


def test_a_speedup_over_a_baseline_that_shared_cores_is_marked(compare: Any) -> None:
    _, out, _ = compare("--hosts", "a:1,b:1", "--rules", "bsp", "--set", "launch.threads=4")
    assert "*" not in out
    grid = ("--rules", "bsp", "--out", "other", "--hosts", "a:1,b:1")
    compare(*grid, "-n", "1", "--set", "launch.threads=8")
    _, out, _ = compare(*grid)
    assert table_of(out)[-1][5:] == ["2.00*", "2.00*", "40%"]
