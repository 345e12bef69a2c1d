"""The script that torchrun starts for each worker. It runs the command and records its exit.

    python wrapper.py

On its own, torchrun would mix the workers' output, parse the script's arguments, and report an exit
only after killing the other workers. The wrapper therefore always exits with 0, and the launcher
decides when to stop the others. It runs before every worker, so it keeps its imports light.
"""

import ctypes
import json
import os
import signal
from contextlib import suppress

JOB = "job.json"
"""The file in the control directory with the command's arguments, the environment variables that
override torchrun's values, and whether the command may start training in a child process."""
PROCESS = "process-"
"""The prefix of a running worker's state directory. The PID of its first process follows.

The worker's processes leave files with the next four prefixes in it.
"""
RUNNING = "running-"
"""Marks a Python process (by pid) that may be training. It is removed on a normal exit."""
GROUP = "group-"
"""Marks a process (by pid) that has created a process group."""
TRAINING = "training-"
"""Marks the start of a training job, by its zero-based index in the command."""
KILLED = "killed-"
"""Records the number of the signal that killed the training process."""
ENDED = "ended_"
"""Marks that a worker has exited. Its rank and exit code follow, as in `ended_1_-9`."""
LAUNCHED = "launched_"
"""Marks that a nested launcher ran its program as this worker. The rank and a time follow."""
PLACE = (
    *("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK"),
    *("MASTER_ADDR", "MASTER_PORT"),
)
"""The rank and rendezvous variables of a worker, which a command may overwrite."""
VISIBLE = ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES")
_PR_SET_PDEATHSIG = 1


def stream_file(rank: int, descriptor: int) -> str:
    """Return the file name of the pipe or terminal for a rank's stdin, stdout or stderr."""
    return f"stream-{rank}-{descriptor}"


def numbers(folder: str, prefix: str) -> list[int]:
    """Return the numeric suffixes of the files in `folder` with this prefix, oldest first."""
    with suppress(OSError), os.scandir(folder) as entries:
        found = []
        for entry in entries:
            with suppress(OSError):
                if entry.name.startswith(prefix):
                    found.append((entry.stat().st_mtime_ns, int(entry.name[len(prefix) :])))
        return [number for _, number in sorted(found)]
    return []


def is_alive(pid: int) -> bool:
    """Return whether the process with this id exists."""
    return os.access(f"/proc/{pid}", os.F_OK)


def _die_with_parent() -> None:
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def _mark(name: str) -> None:
    os.close(os.open(name, os.O_CREAT))


def _become_worker(folder: str, rank: int) -> None:
    _die_with_parent()
    os.setpgid(0, 0)
    with open(f"{folder}/{JOB}", "rb") as file:
        arguments, variables, is_command = json.load(file)
    for descriptor, mode in enumerate((os.O_RDONLY, os.O_WRONLY, os.O_WRONLY)):
        # After an early Ctrl-D, stdin's pipe has no writer, so a blocking open would hang.
        flags = mode | os.O_NOCTTY | os.O_NONBLOCK
        stream = os.open(f"{folder}/{stream_file(rank, descriptor)}", flags)
        os.set_blocking(stream, True)
        os.dup2(stream, descriptor)
    # A shell's background jobs ignore SIGINT, and the worker must not inherit that setting.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    # Python ignores these two signals at startup, but shell pipelines rely on SIGPIPE.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    own = f"{folder}/{PROCESS}{os.getpid()}"
    os.mkdir(own)
    environment = {**os.environ, **variables, "ARIGNOTE_STARTED": str(os.getpid())}
    place = {name: environment.get(name) for name in (*PLACE, *VISIBLE, "ACCELERATE_USE_CPU")}
    environment["ARIGNOTE_PLACE"] = json.dumps([own, place, is_command])
    master = ("RANK", "WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
    environment["ARIGNOTE_MASTER"] = " ".join(place[name] or "" for name in master)
    try:
        os.execve(arguments[0], arguments, environment)
    except OSError as error:
        os.write(2, os.fsencode(f"arignote: could not start {arguments[0]}: {error.strerror}\n"))
        os._exit(126)


def _code_of_training(own: str, code: int) -> int:
    """Return the command's exit code, or the negated signal if one killed the training process."""
    if code > 0 and (signals := numbers(own, KILLED)):
        return -signals[-1]
    # A shell adds 128 to the signal, but a script may also exit with such a code.
    if code - 128 in signal.valid_signals() and numbers(own, RUNNING):
        return 128 - code
    return code


def main() -> None:
    """Run the worker's command, and record its exit code in a marker file."""
    _die_with_parent()
    folder, rank = os.environ["ARIGNOTE_CONTROL"], int(os.environ["RANK"])
    if not (pid := os.fork()):
        _become_worker(folder, rank)
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    own = f"{folder}/{PROCESS}{pid}"
    _mark(f"{folder}/{ENDED}{rank}_{_code_of_training(own, code)}")
    # Rename the directory, because another process may reuse the worker's pid.
    with suppress(FileNotFoundError):
        os.rename(own, f"{folder}/former-{rank}")


if __name__ == "__main__":
    main()
