"""The backend "arignote" of torch.distributed: `dist.init_process_group("arignote")`.

`worker_entry.py` imports this file within `import torch`. So it imports no other package than those
that torch has imported already.
"""

from __future__ import annotations

from typing import Any


def register() -> None:
    """Call `worker_entry.register`; installations up to 0.9.0 name this as their entry point."""
    from arignote import worker_entry

    worker_entry.register()


def add_to(dist: Any) -> None:
    """Make the backend and `init_method="mpi://"` known to the module torch.distributed."""
    dist.Backend.register_backend("arignote", _create, extended_api=True, devices=["cpu", "cuda"])
    dist.register_rendezvous_handler("mpi", _rendezvous)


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
