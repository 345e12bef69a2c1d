"""Suggest a fix for a failure because a GPU is missing, out of memory or unusable after a fork."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence

from arignote.base.env_vars import SHARES_VARIABLE
from arignote.base.rule_names import RULE_VARIABLE
from arignote.launch_common.hosts import Host

_NO_MEMORY = re.compile(r"(CUDA|HIP)( error:)? out of memory|OutOfMemoryError|_ALLOC_FAILED")
_NO_SUCH_GPU = re.compile(
    r"invalid device (ordinal|id|index)|device < num_gpus|device_id \S+ is out of range"
    r"|deserialize object on CUDA device \d+ but",
    re.IGNORECASE,
)
_NO_SUCH_STREAM = re.compile(r"parallel/_functions\.py.*in _get_stream\s*\n(.*\n){0,3}.*IndexError")
"""DDP's forward pass fails with this bare IndexError if `device_ids` names a missing GPU."""
_AFTER_FORK = re.compile(
    r"re-initialize CUDA in forked subprocess"
    r"|in DataLoader worker process.*(CUDA|HIP) error: initialization error",
    re.DOTALL,
)
"""A forked process gets the second error if it uses a CUDA tensor that it has inherited."""


def lacks_memory(error: str) -> bool:
    """Return whether an error says that a GPU is out of memory."""
    return _NO_MEMORY.search(error) is not None


def about_fork(error: str) -> str:
    """Return advice if an error says that a forked process used CUDA, or else an empty string."""
    if _AFTER_FORK.search(error):
        return (
            "a forked process, such as a DataLoader worker, cannot use CUDA, and `arignote run` "
            "forks these processes by default. Keep the dataset on the CPU, or call "
            'torch.multiprocessing.set_start_method("spawn") at the start of your script\'s '
            '`if __name__ == "__main__":` block.'
        )
    return ""


def for_error(
    error: str,
    rank: int,
    hosts: Sequence[Host],
    variables: Mapping[str, str],
    *,
    traceback: str = "",
    gpus: int = 0,
    full: Collection[str] = (),
) -> str:
    """Return advice for a worker's GPU error, or an empty string if none applies.

    Args:
        variables: the workers' environment variables, which include the rule and `--shares`.
        traceback: the worker's traceback, if `error` is only its last line.
        gpus: the number of GPUs on the worker's host, or 0 if unknown.
        full: the hosts on which a GPU is known to be out of memory.
    """
    if advice := about_fork(traceback or error):
        return advice
    names = [host.name for host in hosts for _ in range(host.slots)]
    if rank >= len(names):
        return ""
    name = names[rank]
    lacks_gpu = _NO_SUCH_GPU.search(error) or _NO_SUCH_STREAM.search(traceback or error)
    if lacks_gpu and 0 < gpus < names.count(name):
        return (
            f"{name} has more workers than GPUs. Pass {name}:{gpus} in --hosts to start one worker "
            "per GPU."
        )
    if lacks_gpu and name != names[0]:
        return (
            f"worker {rank} requested a GPU that does not exist on {name}. Each host numbers its "
            "GPUs from 0, so pass LOCAL_RANK instead of the global rank to set_device() and "
            "device_ids."
        )
    if not lacks_memory(error):
        return ""
    # Only one worker per host reports, so with several hosts, assume its whole host is full.
    are_full = [
        other in (name, *full) if len(hosts) > 1 else other_rank == rank
        for other_rank, other in enumerate(names)
    ]
    smaller = "Reduce the per-device batch size"
    if all(are_full):
        return (
            f"the GPU ran out of memory. {smaller}, and use gradient accumulation to keep the same "
            "global batch size."
        )
    line = f"the GPU of worker {rank} on {name} ran out of memory. {smaller}"
    if variables.get(SHARES_VARIABLE):
        return f"{line}, or lower this worker's value in the --shares option."
    shares = ",".join("1" if is_full else "2" for is_full in are_full)
    rule = "" if RULE_VARIABLE in variables else "--rule auto "
    return (
        f"{line}. If the other GPUs have memory to spare, add {rule}--shares {shares} to give the "
        "other workers a larger share of each batch."
    )
