"""Start test workers on loopback as torchrun would, with mpi4py made unimportable."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from itertools import count, islice
from tempfile import TemporaryFile

TORCHRUN = (sys.executable, "-m", "torch.distributed.run")
_PORTS_OF_A_PROCESS = 500
_turns = count(os.getpid())


def free_port():
    """Return a free port that no other test in this pytest run will take.

    A port chosen by the kernel could be given to another test before the workers bind it. Ephemeral
    ports start at 32768, so each xdist process uses a separate range below that. Two pytest runs on
    one machine share these ranges and may still collide.
    """
    process = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    first = 10_000 + _PORTS_OF_A_PROCESS * (process % 20)
    for turn in islice(_turns, _PORTS_OF_A_PROCESS):
        port = first + turn % _PORTS_OF_A_PROCESS
        with suppress(OSError), socket.socket() as trial:
            trial.bind(("", port))
            return port
    raise OSError(f"the {_PORTS_OF_A_PROCESS} ports from {first} on are all in use")


def pretend_process_group(monkeypatch, rank, size):
    """Patch `torch.distributed` so that this process appears to be in the default process group."""
    monkeypatch.setattr("arignote.comm.rendezvous.dist.is_initialized", lambda: True)
    monkeypatch.setattr("arignote.comm.rendezvous.dist.get_rank", lambda: rank)
    monkeypatch.setattr("arignote.comm.rendezvous.dist.get_world_size", lambda: size)
    monkeypatch.setattr("arignote.comm.rendezvous.default_store", lambda: None)


def hide_mpi(folder, path):
    """Return a PYTHONPATH with which `import mpi4py` fails."""
    hidden = folder / "no-mpi"
    hidden.mkdir(exist_ok=True)
    (hidden / "mpi4py.py").write_text("raise ImportError('there is no MPI here')\n")
    return f"{hidden}:{path}"


def environment_of(cli, **variables):
    """Return the environment variables for launching workers on loopback without MPI."""
    return cli.environment | {
        "PYTHONPATH": hide_mpi(cli.folder, cli.environment["PYTHONPATH"]),
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(free_port()),
        "GLOO_SOCKET_IFNAME": "lo",
        "OMP_NUM_THREADS": "1",
        "TMPDIR": str(cli.folder),
        # With a test's own PYTHONPATH, Lightning finds mpi4py, and Open MPI leaves a file.
        "OMPI_MCA_btl_sm_backing_directory": str(cli.folder),
        **variables,
    }


def run_launcher(cli, *command, code=0, **variables):
    """Run a command that starts the workers itself."""
    done = subprocess.run(
        [*map(str, command)],
        cwd=cli.folder,
        env=environment_of(cli, **variables),
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == code, f"exit code {done.returncode}\n{done.stdout}\n{done.stderr}"
    return done


@contextmanager
def started_workers(cli, size, *arguments, prefixes=None, **variables):
    """Start workers and yield a wait function for each. Remaining workers are killed on exit.

    The workers get torchrun's environment variables directly, which is faster than using torchrun.
    """
    environment = environment_of(cli, WORLD_SIZE=str(size), **variables)

    def start(rank, stack):
        out, err = (stack.enter_context(TemporaryFile("w+")) for _ in range(2))  # noqa: SIM115
        command = [*(prefixes or {}).get(rank, ()), sys.executable, *map(str, arguments)]
        own = environment | {"RANK": str(rank), "LOCAL_RANK": str(rank)}
        process = subprocess.Popen(command, cwd=cli.folder, env=own, stdout=out, stderr=err)
        stack.enter_context(process)
        stack.callback(process.kill)

        def wait():
            process.wait()
            out.seek(0)
            err.seek(0)
            return subprocess.CompletedProcess(command, process.returncode, out.read(), err.read())

        return wait

    with ExitStack() as stack:
        yield [start(rank, stack) for rank in range(size)]


def run_workers(cli, size, *arguments, code=0, **options):
    """Run workers to completion and check their exit codes against `code` (an int or a list)."""
    with started_workers(cli, size, *arguments, **options) as waits:
        ended = [wait() for wait in waits]
    said = "\n".join(one.stdout + one.stderr for one in ended)
    assert [one.returncode for one in ended] == ([code] * size if type(code) is int else code), said
    return ended
