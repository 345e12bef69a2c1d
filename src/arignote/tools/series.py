"""Run a series of training jobs in subprocesses, for `arignote compare` and `arignote chaos`."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing import get_context
from pathlib import Path
from runpy import run_module
from tempfile import TemporaryDirectory, TemporaryFile
from typing import IO

from arignote.base.env_vars import CONNECT_VARIABLE
from arignote.base.errors import UserError, failed
from arignote.base.fork_server import SHARED_SERVER, end_server, start_server
from arignote.base.orphans import die_with_parent
from arignote.config.settings import Launch
from arignote.launch.command import prepare
from arignote.launch_common.signals import stop_signals
from arignote.recorder.summary import Summary, read_summary

_POLL_SECONDS = 0.1


@contextmanager
def one_fork_server() -> Iterator[dict[str, str]]:
    """Start a fork server shared by all runs, and yield the environment variables that select it.

    This avoids importing torch again for every run. The dict is empty if no server can be shared.
    """
    try:
        environment = prepare(Launch(workers=2), []).environment
    except UserError:
        environment = {}
    environment.pop(CONNECT_VARIABLE, None)  # `prepare` also drops it for runs on remote hosts.
    # Do not share a server without MPI, or in a Slurm job, where a server needs a job step.
    if not environment or "SLURM_JOB_ID" in os.environ:
        yield {}
        return
    with TemporaryDirectory(prefix="arignote-") as name, ExitStack() as stack:
        variables = {}
        # If the server's socket cannot be created, the runs start without a shared server.
        with suppress(OSError):
            server = stack.enter_context(start_server(name, environment, lasts=True))
            stack.callback(end_server, server, name, environment)
            variables[SHARED_SERVER] = f"{server.pid} {name}"
        yield variables


def train(
    arguments: Sequence[str], out: Path, variables: Mapping[str, str], *, is_script: bool = False
) -> Summary:
    """Run `arignote train ARGUMENTS --out OUT` in a subprocess and return the run's summary.

    Args:
        variables: environment variables to set in the subprocess.
        is_script: run `arignote run --out OUT ARGUMENTS` instead.

    Raises:
        UserError: the arguments are invalid.
        ArignoteError: the run failed.
        KeyboardInterrupt: this process or the run was stopped by a signal.
    """
    words = ["arignote", "train", *arguments, "--out", str(out)]
    if is_script:
        words = ["arignote", "run", "--out", str(out), *arguments]
    with TemporaryFile("w+") as errors:
        # Fork to reuse our imports, which would cost a new interpreter half a second.
        process = get_context("fork").Process(target=_launch, args=(words, variables, errors))
        process.start()
        asked: list[int] = []
        passed_on = 0
        with stop_signals(asked):
            while process.is_alive():
                process.join(_POLL_SECONDS)
                if len(asked) > passed_on:
                    process.terminate()  # the first signal saves a checkpoint, the second exits
                    passed_on += 1
        errors.seek(0)
        message = errors.read().strip().rpartition("\n")[2].removeprefix("arignote: error: ")
    if asked or (process.exitcode or 0) >= 128:
        raise KeyboardInterrupt
    summary = read_summary(out)
    if process.exitcode or summary is None:
        raise (failed if process.exitcode not in (0, 2) else UserError)(message)
    return summary


def _launch(words: list[str], variables: Mapping[str, str], errors: IO[str]) -> None:
    # Use a separate process group, so that Ctrl-C only arrives once, forwarded by the parent.
    os.setpgrp()
    die_with_parent(signal.SIGTERM)
    os.environ.update(variables)
    with Path(os.devnull).open("w") as nothing:
        os.dup2(nothing.fileno(), 1)
    os.dup2(errors.fileno(), 2)
    sys.argv = words
    run_module("arignote", run_name="__main__")
