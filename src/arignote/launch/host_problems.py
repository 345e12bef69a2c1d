"""Judge the facts of the hosts: what differs between them, and what they are short of."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from arignote.base.errors import shorten
from arignote.launch.host_facts import HostFacts
from arignote.launch_common.placement import WORKER_GIB


def differences(hosts: Mapping[str, HostFacts]) -> Iterator[str]:
    """A line for each difference from the first host that would break or change a run."""
    first, reference = next(iter(hosts.items()))
    others: dict[str, list[str]] = {}
    for host, facts in hosts.items():
        for name, expected in reference.software.items():
            found = facts.software.get(name, "not installed")
            if found != expected:
                others.setdefault(f"{name} is {found}, on {first} {expected}", []).append(host)
    for difference, names in others.items():
        yield f"{shorten(names)}: {difference}: install the same environment on all hosts"


def shortages(hosts: Mapping[str, HostFacts], slots: Mapping[str, int]) -> Iterator[str]:
    """A line for each host with too little memory or too few cores for its workers.

    Args:
        slots: the number of workers by host.
    """
    for host, facts in hosts.items():
        count = slots.get(host, 1)
        if count > facts.cores:
            yield f"{host}: {count} workers share {facts.cores} cores: use {host}:{facts.cores}"
        needed = max(2.0, count * WORKER_GIB)
        if facts.free_memory_gib < needed:
            yield (
                f"{host}: {facts.free_memory_gib:.1f} GiB of memory are free, less than "
                f"{needed:.1f}: end other programs, or start fewer workers there"
            )
        if facts.free_shared_memory_gib < 1:
            yield f"{host}: less than 1 GiB is free in /dev/shm: enlarge it (docker: --shm-size=8g)"
        yield from unusable_gpus({host: facts})


def unusable_gpus(hosts: Mapping[str, HostFacts]) -> Iterator[str]:
    """A line for each host that has a GPU which torch cannot use."""
    for host, facts in hosts.items():
        if (facts.gpus or facts.has_gpu) and facts.gpu_problem:
            yield f"{host}: torch cannot use its GPUs: {facts.gpu_problem}"
