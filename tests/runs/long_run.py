"""A long run for tests that stop or kill it."""

from __future__ import annotations

from typing import Any

from limits import WAIT_SECONDS

LONG = (
    *("--data", "synthetic:3x16x16,10,train=4000,validation=64", "--batch-size", "16"),
    *("--set", "recorder.every_seconds=0.05", "--set", "checkpoint.every_steps=20"),
)


def start(
    cli: Any, wait_until: Any, reached: Any, workers: int, *more: str, model: str = "cifar10-cnn"
) -> Any:
    """A long run that has come to step 25, and that ends if a worker dies."""
    command = ("train", model, "-n", str(workers), *LONG, "--restarts", "0")
    # However busy the machine is, the workers have time to save.
    command += ("--set", "launch.grace_seconds=3600.0", "--out", "run", *more)
    process = cli.start(*command)
    try:
        wait_until(lambda: process.poll() is not None or reached(cli.folder / "run", 25), "step 25")
    except BaseException:
        process.kill()
        raise
    assert process.poll() is None, process.communicate()
    return process


def finish(process: Any) -> str:
    """Wait for the end of the run, and return its stderr.

    The limit only catches a hang. It is below the run's own deadlines, so those cannot end the run.
    """
    try:
        return str(process.communicate(timeout=WAIT_SECONDS)[1])
    finally:
        process.kill()
