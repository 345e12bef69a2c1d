"""What torchrun starts in a worker's place: it runs the script, and notes how that ends.

    python keeper.py

torchrun would mix the workers' output, read the script's arguments as its own, and report an end
only after it has killed the other workers. So the keeper always exits with 0, and the launcher
decides when the others end. It runs before every worker, so it only imports what starts quickly.
"""

import ctypes
import json
import os
import signal
import sys
from contextlib import suppress

JOB = "job.json"
"""This file in the control folder has the script's words, and variables that override torchrun."""
PROCESS = "process-"
"""A file with this prefix exists while a worker runs. The worker's process id follows."""
ENDED = "ended_"
"""A file with this prefix says that a worker has ended, with its rank and code: `ended_1_-9`."""
_PR_SET_PDEATHSIG = 1


def stream_file(rank: int, descriptor: int) -> str:
    """Return the name of the pipe or terminal that a worker gets as this descriptor."""
    return f"stream-{rank}-{descriptor}"


def _die_with_parent() -> None:
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def _mark(name: str) -> None:
    os.close(os.open(name, os.O_CREAT))


def _become_worker(folder: str, rank: int) -> None:
    _die_with_parent()
    os.setpgid(0, 0)
    with open(f"{folder}/{JOB}", "rb") as file:  # noqa: PTH123
        words, variables = json.load(file)
    for descriptor, mode in enumerate((os.O_RDONLY, os.O_WRONLY, os.O_WRONLY)):
        stream = os.open(f"{folder}/{stream_file(rank, descriptor)}", mode | os.O_NOCTTY)
        os.dup2(stream, descriptor)
    # A shell lets its background jobs ignore Ctrl-C, and their children would inherit that.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    _mark(f"{folder}/{PROCESS}{os.getpid()}")
    environment = {**os.environ, **variables, "ARIGNOTE_STARTED": str(os.getpid())}
    os.execve(sys.executable, [sys.executable, "-u", *words], environment)


def main() -> None:
    """Run the worker, and leave a file that says how it has ended."""
    _die_with_parent()
    folder, rank = os.environ["ARIGNOTE_CONTROL"], int(os.environ["RANK"])
    if not (pid := os.fork()):
        _become_worker(folder, rank)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    _mark(f"{folder}/{ENDED}{rank}_{code}")
    # Another process may get the worker's id.
    with suppress(FileNotFoundError):
        os.unlink(f"{folder}/{PROCESS}{pid}")  # noqa: PTH108


if __name__ == "__main__":
    main()
