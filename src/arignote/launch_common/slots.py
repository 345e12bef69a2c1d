"""Decide how many of a run's processes to start on each host."""

from __future__ import annotations

from collections.abc import Sequence

from arignote.launch_common.hostfile import Host


def fill(hosts: Sequence[Host], processes: int) -> tuple[Host, ...]:
    """Fill the hosts' slots in order, and return each used host with its number of processes."""
    used = []
    for host in hosts:
        if taken := min(processes, host.slots):
            used.append(Host(host.name, taken))
            processes -= taken
    return tuple(used)


def distribute(
    hosts: Sequence[Host],
    workers: int,
    servers: int = 0,
    *,
    room: Sequence[int] = (),
    gpus: Sequence[int] = (),
    spread: bool = False,
) -> tuple[Host, ...]:
    """Distribute workers and servers over hosts, and return each used host with its count.

    Workers fill the hosts in order, as long as each gets its own slot and GPU. Each further worker
    goes to the host with the fewest workers per GPU (or per slot). All processes must fit.

    Args:
        room: the most processes that each host can take; by default its slots.
        gpus: the number of GPUs on each host, if the workers use them.
        spread: give all hosts the same number of workers instead, as far as they have room.
    """
    slots = [host.slots for host in hosts]
    room = room or slots
    shares = [1] * len(hosts) if spread else gpus or slots
    counts: list[int] = []
    for own, share in zip(slots, shares, strict=True):
        counts.append(min(own, share, workers - sum(counts)))

    def below(limits: Sequence[int], first: int = 0) -> list[int]:
        return [index for index in range(first, len(hosts)) if counts[index] < limits[index]]

    for _ in range(workers - sum(counts)):
        counts[min(below(room), key=lambda index: (counts[index] + 1) / shares[index])] += 1
    # Servers have the highest ranks, so a server slot on an earlier host would go to a worker.
    last = max(index for index, count in enumerate(counts) if count)
    for _ in range(servers):
        free = below(slots, last) or below(room, last) or below(room)
        counts[free[0]] += 1
    return tuple(Host(host.name, count) for host, count in zip(hosts, counts, strict=True) if count)
