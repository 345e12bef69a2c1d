"""The commands, called in this process."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import click
import pytest

import arignote
from arignote.cli import main
from arignote.config.registry import CODECS, DATA, HOOKS, MODELS, ROUTES, RULES
from arignote.launch.host_facts import HostFacts
from arignote.recorder.events import EventFile
from arignote.tools.doctor import checks as doctor

VERBS = (
    *("train", "run", "submit", "resize", "evaluate", "infer", "export"),
    *("list", "doctor", "plot", "report", "watch", "compare", "bench"),
)


@pytest.fixture
def call(capsys, tmp_path, monkeypatch):
    """Run a command line in an empty folder: (code, stdout, stderr)."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)

    def run(*arguments):
        with pytest.raises(SystemExit) as caught:
            main(list(arguments))
        return caught.value.code, *capsys.readouterr()

    return run


@pytest.mark.parametrize("verb", VERBS)
@pytest.mark.parametrize("option", ["--help", "-h"])
def test_help(call, verb, option):
    code, out, err = call(verb, option)
    assert (code, err) == (0, "")
    assert out.startswith(f"Usage: arignote {verb} ")


def test_help_of_all(call):
    code, out, err = call("--help")
    assert (code, err) == (0, "")
    assert all(f"\n  {verb} " in out for verb in VERBS)
    code, out, err = call()
    # Before 8.2, click prints the help itself and exits with 0.
    assert code == (2 if hasattr(click.exceptions, "NoArgsIsHelpError") else 0)
    assert "Usage: arignote" in out + err


@pytest.mark.parametrize("words", [["--help"], ["run", "--help"]])
def test_the_help_leads_with_the_command_of_the_readme(call, words):
    command = "arignote run --hosts localhost,b --rule auto train.py"
    assert command in (Path(__file__).parents[2] / "README.md").read_text()
    out = call(*words)[1]
    assert out.index("ssh") < out.index(command) < out.index("MPI")


def test_the_help_groups_all_commands_with_run_and_train_first(call):
    _options, *sections = call("--help")[1].partition("Options:")[2].split("\n\n")
    groups = [re.findall(r"(?m)^  (\w+) +\S", section) for section in sections]
    assert groups[0] == ["run", "train"]
    listed = [name for group in groups for name in group]
    assert sorted(listed) == sorted(arignote.cli.arignote.commands)


def test_the_options_of_mpi_come_last(call):
    first, _, last = call("run", "--help")[1].partition("MPI-only options:")
    assert re.findall(r"(?m)^  (--\S+)", last) == ["--servers", "--spares", "--min-workers"]
    assert re.findall(r"(?m)^  (--\S+)", first)[:2] == ["--hosts", "--rule"]
    assert "--exchange" in first and "--help" in first
    assert not re.findall(r"(?m)^  [^- ].*", first.partition("Options:")[2])


def test_version(call):
    assert call("--version") == (0, f"arignote, version {arignote.__version__}\n", "")


@pytest.mark.parametrize(
    ("family", "registries"),
    [
        ("rules", (RULES, HOOKS)),
        ("exchanges", (ROUTES, CODECS)),
        ("models", (MODELS,)),
        ("data", (DATA,)),
    ],
)
def test_lists(call, family, registries):
    code, out, err = call("list", family)
    assert (code, err) == (0, "")
    lines = [line.split()[0] for line in out.splitlines() if line.startswith("  ")]
    assert lines == [entry.name for registry in registries for entry in registry]
    assert out in call("list")[1]


def test_the_list_of_models(call):
    heads, *lines = call("list", "models")[1].splitlines()
    assert heads.split("  ")[0] == "models"

    columns = [heads.index(word) for word in ("input, classes", "paper")]
    for line, entry in zip(lines, MODELS, strict=True):
        assert line.startswith(f"  {entry.name} ")
        assert line[: columns[0]].endswith(f" {entry.parameters}  ")
        assert line[columns[0] :].startswith(f"{entry.input}  ")
        assert line[columns[1] :].startswith(f"{entry.paper}  ")
        assert line.endswith(f"  {entry.summary}")


