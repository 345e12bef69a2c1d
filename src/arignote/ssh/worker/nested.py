"""Make a nested torchrun in the user's command start its program once, as the current worker.

The program is a child process, as it would be under torchrun, so the caller continues afterward.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from arignote.base.control import mark
from arignote.base.env_vars import PLACE_VARIABLE
from arignote.base.orphans import die_with_parent
from arignote.ssh.worker import rank_env, wrapper

_PASSED_ON = (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1)


def start(
    config: Any, entrypoint: str | Callable[..., Any], arguments: list[Any]
) -> dict[int, Any]:
    """Run the program of a nested launcher, and return its result as `{rank: result}`.

    Return an empty dict if this process is not a worker.

    Raises:
        SystemExit: the program failed. It has already printed its own error.
    """
    if (env := rank_env.find()) is None:
        return {}
    _remove_log_folder(config)
    env.mention_options()
    variables = {name: value for name in wrapper.PLACE if (value := env.variables[name])}
    variables |= rank_env.enough_gpus(env)
    rank, local_rank = int(variables["RANK"]), variables.get("LOCAL_RANK", "0")
    mark(f"{wrapper.LAUNCHED}{rank}_{time.time_ns()}")
    # `torch.distributed.launch` passes the local rank as an argument.
    arguments = [
        argument.replace("${local_rank}", local_rank) if isinstance(argument, str) else argument
        for argument in arguments
    ]
    if callable(entrypoint):
        os.environ.update(variables)
        return {rank: entrypoint(*arguments)}
    variables[PLACE_VARIABLE] = json.dumps(env._replace(is_passed_on=True))
    code = _run([entrypoint, *map(str, arguments)], {**os.environ, **variables})
    if code < 0:
        env.mark(f"{wrapper.KILLED}{-code}")
    if code == -signal.SIGINT:
        # After Ctrl-C, a shell only aborts its script if the command was killed by SIGINT.
        with suppress(ValueError):
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            signal.raise_signal(signal.SIGINT)
    if code:
        raise SystemExit(code if code > 0 else 128 - code)
    return {rank: None}


def _run(words: Sequence[str], environment: dict[str, str]) -> int:
    sys.stdout.flush()
    child = subprocess.Popen(words, env=environment, preexec_fn=die_with_parent)
    with _passing_signals(child):
        # Poll, because a signal delivered to another thread is only handled when this one wakes.
        while True:
            with suppress(subprocess.TimeoutExpired):
                return child.wait(0.5)


@contextmanager
def _passing_signals(child: subprocess.Popen[bytes]) -> Iterator[None]:
    def pass_on(number: int, _: object) -> None:
        # Ctrl-C goes to the whole process group, so the child has already received it.
        if number != signal.SIGINT:
            child.send_signal(number)

    is_main = threading.current_thread() is threading.main_thread()
    numbers = (signal.SIGINT, *_PASSED_ON) if is_main else ()
    before = {number: signal.signal(number, pass_on) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler or signal.SIG_DFL)


def _remove_log_folder(config: Any) -> None:
    """Remove the empty temporary log directory that torchrun has already created."""
    with suppress(AttributeError, OSError):
        folder = config.logs_specs.root_log_dir
        if folder.startswith(os.path.join(tempfile.gettempdir(), "torchelastic_")):
            os.rmdir(folder)
