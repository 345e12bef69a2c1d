"""Jobs with dummy GPUs: where the workers run, which GPUs they see, and what ends a job step."""

from __future__ import annotations

import re
import sys
from collections import Counter
from typing import Any

import pytest

pytestmark = pytest.mark.slow

SHOW = """\
import os, platform
from arignote.launch_common.slurm_gpus import has_own_gpus

gpus, threads = os.environ.get("CUDA_VISIBLE_DEVICES", "all"), os.environ["OMP_NUM_THREADS"]
kind = "bound" if has_own_gpus(os.environ) else "free"
os.write(1, f"worker {platform.node()} {gpus} {threads} {kind}\\n".encode())
"""
ALL = "0,1,2,3"


@pytest.fixture
def user(user: Any) -> Any:
    (user.folder / "show.py").write_text(SHOW)
    return user


def workers(said: str) -> dict[str, int]:
    """How many workers have printed each `HOST GPUS THREADS KIND`."""
    return Counter(re.findall(r"worker (h\d \S+ \d+ \w+)", said))


def each(count: int, what: str) -> dict[str, int]:
    return {f"{host} {what}": count for host in ("h1", "h2")}


@pytest.mark.parametrize(
    ("job", "options", "expected"),
    [
        ("--gres=gpu:4 --exclusive", "", each(4, f"{ALL} 2 free")),
        ("--gres=gpu:4 -c 8", "", each(4, f"{ALL} 2 free")),
        ("--gres=gpu:4 -c 8", "--nproc-per-node 4", each(4, f"{ALL} 2 free")),
        ("--gres=gpu:4 -c 8", "--nproc-per-node 2", each(2, f"{ALL} 4 free")),
        ("--gres=gpu:4 --exclusive", "-n 4", {f"h1 {ALL} 2 free": 4}),
        ("--gpus=8 --exclusive", "-n 4", {f"h1 {ALL} 2 free": 4}),
        ("--gpus=6 -c 4", "", {f"h1 {ALL} 1 free": 4, "h2 0,1 1 free": 2}),
        # The job of a script for torchrun.
        ("--ntasks-per-node=1 --gres=gpu:2 -c 4", "--nproc-per-node 2", each(2, "0,1 2 free")),
    ],
)
def test_the_workers_follow_the_gpus(user: Any, job: str, options: str, expected: Any) -> None:
    said = user.arignote("run", *options.split(), "show.py", within=f"-N 2 {job}")
    assert workers(said) == expected, said
    assert "arignote:" not in said


def test_a_submitted_job_has_as_many_workers_on_each_node(user: Any) -> None:
    script = user.arignote("submit", "net.py:Net", "-n", "8", "--nodes", "2")
    shown = re.sub(r" train net.py:Net .* &", " run show.py &", script)
    (user.folder / "job.sh").write_text(shown)
    for more, count in (([], 4), (["--ntasks=4"], 2)):
        job = user.run("sbatch", "--parsable", "--gres=gpu:4", *more, "job.sh").strip()
        said = user.wait_for_job(job, 400)
        assert workers(said) == each(count, f"{ALL} {4 // count} free"), said


def test_shared_gpus_beside_idle_ones_are_reported(user: Any) -> None:
    said = user.arignote("run", "show.py", within="-N 2 -n 8 --gres=gpu:4")
    assert said.count("arignote: 7 workers on h1 share 4 GPUs, while 3 of the job's GPUs") == 1


@pytest.mark.parametrize(
    ("job", "options", "expected"),
    [
        ("--ntasks-per-node=2 --gpus-per-task=1", "", each(2, "2,3 1 free")),
        ("--ntasks-per-node=1 --gpus-per-task=2 -c 2", "--nproc-per-node 2", each(2, "2,3 1 free")),
        ("-n 3 --gpus-per-task=1", "", {"h1 2,3 1 free": 2, "h2 2 1 free": 1}),
        ("--gpus=4 --ntasks-per-gpu=1", "", each(2, "2,3 1 free")),
        (
            "--ntasks-per-node=2 --gpus-per-task=1",
            "--set launch.launcher=mpirun",
            each(2, "2,3 1 free"),
        ),
        (
            "--ntasks-per-node=2 --gpus-per-task=1 --gpu-bind=single:1",
            "",
            each(1, "2 1 bound") | each(1, "3 1 bound"),
        ),
    ],
)
def test_with_gpus_per_task_workers_see_those_of_their_job_only(
    user: Any, job: str, options: str, expected: Any
) -> None:
    other = user.run("salloc", "--no-shell", "-N", "2", "--gres=gpu:2")
    try:
        said = user.arignote("run", *options.split(), "show.py", within=f"-N 2 {job}")
    finally:
        user.run("scancel", *re.findall(r"Granted job allocation (\d+)", other))
    assert workers(said) == expected, said


@pytest.mark.parametrize("by", ["srun", "mpirun"])
def test_a_shell_with_two_cores_starts_two_workers(user: Any, by: str) -> None:
    command = f"{sys.executable} -m arignote run -n 2 --set launch.launcher={by} show.py"
    shell = ["srun", "-c", "2", "--pty", "bash", "-c", command]
    said = user.run(sys.executable, "-c", f"import pty; pty.spawn({shell!r})")
    assert workers(said) == {"h1 all 1 free": 2}, said


def test_a_wait_time_ends_neither_step(user: Any) -> None:
    # The fork servers' step has a spare task on h1, and worker 0 ends before the others.
    script = """\
import os, subprocess, time
if os.environ["RANK"] != "0":
    time.sleep(8)
    steps = subprocess.check_output(["squeue", "--noheader", "--steps"], text=True)
    os.write(1, f"{len(steps.splitlines())} steps\\n".encode())
"""
    (user.folder / "late.py").write_text(script)
    # This variable stands for the site's WaitTime.
    user.environment["SLURM_WAIT"] = "1"
    said = user.arignote("run", "--restarts", "1", "late.py", within="-N 2 -n 3")
    assert said.count("2 steps") == 2, said
