"""Run a script on workers that take themselves to be on several hosts, although they use loopback.

pretended_hosts.py aabb SCRIPT [ARGUMENTS]        a letter for the host of each worker

Without the variable RANK, it starts the workers itself.
"""

import gc
import os
import runpy
import sys
from importlib import import_module
from pathlib import Path


def run_on_hosts(cli, hosts, *arguments, **options):
    """See `run_workers`."""
    from torch_launch import run_workers

    return run_workers(cli, len(hosts), __file__, hosts, *arguments, **options)


def _fork_workers(size):
    """Import FSDP only once, which takes longer than a short test; return only in a worker."""
    import torch.distributed.checkpoint.state_dict  # noqa: F401

    import arignote.unchanged.fsdp.sharding  # noqa: F401

    import_module("torch._dynamo").reset()  # This replaces the stand-in of tests/support/lean.
    gc.freeze()
    for rank in range(size):
        if not os.fork():
            os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(size))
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
