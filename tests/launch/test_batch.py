"""The script for sbatch: its text, and what it does when it runs."""

from __future__ import annotations

import shlex
import subprocess
from pathlib import Path

import pytest

from arignote.launch.batch import script


def test_options_without_a_value_are_left_out(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    options = {"job-name": "my net", "ntasks": 2, "nodes": None, "cpus-per-task": 0}
    text = script(["py", "a b"], Path("runs/a"), options, save_before_seconds=60)
    assert [line for line in text.splitlines() if line.startswith("#SBATCH")] == [
        "#SBATCH '--job-name=my net'",
        "#SBATCH --ntasks=2",
        f"#SBATCH --chdir={tmp_path}",
        "#SBATCH --signal=B:USR1@60",
        "#SBATCH --open-mode=append",
        "#SBATCH --requeue",
    ]
    assert "\npy 'a b' &\n" in text


class Job:
    """Runs a script as Slurm would, with a fake trainer and a fake scontrol."""

    def __init__(self, folder):
        self.folder = folder
        program = folder / "bin" / "scontrol"
        program.parent.mkdir()
        program.write_text(f'#!/bin/sh\necho "$@" > {folder}/asked\n')
        program.chmod(0o755)
        self.environment = {"PATH": f"{program.parent}:/usr/bin:/bin", "SLURM_JOB_ID": "7"}
        (folder / "run" / "checkpoints" / "step-00000001").mkdir(parents=True)

    def __call__(self, trainer, number="", *, before=":", after=":"):
        """(exit code, what scontrol was asked, stderr); the script is sent signal `number`.

        The commands `before` and `after` run directly around the start of the trainer.
        """
        command = ["sh", "-c", trainer]
        text = script(command, Path("run"), {}, save_before_seconds=60)
        start = f"\n{shlex.join(command)} &\n"
        assert start in text
        text = text.replace(start, f"\n{before}{start}{after}\n")
        process = subprocess.Popen(
            ["bash"],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.PIPE,
            stderr=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(text)
        process.stdin.close()
        process.stdin = None
        if number:
            assert process.stdout.readline() == "ready\n"
            subprocess.run(["bash", "-c", f"kill -{number} {process.pid}"], check=True)
        err = process.communicate()[1]
        asked = self.folder / "asked"
        return process.returncode, asked.read_text() if asked.exists() else "", err


@pytest.fixture
def job(tmp_path):
    return Job(tmp_path)


WAIT = "echo ready; i=0; while [ $i -lt 200 ]; do sleep 0.05; i=$((i+1)); done"


@pytest.mark.parametrize("code", [0, 1, 143])
def test_the_job_exits_with_the_code_of_the_run(job, code):
    assert job(f"exit {code}") == (code, "", "")


def test_a_run_that_saved_before_the_limit_is_requeued(job):
    save = "trap 'sleep 0.2; mkdir run/checkpoints/step-00000002; exit 138' USR1"
    assert job(f"{save}; {WAIT}", "USR1") == (0, "requeue 7\n", "")


def test_a_finished_run_is_not_requeued(job):
    assert job(f"trap 'sleep 0.2; exit 0' USR1; {WAIT}", "USR1") == (0, "", "")


def test_a_run_that_saved_nothing_is_not_requeued(job):
    code, asked, err = job(f"trap 'exit 138' USR1; {WAIT}", "USR1")
    assert (code, asked) == (138, "")
    assert (
        err
        == "arignote: the job saved no new step and was not requeued. Use a longer --time limit.\n"
    )


def test_sigterm_is_forwarded_to_the_run(job):
    assert job(f"trap 'sleep 0.2; exit 143' TERM; {WAIT}", "TERM") == (143, "", "")


@pytest.mark.parametrize(
    ("name", "code", "expected"),
    [("USR1", 138, (0, "requeue 7\n", "")), ("TERM", 143, (143, "", ""))],
)
def test_a_signal_directly_after_the_start_reaches_the_run(job, name, code, expected):
    save = f"trap 'mkdir run/checkpoints/step-00000002; exit {code}' {name}; : > ready"
    send = f"until [ -e ready ]; do sleep 0.01; done; kill -{name} $$"
    assert job(f"{save}; {WAIT}", after=send) == expected
    assert (job.folder / "run" / "checkpoints" / "step-00000002").exists()


@pytest.mark.parametrize(("name", "code"), [("USR1", 138), ("TERM", 143)])
def test_a_signal_directly_before_the_start_ends_the_job(job, name, code):
    assert job(": > started", before=f"kill -{name} $$") == (code, "", "")
    assert not (job.folder / "started").exists()
