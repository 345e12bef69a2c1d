"""The backend "arignote" of torch.distributed: `dist.init_process_group("arignote")`.

`import torch` itself calls `register`, through an entry point of this package. So this file imports
no other package than those that `import torch` has imported already.
"""

from __future__ import annotations

import os
from typing import Any


def register() -> None:
    """Make the backend and `init_method="mpi://"` known to torch, and prepare for DDP scripts."""
    import torch

    from arignote.session.alone import watch_if_launched

    # Over MPI, the workers on other hosts only get the second variable.
    if os.environ.keys() & {"ARIGNOTE_CONTROL", "ARIGNOTE_RELAY"}:
        from arignote.base.claims import claim_folders_of_multiprocessing

        claim_folders_of_multiprocessing()
    if "ARIGNOTE_CONTROL" in os.environ:
        from arignote.base.trackers import detach_trackers
        from arignote.ssh import worker
        from arignote.ssh.host.saves import note_saves

        detach_trackers()
        note_saves()
        worker.install()
    # Within a command, `install` has only now made this process the worker.
    watch_if_launched()
    dist: Any = torch.distributed
    if dist.is_available():
        dist.Backend.register_backend(
            "arignote", _create, extended_api=True, devices=["cpu", "cuda"]
        )
        dist.register_rendezvous_handler("mpi", _rendezvous)
        names = ("RULE", "EXCHANGE", "STARTED", "SHARES", "CONNECT")
        if any(os.environ.get(f"ARIGNOTE_{name}") for name in names):
            from arignote.unchanged import ddp, fsdp, zero
            from arignote.unchanged.groups import process_group

            ddp.install()
            process_group.install()
            fsdp.install()
            zero.install()
    if "ARIGNOTE_CONTROL" in os.environ:
        worker.install_barriers()


def _create(options: Any, backend_options: Any) -> Any:
    import torch

    from arignote.compat.torch_backend.start import create

    if not torch.cuda.is_available():
        # Torch would move sharded tensors to the GPU of any backend but gloo that names one.
        torch.distributed.Backend.backend_capability["arignote"] = ["cpu"]
    return create(options, backend_options)


def _rendezvous(url: str, **options: Any) -> Any:
    from arignote.compat.torch_backend.start import rendezvous

    return rendezvous(url, **options)
