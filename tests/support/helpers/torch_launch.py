"""Starts workers as torch's launchers do, on loopback, and where mpi4py cannot be imported."""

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
    """Return a port that no other test of this run takes before the workers have started.

    The kernel would give one of its own choice to any other test meanwhile. It only chooses those
    from 32768 on, and each process of xdist has its own range below that. Two runs of pytest on
    one machine share these ranges, so they may still collide.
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
    """Let this process seem to be a member of torch's default process group."""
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
    """Return the variables of a launcher that has neither MPI nor a GPU."""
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
    """Yield for each worker a function that waits for its end; kill those that are left.

    They get torchrun's variables, which is quicker than torchrun itself.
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
    """Run the workers to their end, which must come with exit code `code`, or with a list's."""
    with started_workers(cli, size, *arguments, **options) as waits:
        ended = [wait() for wait in waits]
    said = "\n".join(one.stdout + one.stderr for one in ended)
    assert [one.returncode for one in ended] == ([code] * size if type(code) is int else code), said
    return ended