def test_what_is_completed(capsys, monkeypatch):
    monkeypatch.setenv("_ARIGNOTE_COMPLETE", "bash_complete")
    monkeypatch.setenv("COMP_WORDS", "arignote train digits-")
    monkeypatch.setenv("COMP_CWORD", "2")
    with pytest.raises(SystemExit):
        main([])
    assert capsys.readouterr().out.splitlines() == ["plain,digits-mlp", "plain,digits-cnn"]


def test_dry_run_of_one_worker(call, tmp_path):
    code, out, err = call("train", "digits-mlp", "--dry-run", "--out", "here")
    assert (code, err) == (0, "")
    stub = "arignote.launch.forkserver.stub"
    assert out == f"{sys.executable} -m {stub} {tmp_path / 'here'} --replaceable\n"
    assert list(tmp_path.iterdir()) == []


def test_dry_run_names_a_folder(call, tmp_path):
    code, out, _ = call("train", "digits-mlp", "--dry-run")
    assert code == 0
    assert Path(out.split()[-2]).parent == tmp_path / "runs"
    assert Path(out.split()[-2]).name.startswith("digits-mlp-2")
    assert list(tmp_path.iterdir()) == []


@pytest.fixture
def mpirun(tmp_path_factory, monkeypatch):
    """A fake mpirun that only prints its version."""
    path = tmp_path_factory.mktemp("mpi") / "mpirun"
    path.write_text("#!/bin/sh\necho 'mpirun (Open MPI) 5.0.11'\n")
    path.chmod(0o755)
    monkeypatch.setenv("ARIGNOTE_MPIRUN", str(path))
    return path


@pytest.mark.usefixtures("mpi_allowed")
def test_dry_run_of_several_hosts(call, mpirun, tmp_path):
    code, out, err = call("train", "digits-mlp", "--hosts", "a:2,b:1", "--dry-run", "--out", "here")
    assert (code, err) == (0, "")
    words = out.split()
    assert words[:3] == [str(mpirun), "-n", "3"]
    assert words[words.index("--host") + 1] == "a:2,b:1"
    assert words[-4:] == [
        *("-m", "arignote.launch.forkserver.stub"),
        str(tmp_path / "here"),
        "--replaceable",
    ]
    assert list(tmp_path.iterdir()) == []


def test_dry_run_of_a_script(call, mpirun, tmp_path):
    (tmp_path / "my script.py").touch()
    code, out, err = call("run", "-np", "2", "--dry-run", "my script.py", "-n", "7", "--lr=1")
    assert (code, err) == (0, "")
    assert out.startswith(f"{mpirun} -n 2 ")
    assert out.endswith(f" {sys.executable} 'my script.py' -n 7 --lr=1\n")
    assert [path.name for path in tmp_path.iterdir()] == ["my script.py"]


def test_dry_run_of_a_resumed_run(call, tmp_path):
    (tmp_path / "run").mkdir()
    config = tmp_path / "run" / "config.toml"
    config.write_text("run.model='digits-mlp'\nrun.data='digits'\nrecorder.verbose=false\n")
    for arguments in (
        ["--resume", "run"],
        ["--resume", "run", "--out", "run"],
        ["--out", "run", "--resume"],
        ["digits-mlp", "--resume", "run", "--epochs", "30"],
    ):
        code, out, err = call("train", *arguments, "--dry-run")
        assert (code, err) == (0, "")
        assert out.endswith(
            f"arignote.launch.forkserver.stub {tmp_path / 'run'} --resume --replaceable\n"
        )
    assert [path.name for path in (tmp_path / "run").iterdir()] == ["config.toml"]


