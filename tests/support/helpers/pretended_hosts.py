"""Run a script on local workers that have fake host names, to imitate a multi-host run.

pretended_hosts.py aabb SCRIPT [ARGUMENTS]        a letter for the host of each worker

Without the variable RANK, it starts the workers itself.
"""

import atexit
import gc
import os
import runpy
import sys
from importlib import import_module
from pathlib import Path


def run_on_hosts(cli, hosts, *arguments, **options):
    """Run a script like `run_workers`, with one letter in `hosts` for each worker's host."""
    from torch_launch import run_workers

    return run_workers(cli, len(hosts), __file__, hosts, *arguments, **options)


def fork_on_hosts(cli, hosts, *arguments, imports=(), **variables):
    """Run a script on forked workers with fake host names, and return each worker's stderr.

    The parent imports FSDP and `imports` once. Forks share a hash seed, so use `run_on_hosts` to
    detect workers that disagree on the iteration order of a set.
    """
    from torch_launch import run_launcher

    logs = [cli.folder / f"worker-{rank}.err" for rank in range(len(hosts))]
    variables |= {"TESTS_IMPORTS": " ".join(imports), "TESTS_LOGS": str(cli.folder)}
    try:
        run_launcher(cli, sys.executable, __file__, hosts, *arguments, **variables)
    finally:
        said = [log.read_text() for log in logs if log.exists()]
        sys.stderr.writelines(said)  # Pytest shows them if the test fails.
    return said


def _fork_workers(size):
    """Import slow modules once, then fork `size` workers. Only the workers return."""
    import torch.distributed.checkpoint.state_dict  # noqa: F401

    import arignote.drop_in.fsdp.sharding  # noqa: F401

    import_module("torch._dynamo").reset()  # This replaces the stand-in of tests/support/lean.
    for module in os.environ.get("TESTS_IMPORTS", "").split():
        import_module(module)
    gc.freeze()
    atexit.register(gc.unfreeze)  # Triton would report its frozen objects as memory leaks.
    for rank in range(size):
        if not os.fork():
            os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(size))
            if logs := os.environ.get("TESTS_LOGS"):
                with Path(logs, f"worker-{rank}.err").open("w") as log:
                    os.dup2(log.fileno(), 2)
            return
    statuses = [os.wait()[1] for _ in range(size)]
    os._exit(any(statuses))


if __name__ == "__main__":
    import torch  # noqa: F401

    from arignote.comm import rendezvous

    _, letters, *sys.argv = sys.argv
    rendezvous.host_names = lambda _: list(letters)
    if "RANK" not in os.environ:
        _fork_workers(len(letters))
    sys.path[0] = str(Path(sys.argv[0]).parent)
    runpy.run_path(sys.argv[0], run_name="__main__")
