"""Where every worker enters Arignote: `import torch` itself calls `register`.

pyproject.toml names it as an entry point of the group `torch.backends`. So it runs in each process
that imports torch, and imports no other package than those that torch has imported already.
`unchanged/__init__.py` follows a worker from here.
"""

from __future__ import annotations

import os


def register() -> None:
    """Make the backend and `init_method="mpi://"` known to torch, and prepare for DDP scripts."""
    import torch

    from arignote.compat import torch_backend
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
    if torch.distributed.is_available():
        torch_backend.add_to(torch.distributed)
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
