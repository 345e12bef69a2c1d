"""A server that routes new test processes to "warm" processes that have already imported torch.

Usage: `python -m warm_start.pool FOLDER LISTENER`. The server and all forks exit when its standard
input closes, which also happens if pytest is killed.
"""

import marshal
import os
import select
import shutil
import socket
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path

from warm_start.stub import MESSAGE_BYTES, SOCKET, confinement, rights

_LEAN = str(Path(__file__).parents[1])
_WARM = "from warm_start import program, warm; program.run(warm.serve({!r}, {}))"
PLAIN_STARTS = 2
"""Preload the frameworks only after more than this many programs have asked for them."""
_MOST_WARM = 24
"""Each warm process uses about 300 MB. The least recently used one is evicted first."""


@contextmanager
def started():
    """Start the fork server, and yield the directory to add to PYTHONPATH to use it."""
    # The path of a socket must be short.
    closed = tempfile.mkdtemp(prefix="arignote-warm-", dir="/tmp")
    # Whoever reaches the socket can act as this user. So others only reach it on an unlike host,
    # which mounts the inner folder for its guest.
    os.mkdir(folder := f"{closed}/pool")
    os.chmod(folder, 0o755)
    Path(folder, __package__).symlink_to(Path(__file__).parent)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(f"{folder}/{SOCKET}")
        os.chmod(f"{folder}/{SOCKET}", 0o777)
        listener.listen(socket.SOMAXCONN)
        pool = subprocess.Popen(
            [sys.executable, "-m", __name__, folder, str(listener.fileno())],
            env=os.environ | {"PYTHONPATH": _LEAN},
            stdin=subprocess.PIPE,
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
    with pool:
        yield folder


def without_pools(path):
    """Return the PYTHONPATH `path` without the entries that enable the fork server."""
    return os.pathsep.join(one for one in path.split(os.pathsep) if not Path(one, SOCKET).exists())


def _start_warm(request, folder):
    """Start a process that preloads torch, and return it with a socket connected to it."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    variables = {name: os.environ[name] for name in ("PATH", "HOME") if name in os.environ}
    variables |= request["import_variables"] | (request["framework_variables"] or {})
    variables["PYTHONPATH"] = _LEAN
    if request["wrong_clock"]:
        handle, library = tempfile.mkstemp(".so", dir=Path(folder).parent)
        with open(handle, "wb") as file:
            file.write(request["wrong_clock"])
        variables["LD_PRELOAD"] = f"{library} {variables.get('LD_PRELOAD', '')}"
    code = _WARM.format(request["role"], bool(request["framework_variables"]))
    with theirs:
        process = subprocess.Popen(
            [sys.executable, "-c", code],
            env=variables,
            cwd=_LEAN,
            stdin=theirs,
            # Python remembers whether it can seek in a stream, and those of most forks are pipes.
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            preexec_fn=lambda: os.sched_setaffinity(0, request["cores"]),
        )
    return process, ours


def _can_serve(request):
    can_become_user = os.geteuid() == 0 and request["user"]
    has_rights = request["rights"] == rights() or can_become_user
    return has_rights and request["confinement"] == confinement()


def _serve(listener, folder, warm):
    wanted = Counter()
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        # If the channel closes without an answer, the stub starts cold.
        with listener.accept()[0] as channel, suppress(OSError, EOFError):
            request = marshal.loads(channel.recv(MESSAGE_BYTES, socket.MSG_PEEK))
            if not _can_serve(request):
                continue
            variables = request["import_variables"]
            threads = 1 if variables.get("OMP_NUM_THREADS") == "1" else len(request["cores"])
            # Forks of one process have the same hashes and addresses. That would hide an order of
            # a set on which workers disagree, so neighbors come from different processes.
            key = frozenset(variables.items()), threads, request["has_odd_rank"]
            key += request["wrong_clock"], request["role"]
            if theirs := request["framework_variables"]:
                wanted[longer := (*key, frozenset(theirs.items()))] += 1
                if wanted[longer] > PLAIN_STARTS:
                    key = longer
                else:
                    request["framework_variables"] = None
            warm[key] = warm.pop(key, None) or _start_warm(request, folder)
            socket.send_fds(warm[key][1], [b"."], [channel.fileno()])
            if len(warm) > _MOST_WARM:
                warm.pop(next(iter(warm)))[1].close()


def main(folder, listener):
    # Tests have more workers than cores. Two workers' messages over gloo then took a third of the
    # processor time with this policy, under which a thread that wakes does not preempt another.
    with suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    warm = {}
    try:
        _serve(socket.socket(fileno=int(listener)), folder, warm)
    finally:
        for process, _ in warm.values():
            process.kill()
            process.wait()
        shutil.rmtree(Path(folder).parent, ignore_errors=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
