"""Pass each stub to a warm process that suits it: `python -m warm_start.pool FOLDER LISTENER`.

It ends when its standard input closes, so also if pytest is killed, and all forks end with it.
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
_WARM = "from warm_start import program, warm; program.run(warm.serve({}))"
PLAIN_STARTS = 2
"""A warm process with the frameworks only pays if more programs than these have wanted it."""
_MOST_WARM = 24
"""Each takes about 300 MB. The one that has been idle longest makes room for a new one."""


@contextmanager
def started():
    """Yield the folder that processes need on their PYTHONPATH to be forked."""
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
    """Return a PYTHONPATH with which all processes start cold."""
    return os.pathsep.join(one for one in path.split(os.pathsep) if not Path(one, SOCKET).exists())


def _start_warm(request, folder):
    """Return a new warm process, and the channel to it."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    variables = {name: os.environ[name] for name in ("PATH", "HOME") if name in os.environ}
    variables |= request["import_variables"] | (request["framework_variables"] or {})
    variables["PYTHONPATH"] = _LEAN
    if request["wrong_clock"]:
        handle, library = tempfile.mkstemp(".so", dir=Path(folder).parent)
        with open(handle, "wb") as file:
            file.write(request["wrong_clock"])
        variables["LD_PRELOAD"] = f"{library} {variables.get('LD_PRELOAD', '')}"
    with theirs:
        process = subprocess.Popen(
            [sys.executable, "-c", _WARM.format(bool(request["framework_variables"]))],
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
            key += (request["wrong_clock"],)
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
