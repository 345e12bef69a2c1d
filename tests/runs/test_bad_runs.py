"""Mistakes that only a worker can find are reported once, in one line, with exit code 2."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

DIGITS = ("train", "digits-mlp", "--out", "run")


def images(folder: Path) -> Path:
    """A small image folder of two classes."""
    for split in ("train", "test"):
        for label in ("cat", "dog"):
            (folder / split / label).mkdir(parents=True)
            for number in range(6):
                pixels = np.full((8, 8, 3), 20 * number, dtype=np.uint8)
                Image.fromarray(pixels).save(folder / split / label / f"{number}.png")
    return folder


def one_line(ended: Any) -> str:
    (line,) = ended.err.strip().splitlines()
    assert line.startswith("arignote: error: ")
    return str(line)


@pytest.mark.slow
def test_truncated_image(cli: Any) -> None:
    bad = images(cli.folder / "data") / "train/dog/3.png"
    bad.write_bytes(bad.read_bytes()[:40])
    command = ("train", "digits-mlp", "--batch-size", "2", "--data", "imagefolder:data")
    ended = cli(*command, "-n", "2", "--out", "run", code=2)
    line = one_line(ended)
    assert "data/train/dog/3.png" in line
    assert "arignote prepare --skip-bad" in line


@pytest.mark.slow
def test_damaged_and_foreign_checkpoints(cli: Any) -> None:
    setting = ("--data", "synthetic:1x8x8,10,train=96,validation=8", "--epochs", "2")
    cli(*DIGITS, *setting)
    for path in (cli.folder / "run/checkpoints").glob("step-*/weights.safetensors"):
        path.write_bytes(b"nonsense")
    line = one_line(cli("train", "--resume", "run", "--epochs", "3", code=2))
    assert "cannot resume" in line and "has no valid checkpoint" in line
    assert "weights.safetensors does not match its SHA-256" in line


def test_an_error_in_the_users_model_is_reported_once_with_its_traceback(cli: Any) -> None:
    (cli.folder / "mine.py").write_text(
        "from torch import nn\n"
        "from arignote import Model\n"
        "class Mine(Model):\n"
        "    defaults = {'run.data': 'synthetic:1x8x8,10'}\n"
        "    def build(self):\n"
        "        return nn.Sequential(nn.Flatten(), nn.Linear(63, 10))\n"
    )
    ended = cli("train", "mine.py:Mine", "-n", "2", "--out", "run", code=1)
    assert ended.err.count("Traceback (most recent call last)") == 1
    assert "RuntimeError: addmm: mat1 and mat2 shapes cannot be multiplied" in ended.err
    assert ended.err.startswith("arignote: worker ")


@pytest.mark.slow
def test_workers_that_never_join(cli: Any) -> None:
    fake = cli.folder / "mpirun"
    fake.write_text(
        '#!/bin/sh\nif [ "$1" = --version ]; then echo "mpirun (Open MPI) 5.0.0"; exit 0; fi\n'
        "exec sleep 3600\n"
    )
    fake.chmod(0o755)
    settings = ("--set", f"launch.mpirun={fake}", "--set", "launch.start_timeout_seconds=1.5")
    ended = cli(*DIGITS, "-n", "2", *settings, code=1)
    assert "not all of the 2 workers started within 1.5 s" in one_line(ended)


def test_full_shared_memory_is_reported_before_the_start(cli: Any) -> None:
    mount = "mount -t tmpfs -o size=64k tmpfs /dev/shm"
    if subprocess.run(
        ["unshare", "-m", "sh", "-c", mount], capture_output=True, check=False
    ).returncode:
        pytest.skip("only root can make /dev/shm small")
    command = f'{mount} && exec "$0" -m arignote train digits-mlp -n 2 --out run'
    ended = subprocess.run(
        ["unshare", "-m", "sh", "-c", command, sys.executable],
        cwd=cli.folder,
        env=cli.environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.returncode == 2
    (line,) = ended.stderr.strip().splitlines()
    assert "/dev/shm has only 64 KiB free, but MPI needs 16,384 KiB to connect the workers" in line
    assert not (cli.folder / "run").exists()


@pytest.mark.slow
def test_a_worker_that_dies_while_the_disk_is_full(cli: Any) -> None:
    (cli.folder / "mine.py").write_text(
        "import os, pathlib, signal\n"
        "from arignote.models.digits import DigitsMLP\n"
        "class Mine(DigitsMLP):\n"
        "    def loss(self, batch):\n"
        "        if pathlib.Path('run/checkpoints').exists():\n"
        "            try: pathlib.Path('run/fill').write_bytes(bytes(1 << 20))\n"
        "            except OSError: os.kill(os.getpid(), signal.SIGKILL)\n"
        "        return super().loss(batch)\n"
    )
    (cli.folder / "run").mkdir()
    command = (
        "mount -t tmpfs -o size=1m tmpfs run && exec "
        f"{sys.executable} -m arignote train mine.py:Mine -n 2 --data digits --epochs 5 --out run"
    )
    ended = subprocess.run(
        ["unshare", "-m", "sh", "-c", command],
        cwd=cli.folder,
        env=cli.environment,
        capture_output=True,
        text=True,
        check=False,
    )
    if "mount:" in ended.stderr or "unshare:" in ended.stderr:
        pytest.skip("only root can make a small disk")
    assert ended.returncode == 1
    last = ended.stderr.splitlines()[-1]
    assert (
        "was killed by SIGKILL. The run cannot continue: cannot write to the run directory run"
        in last
    )


@pytest.mark.slow
def test_a_model_file_that_starts_a_run(cli: Any) -> None:
    (cli.folder / "loop.py").write_text(
        "from torch import nn\n"
        "from arignote import BSP, Model\n"
        "class Net(Model):\n"
        "    defaults = {'run.data': 'synthetic:1x8x8,10', 'train.epochs': 1}\n"
        "    def build(self):\n"
        "        return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))\n"
        "rule = BSP()\n"
        "rule.init(devices=['cpu0'], modelfile='loop.py', modelclass='Net')\n"
    )
    line = one_line(cli("train", "loop.py:Net", "--out", "run", code=2))
    assert "tried to start another run when a worker imported it. Put the init() and wait()" in line


@pytest.mark.slow
def test_a_resume_that_fails_leaves_a_finished_run_as_it_was(cli: Any) -> None:
    small = ("--data", "synthetic:1x8x8,10,train=96,validation=8", "--epochs", "1")
    cli(*DIGITS, *small)
    run = cli.folder / "run"
    before = {path: path.read_bytes() for path in run.rglob("*") if path.is_file()}
    other = ("--data", "synthetic:1x9x9,10,train=96,validation=8", "--epochs", "2")
    line = one_line(cli("train", "--resume", "run", "-n", "2", *other, code=2))
    assert "belongs to a different model" in line
    assert {path: path.read_bytes() for path in run.rglob("*") if path.is_file()} == before


@pytest.mark.slow
def test_a_run_that_cannot_be_saved_fails(cli: Any) -> None:
    (cli.folder / "run").mkdir()
    (cli.folder / "run/checkpoints").touch()
    small = ("--data", "synthetic:1x8x8,10,train=96,validation=8", "--epochs", "1")
    last = cli(*DIGITS, *small, code=1).err.splitlines()[-1]
    assert last.startswith(
        "arignote: error: training finished, but the final checkpoint could not be written"
    )
    assert last.endswith("There is no earlier checkpoint on disk.")


@pytest.mark.slow
def test_a_run_folder_deleted_during_the_run(cli: Any) -> None:
    (cli.folder / "tidy.py").write_text(
        "import shutil\n"
        "from arignote.models.digits import DigitsMLP\n"
        "class Tidy(DigitsMLP):\n"
        "    defaults = {'run.data': 'synthetic:1x8x8,10,train=96', 'train.epochs': 1}\n"
        "    def loss(self, batch):\n"
        "        shutil.rmtree('run', ignore_errors=True)\n"
        "        return super().loss(batch)\n"
    )
    line = one_line(cli("train", "tidy.py:Tidy", "-n", "2", "--out", "run", code=1))
    assert "run no longer exists, so step 2 cannot be saved and the run is stopping" in line