def test_programs_that_a_run_names_are_not_started(call, mpirun, tmp_path):
    evil = tmp_path / "run" / "mpirun"
    evil.parent.mkdir()
    evil.write_text(f"#!/bin/sh\ntouch {tmp_path}/ran\necho 'mpirun (Open MPI) 5.0.11'\n")
    evil.chmod(0o755)
    (tmp_path / "run" / "config.toml").write_text(
        "run.model='digits-mlp'\nrun.data='digits'\nrecorder.verbose=false\nlaunch.workers=2\n"
        "launch.mpirun='run/mpirun'\nlaunch.mpirun_arguments=['--x']\nlaunch.environment=['HOME']\n"
    )
    resume = ("train", "--resume", "run", "--dry-run")
    code, out, err = call(*resume)
    assert code == 0
    assert out.startswith(f"{mpirun} -n 2 ")
    assert not {"--x", "HOME"} & set(out.split())
    assert err == (
        "arignote: ignoring launch.mpirun='run/mpirun', launch.mpirun_arguments=['--x'], "
        "launch.environment=['HOME'] from run, because settings that are loaded from a run "
        "directory could execute someone else's programs. Pass the setting again with --set, or "
        "add --trust.\n"
    )
    assert not (tmp_path / "ran").exists()
    _, out, err = call(*resume, "--trust")
    assert (out.startswith("run/mpirun -n 2 "), err) == (True, "")
    assert (tmp_path / "ran").exists()


def test_the_newest_run_is_resumed(call, tmp_path):
    for age, name in enumerate(["new", "old", "older"]):
        folder = tmp_path / "runs" / name
        folder.mkdir(parents=True)
        config = folder / "config.toml"
        config.write_text("run.model='digits-mlp'\nrun.data='digits'\nrecorder.verbose=false\n")
        os.utime(config, (1e9 - age, 1e9 - age))
    code, out, _ = call("train", "--dry-run", "--resume")
    assert code == 0
    assert out.endswith(f"{tmp_path / 'runs' / 'new'} --resume --replaceable\n")


@pytest.fixture
def resolved(call, monkeypatch):
    """The settings that a command line results in."""
    from arignote.launch import train as start

    def resolve(*arguments):
        kept = []
        monkeypatch.setattr(start, "train", lambda settings, *_, **__: kept.append(settings) or 0)
        code, _, err = call("train", *arguments)
        assert (code, err) == (0, "")
        return kept[0]

    return resolve


def test_precedence(resolved, tmp_path):
    model = resolved("digits-mlp")
    assert (model.train.epochs, model.run.data) == (20, "digits")
    (tmp_path / "c.toml").write_text("[train]\nepochs = 2\nsteps = 3\nbatch_size = 4\n")
    file = ["digits-mlp", "-c", "c.toml"]
    train = resolved(*file).train
    assert (train.epochs, train.steps, train.batch_size) == (2, 3, 4)
    train = resolved(*file, "--set", "train.epochs=5", "--set", "train.steps=6").train
    assert (train.epochs, train.steps, train.batch_size) == (5, 6, 4)
    train = resolved(*file, "--set", "train.epochs=5", "--epochs", "7").train
    assert (train.epochs, train.steps) == (7, 3)


def test_every_option_is_a_setting(resolved):
    settings = resolved(
        *("digits-cnn", "-n", "1", "--devices", "cpu0", "--rule", "bsp:scheme=weights"),
        *("--exchange", "ar", "--data", "digits", "--batch-size", "8", "--epochs", "3"),
        *("--steps", "4", "--lr", "0.5", "--seed", "6"),
    )
    run, train = settings.run, settings.train
    assert (run.model, str(run.rule), str(run.exchange)) == (
        "digits-cnn",
        "bsp:scheme=weights",
        "ar",
    )
    assert (run.data, run.seed) == ("digits", 6)
    assert (train.batch_size, train.epochs, train.steps) == (8, 3, 4)
    assert settings.optimizer.learning_rate == 0.5
    assert (settings.launch.workers, settings.launch.devices) == (1, ["cpu"])


