"""The last line for a script that has failed because of a host's GPUs."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence

from arignote.base.env_vars import SHARES_VARIABLE
from arignote.base.rule_names import RULE_VARIABLE
from arignote.launch_common.hosts import Host

_NO_MEMORY = re.compile(r"(CUDA|HIP)( error:)? out of memory|OutOfMemoryError|_ALLOC_FAILED")
_NO_SUCH_GPU = re.compile(r"invalid device (ordinal|id|index)|device < num_gpus", re.IGNORECASE)


def lacks_memory(error: str) -> bool:
    """Return whether an error says that a GPU is out of memory."""
    return _NO_MEMORY.search(error) is not None


def for_error(
    error: str,
    rank: int,
    hosts: Sequence[Host],
    variables: Mapping[str, str],
    *,
    gpus: int = 0,
    full: Collection[str] = (),
) -> str:
    """Return the advice for a worker's error, or an empty text.

    Args:
        variables: those that the workers have got, with the rule and the shares.
        gpus: the number on that worker's host; 0 if it is unknown.
        full: the hosts on which a GPU is known to be out of memory.
    """
    names = [host.name for host in hosts for _ in range(host.slots)]
    if rank >= len(names):
        return ""
    name = names[rank]
    if _NO_SUCH_GPU.search(error) and 0 < gpus < names.count(name):
        return f"{name} has more workers than GPUs: write {name}:{gpus} in --hosts"
    if _NO_SUCH_GPU.search(error) and name != names[0]:
        return (
            f"worker {rank} has asked for a GPU that {name} does not have: each host numbers its "
            "GPUs from 0, so give set_device and device_ids the LOCAL_RANK, and not the rank"
        )
    if not lacks_memory(error):
        return ""
    # Only one worker of each host reports, so on several hosts it stands for its neighbors.
    are_full = [
        other in (name, *full) if len(hosts) > 1 else other_rank == rank
        for other_rank, other in enumerate(names)
    ]
    smaller = "lower the batch size for each device"
    if all(are_full):
        return f"the GPU is out of memory: {smaller}, and accumulate gradients to make up for it"
    line = f"the GPU of worker {rank} on {name} is out of memory: {smaller}"
    if variables.get(SHARES_VARIABLE):
        return f"{line}, or that worker's share"
    shares = ",".join("1" if is_full else "2" for is_full in are_full)
    rule = "" if RULE_VARIABLE in variables else "--rule auto "
    return (
        f"{line}; if only that card is too small, then give the others more, as with {rule}"
        f"--shares {shares}"
    )
