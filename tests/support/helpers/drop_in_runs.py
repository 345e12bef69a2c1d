"""Runs the jobs of `worker_checks/drop_in_scripts.py` under torchrun, and compares weights."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import torch

DRIVER = str(Path(__file__).parents[1] / "worker_checks/drop_in_scripts.py")
RULES = ("bsp", "local-sgd", "diloco")
PLAIN = ("gpt", "gpt-resumed", "images", "images-resumed", "gan", "closure", "sync-norm")
FRAMEWORKS = tuple(
    name + suffix for name in ("accelerate", "trainer", "lightning") for suffix in ("", "-resumed")
)


def names(rules, jobs):
    return [f"{rule}/{job}" for rule in rules for job in jobs]


def check_against_torchrun(folder, environment, workers, jobs):
    """Run the `jobs` under torchrun, and assert that `folder` has their weights."""
    reference = folder / "torchrun"
    reference.mkdir()
    torchrun = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={workers}"]
    torchrun += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    # A DataLoader hangs if the path of its Unix socket is too long, as below pytest's folder.
    with TemporaryDirectory(prefix="arignote-") as short:
        variables = {"GLOO_SOCKET_IFNAME": "lo", "ACCELERATE_USE_CPU": "true", "TMPDIR": short}
        done = subprocess.run(
            [*torchrun, DRIVER, *jobs],
            cwd=reference,
            env=environment | variables,
            capture_output=True,
            text=True,
            check=False,
        )
    assert done.returncode == 0, done.stderr
    differences = {}
    for job in jobs:
        ours, theirs = (torch.load(top / job / "weights.pt") for top in (folder, reference))
        assert ours.keys() == theirs.keys()
        differences |= {(job, key): float((ours[key] - theirs[key]).abs().max()) for key in ours}
    assert {name: size for name, size in differences.items() if not size <= 1e-5} == {}