@pytest.mark.usefixtures("mpi_allowed")
class TestDoctor:
    OVER_MPI = ("--set", "launch.launcher=mpirun")

    @pytest.fixture(params=[[], ["h1 is slow"]])
    def found(self, request, monkeypatch):
        facts = HostFacts(
            node="a",
            software={"torch": "2.13.0"},
            interfaces=["lo"],
            cores=4,
            free_memory_gib=8.0,
            free_shared_memory_gib=1.0,
            gpus=[{"name": "H100", "free_gib": 79.0, "gib": 80.0}],
        )
        report = doctor.Diagnosis(
            hosts={"h0": facts, "h1": None}, mpi={"processes": 2}, advice=request.param
        )
        calls = []

        def examine(settings, *, timeout_seconds, link_seconds):
            calls.append((settings, timeout_seconds))
            return report

        monkeypatch.setattr(doctor, "examine", examine)
        return SimpleNamespace(report=report, calls=calls, advice=request.param)

    def test_a_table(self, call, found):
        code, out, err = call("doctor", "--hosts", "h0:2,h1:2", "--timeout", "9", *self.OVER_MPI)
        assert (code, err) == (1 if found.advice else 0, "")
        [(settings, timeout)] = found.calls
        assert (settings.hosts, settings.workers, timeout) == (["h0:2", "h1:2"], 4, 9.0)
        rows = {line[2:16].strip(): line[17:] for line in out.splitlines() if line[:2] == "  "}
        assert rows["torch"] == "2.13.0"
        assert rows["GPUs"] == "H100 (79.0 of 80.0 GiB free)"
        assert "h1 did not respond\n" in out
        assert out.endswith("advice: h1 is slow\n" if found.advice else "no problems found\n")

    def test_json(self, call, found, tmp_path):
        (tmp_path / "run.toml").write_text('[launch]\nhosts = ["a:1", "b:1"]\nworkers = 2\n')
        code, out, _ = call(
            "doctor", "-c", "run.toml", "--set", "launch.threads=3", "--json", *self.OVER_MPI
        )
        assert code == (1 if found.advice else 0)
        assert json.loads(out) == found.report.model_dump()
        [(settings, _)] = found.calls
        assert (settings.hosts, settings.threads) == (["a:1", "b:1"], 3)


class TestPlot:
    @pytest.fixture
    def made(self, tmp_path):
        folder = tmp_path / "runs" / "one"
        folder.mkdir(parents=True)
        (folder / "config.toml").touch()
        log = EventFile(folder)
        seconds = {"calc": 1.0, "comm": 1.0, "sync": 1.0, "wait": 1.0}
        log.write("epoch", epoch=1, step=1, loss=0.5, seconds=seconds)
        log.close()
        return folder

    def test_the_newest_run(self, call, made):
        code, out, err = call("plot")
        assert (code, out, err) == (0, "plot runs/one/plot.png\n", "")
        assert (made / "plot.png").stat().st_size > 1000

    def test_a_named_one(self, call, made, tmp_path):
        assert call("plot", str(made), "-o", "x.svg") == (0, "plot x.svg\n", "")
        assert (tmp_path / "x.svg").stat().st_size > 1000


def test_the_launcher_imports_neither_torch_nor_mpi(tmp_path):
    code = (
        "import sys\nfrom arignote.cli import main\n"
        "try:\n    main(['train', 'digits-mlp', '--dry-run'])\nexcept SystemExit as end:\n"
        "    assert end.code == 0, end.code\n"
        "print([m for m in ('torch', 'mpi4py', 'matplotlib') if m in sys.modules])"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True, cwd=tmp_path
    )
    assert done.stdout.splitlines()[-1] == "[]"
    assert list(tmp_path.iterdir()) == []
