"""Warm up the script's process group when a module is wrapped, as DDP's constructor would.

NCCL connects and allocates memory in its first collective. Under a rule, that could be the script's
first logging call, hours later and on a full GPU. But a script that never uses its group trains
fine with a broken group. So we first check for anything that would make NCCL hang, and only warn.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any
from weakref import WeakKeyDictionary

import torch

from arignote.base import accelerator, nccl_order
from arignote.comm import nccl_setup, waiting
from arignote.comm.base import Communicator
from arignote.comm.rendezvous import dist
from arignote.drop_in.groups.forwarded_groups import library_of

_AFTER_FAILURE_SECONDS = 120.0
"""How long a worker waits for the others after its test collective failed. This is twice the
duration of NCCL's 34 connection retries, whose pauses grow by 0.1 s each.
"""
_WARNING = (
    "collective calls in the script (for example, for logging or checkpointing) may fail or hang"
)

_tried: WeakKeyDictionary[Any, set[tuple[str, ...]]] = WeakKeyDictionary()
"""The backend combinations already tested for each group. CPUs and GPUs may use different ones."""


def try_group(group: Any, device: torch.device, comm: Communicator, what: str) -> None:
    """Run a test collective on `group`, or warn why it may fail. All ranks must call this."""
    if comm.is_forwarded:
        return  # The group has no NCCL, and is connected already.
    backend = _backend(group, device)
    if backend == _backend(group, torch.device("cpu")):
        # gloo has the same connections for all devices.
        device = torch.device("cpu")
    gpu = accelerator.identity(device) if backend == "nccl" else ""
    backends, gpus = zip(*comm.allgather_object([backend, gpu], what), strict=True)
    tried = _tried.setdefault(group, set())
    if backends in tried or not any(backends):
        return
    tried.add(backends)
    problems = list(_misplaced(comm, backends, gpus))
    if problems and not comm.uses_gloo:
        # Under MPI, the group uses our backend, which then avoids NCCL.
        return
    if not problems and backend == "nccl":
        problems = nccl_setup.examine(comm, what).problems
    if not problems:
        _first_collective(group, device, comm, what)
    elif comm.local_rank == 0:
        for line in problems:
            waiting.say(f"{_WARNING}, because {line}")


def _backend(group: Any, device: torch.device) -> str:
    """Return the backend that `group` would start for tensors on `device`; empty if none."""
    try:
        pairs = [pair.split(":") for pair in dist.get_backend_config(group).split(",")]
    except TypeError, ValueError:
        # An old wrapper trains again after the script has destroyed its group.
        return ""
    backend: str = dict(pairs).get(device.type, "")
    if backend == "arignote":
        return "nccl" if accelerator.is_gpu(device) and accelerator.nccl_version() else ""
    return library_of(backend)


def _misplaced(comm: Communicator, backends: Sequence[str], gpus: Sequence[str]) -> Iterator[str]:
    """Yield a message if the workers use different backends or share a GPU under NCCL."""
    places = [(peer.host, gpu) for peer, gpu in zip(comm.peers, gpus, strict=True)]
    for rank, (host, gpu) in enumerate(places):
        first = places.index((host, gpu))
        if backends[rank] != backends[0]:
            cause = (
                f"worker {rank} on {host} uses {backends[rank] or 'no backend'} for the model's "
                f"device, but worker 0 uses {backends[0] or 'no backend'}"
            )
        elif gpu and first != rank:
            cause = f"workers {first} and {rank} share a GPU on {host}, which NCCL does not allow"
        else:
            continue
        yield f'{cause}. Give each worker its own GPU, or use the "gloo" backend.'
        return


def _first_collective(group: Any, device: torch.device, comm: Communicator, what: str) -> None:
    advice = "check the network between the hosts"
    if _backend(group, device) == "nccl":
        advice = nccl_setup.advice_for_wait(comm)
    line = (
        f"worker {comm.rank} is waiting for a test collective on the script's process group: "
        f"{advice}"
    )
    timeout_seconds = comm.timeout_seconds
    try:
        with waiting.notice(line):
            nccl_order.follow_all()
            one = torch.ones(1, dtype=torch.float32, device=device)
            # `dist.all_reduce` would count as a collective of the script.
            group.allreduce([one], dist.AllreduceOptions()).wait()
            one.item()
    except RuntimeError as error:
        # NCCL's own reason is at the end of torch's message.
        cause = " ".join(str(error).partition("Exception raised from")[0].split())
        waiting.say(
            f"{_WARNING}, because a test collective failed on worker {comm.rank} ({cause}). To fix "
            f"this, {advice}"
        )
        comm.timeout_seconds = min(timeout_seconds, _AFTER_FAILURE_SECONDS)
    comm.synchronize(what)
    comm.timeout_seconds = timeout_seconds
