"""`arignote doctor --train` on CPUs."""

import sys
from itertools import takewhile

import pytest
from made_run import write_run

from arignote.base.errors import ArignoteError, UserError, failed
from arignote.config.settings import Launch
from arignote.tools.doctor import self_test, whole_runs
from arignote.tools.doctor.report_file import write_report
from arignote.tools.doctor.self_test import Trial

WITHOUT_MPI = (
    *("qsgd's kernels on localhost, cpu", "trickle's kernels on localhost, cpu"),
    *("auto with qsgd", "auto after switching to trickle"),
)


def table(lines, first_heading):
    """Return the first two columns of the Markdown table that has this first heading."""
    rows = [[cell.strip() for cell in line.split("|")[1:3]] for line in lines]
    start = next(number for number, row in enumerate(rows) if row[:1] == [first_heading])
    return dict(takewhile(bool, rows[start + 2 :]))


@pytest.mark.slow
def test_every_route_for_cpus_is_right(mpi_cli):
    lines = mpi_cli("doctor", "--train").out.splitlines()
    results = table(lines, "route")
    right = dict.fromkeys(("auto", "shm", "asa", "ring", "hier", "allreduce"), "right")
    assert results == right | dict.fromkeys(("ipc", "nccl"), "not available")
    assert lines[-1] == "no problems found"
    runs = table(lines, "run")
    with_mpi = ("trickle", "train", "train with a restart", "a DDP script", "an FSDP script")
    assert runs == dict.fromkeys((*WITHOUT_MPI, *with_mpi), "right")
    [report] = mpi_cli.folder.iterdir()
    assert "\n".join(lines) in report.read_text()
    assert "was killed by SIGKILL; training resumed from step 1" in report.read_text()


@pytest.mark.slow
def test_one_machine_switches_to_trickle_without_mpi(cli):
    lines = cli("doctor", "--train", "--set", "launch.mpirun=none").out.splitlines()
    runs = table(lines, "run")
    assert runs == dict.fromkeys(WITHOUT_MPI, "right")
    assert table(lines, "method") == {"one worker alone": "1", "plain DDP": "2"}
    assert lines[-2].startswith("note: qsgd and trickle speed up training across hosts")
    assert lines[-1] == "no problems found"


def test_wrong_and_failed_routes_stand_out():
    found = {"exchange": "asa:fp32", "difference": 0.0, "resumes": True, "notes": {}}
    routes = {"a": found | {"difference": float("nan")}, "b": found | {"resumes": False}, "c": {}}
    text = Trial(routes=routes, problems=["c has failed"]).text()
    text = " ".join(text.split())
    assert "| a | WRONG | nan | bitwise identical |" in text
    assert "| b | WRONG | 0e+00 | DIFFERENT |" in text
    assert "| c | FAILED |" in text
    assert text.endswith("problem: c has failed")


def test_every_whole_run_is_tried_and_judged(monkeypatch, tmp_path):
    def train(launch, folder, moved, *, kills):
        if kills:
            return {"difference": float("nan")}
        sys.stderr.write("NCCL WARN no route\n")
        raise failed("worker 1 was killed by SIGSEGV")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(self_test, "_try_routes", lambda *_: {"moved": 1.0, "devices": ["cpu"]})
    monkeypatch.setattr(whole_runs, "try_defaults", train)
    monkeypatch.setattr(whole_runs, "try_script", lambda *_: None)
    trial, details = self_test.try_training(Launch())
    assert trial.problems == [
        "train failed: worker 1 was killed by SIGSEGV",
        "train with a restart produced incorrect weights",
        "a DDP script failed: it produced no result",
        "an FSDP script failed: it produced no result",
    ]
    assert "| train with a restart | WRONG | nan |" in " ".join(trial.text().split())
    assert details["Output of train"] == "NCCL WARN no route\nworker 1 was killed by SIGSEGV"


@pytest.mark.parametrize(
    ("kills", "code", "message"),
    [
        (False, 0, "the run restarted unexpectedly: a crash"),
        (True, 0, "the test did not kill a worker, so restarting was not tested"),
        (False, 1, "exit code 1"),
    ],
)
def test_a_whole_run_must_go_as_planned(monkeypatch, tmp_path, kills, code, message):
    def train(settings, folder, resume):
        write_run(folder, [{"event": "restart", "time": 0, "reason": "a crash"}])
        return code

    monkeypatch.setattr(whole_runs, "train", train)
    with pytest.raises(ArignoteError, match=message):
        whole_runs.try_defaults(Launch(workers=2), tmp_path / "own", 1.0, kills=kills)


def test_the_report_has_no_secrets(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    variables = {"NCCL_DEBUG": "WARN", "NCCL_AUTH_KEY": "abc", "HF_TOKEN": "hf_made_up"}
    for name, value in (variables | {"MY_PLANS": "private", "HOME": "/home/ada"}).items():
        monkeypatch.setenv(name, value)
    output = "401 for hf_made_up at https://ada:word@example.org in /home/ada/train.py"
    text = write_report("no problems found", {"Output": output}).read_text()
    assert "401 for *** at https://***@example.org in ~/train.py" in text
    assert "NCCL_DEBUG=WARN" in text
    assert not any(word in text for word in ("NCCL_AUTH_KEY", "HF_TOKEN", "private"))


def test_the_report_has_only_the_names_of_commands(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    commands = {
        "OMPI_MCA_plm_rsh_agent": "sshpass -p made-up ssh",
        "I_MPI_HYDRA_BOOTSTRAP_EXEC_EXTRA_ARGS": "-pabc",
        "OMPI_MCA_any_other": "login --with made-up",
    }
    for name, value in (commands | {"I_MPI_HYDRA_BOOTSTRAP": "ssh"}).items():
        monkeypatch.setenv(name, value)
    text = write_report("", {"Output": "cannot run sshpass -p made-up ssh"}).read_text()
    expected = {"cannot run ***", "I_MPI_HYDRA_BOOTSTRAP=ssh", *(f"{n}=***" for n in commands)}
    assert expected <= set(text.splitlines())


def test_a_report_that_cannot_be_written(monkeypatch, tmp_path):
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()
    with pytest.raises(UserError, match=r"cannot write arignote-doctor-.*\.md \(No such file"):
        write_report("no problems found", {})


def test_the_verdict_does_not_hide_missing_kernels():
    trial = Trial(runs={"kernels": {"refused": "no Triton"}})
    assert trial.text().endswith("but some features above are not available")
