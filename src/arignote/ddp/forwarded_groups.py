"""Choose the backends of the script's groups, if the hosts are connected through the master port.

Only gloo can be forwarded. It cannot send tensors of GPUs, and lacks some of NCCL's collectives.
So a group that spans hosts gets our backend over gloo, unless the script has asked for gloo itself.
A group within a host gets what the script has asked for.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

from arignote.base import accelerator, nccl_order
from arignote.base.internals import Holder
from arignote.base.internals.gloo import patch_of_new_group
from arignote.comm.base import Communicator
from arignote.comm.rendezvous import dist

_OURS = "arignote"
_patch = Holder()


def libraries_of(backend: str | None) -> set[str]:
    """Return the libraries in a backend such as "cpu:gloo,cuda:nccl", or in torch's default."""
    config = dist.BackendConfig(dist.Backend(backend or dist.Backend.UNDEFINED))
    return set(config.get_device_backend_map().values())


def would_use_nccl(backend: str | None) -> bool:
    """Return whether torch would start NCCL for this backend."""
    return dist.is_nccl_available() and "nccl" in libraries_of(backend) and accelerator.count() > 0


def prepare(workers: Communicator, backend: str | None) -> dict[str, Any]:
    """Return the arguments of `init_process_group` to replace, and watch subgroups; collective."""
    global _patch
    _patch.remove()
    needs_ours = any(workers.allgather_object(_opens_ports(backend), "init_process_group"))
    asked = backend or dist.Backend.UNDEFINED
    _patch = patch_of_new_group(partial(_backend_of_subgroup, workers, asked)).hold()
    # With a `device_id`, DeviceMesh would split the default group instead of creating new ones.
    return {"backend": _OURS if needs_ours else backend, "pg_options": None, "device_id": None}


def _backend_of_subgroup(
    workers: Communicator, default: str, ranks: Sequence[int] | None, backend: str | None
) -> str | None:
    hosts = {peer.host for peer in workers.peers if ranks is None or peer.rank in ranks}
    if len(hosts) > 1:
        backend = backend or dist.get_backend()
        return _OURS if _opens_ports(backend) else backend
    # The script gets our name from `get_backend`.
    backend = default if backend in (None, "", _OURS) else backend
    nccl_order.has_own_subgroup |= "nccl" in libraries_of(backend)
    return backend


def _opens_ports(backend: str | None) -> bool:
    """Return whether a backend would bypass the relay."""
    return not libraries_of(backend) <= {"gloo", "fake"}
