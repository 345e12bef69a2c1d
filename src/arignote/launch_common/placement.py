"""Assign workers to hosts, choose their thread counts, and validate the result before launch."""

from __future__ import annotations

import platform
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from arignote.base.devices import (
    ACCELERATOR,
    CPU,
    VISIBLE,
    any_accelerator,
    parse_device,
    same_for_all,
)
from arignote.base.errors import UserError, quantity
from arignote.base.files import user_path
from arignote.base.limits import free_memory_bytes
from arignote.base.topology import cores_per_node, count_cores, count_gpus, why_no_gpu
from arignote.config.settings import Launch
from arignote.launch_common.hostfile import Host, merge_hosts, parse_host, read_hostfile
from arignote.launch_common.hosts import Allocation, find_allocation, is_here, named_hosts
from arignote.launch_common.slots import distribute, fill

WORKER_GIB = 0.2
"""The memory that a worker needs for Python, torch and MPI alone (measured: 0.21 GiB)."""


@dataclass(frozen=True)
class Placement:
    """The assignment of a run's workers and parameter servers to hosts and CPU cores."""

    workers: int
    hosts: tuple[Host, ...]
    """The hosts and their slots, or empty if all processes run on this machine."""
    threads: int
    """The number of threads per worker."""
    fits: bool
    """Whether each process has dedicated cores, as far as the launcher can tell."""
    servers: int = 0
    """The number of parameter servers, whose ranks follow the workers' ranks."""
    can_bind: bool = False
    """Whether each process fits in one NUMA node. Open MPI refuses to bind it otherwise."""
    has_quota: bool = False
    """Whether a CPU quota allows fewer cores than the processes can be scheduled on."""
    gpus: tuple[int, ...] = ()
    """How many GPUs a scheduler has allocated on each of `hosts`; empty if unknown."""
    warning: str = ""
    """Why this placement wastes the allocation's GPUs, if it does."""

    @property
    def processes(self) -> int:
        """The total number of workers and parameter servers."""
        return self.workers + self.servers


def launch_layer(
    options: Mapping[str, Any], below: Mapping[str, Any] | None = None
) -> dict[str, Any]:
    """Convert command-line options such as `-n`, `--hosts` and `--devices` to launch settings.

    Without -n, the number of workers follows from the hosts or the devices. A single device name
    without an index applies to every worker, so it does not determine their number.

    Args:
        options: the values of any `where_options` and `devices_option` options, by name.
        below: the unchecked values in [launch] of the lower layers, which may name hosts.

    Raises:
        UserError: a device or host cannot be parsed, hosts are named twice, or spares have no room.
    """
    workers, per_node = options.get("workers"), options.get("per_node")
    hosts, hostfile, devices = (options.get(name) for name in ("hosts", "hostfile", "devices"))
    if workers is not None and per_node is not None:
        raise UserError(
            f"-n {workers} and --nproc-per-node {per_node} cannot be used together. Pass only one "
            "of them."
        )
    if hosts is not None and hostfile is not None:
        raise UserError("--hosts and --hostfile cannot be used together. Pass only one of them.")
    plain = ("workers", "servers", "restarts", "min_workers")
    layer = {name: options[name] for name in plain if options.get(name) is not None}
    if devices is not None:
        layer["devices"] = [parse_device(device) for device in devices.split(",")]
        if not same_for_all(layer["devices"]):
            layer.setdefault("workers", len(layer["devices"]))
    named: list[Host] = []
    # Either option overrides both `hosts` and `hostfile` in lower layers.
    if hosts is not None:
        named = [parse_host(host) for host in hosts.split(",")]
        layer |= {"hosts": [host.text for host in named], "hostfile": ""}
    if hostfile is not None:
        named = read_hostfile(Path(hostfile))
        layer |= {"hosts": [], "hostfile": str(Path(user_path(hostfile)).resolve())}
    if per_node is not None:
        layer |= _per_host_layer(per_node, merge_hosts(named) or _hosts_in(below or {}))
        named = [parse_host(host) for host in layer.get("hosts", ())] or named
    spares = options.get("spares") or 0
    slots = sum(host.slots for host in named) - layer.get("servers", 0)
    if named:
        layer.setdefault("workers", max(1, slots - spares))
    # Check only this layer: a stored min_workers may validly exceed the number of workers.
    if "workers" in layer and layer.get("min_workers", 0) > layer["workers"]:
        raise UserError(
            f"min_workers={layer['min_workers']} is greater than workers={layer['workers']}. Use a "
            "smaller value for min_workers."
        )
    if spares:
        if len(named) < 2:
            raise UserError(
                "--spares requires at least two hosts, because spare slots replace a lost host. "
                "List the hosts with the --hosts or --hostfile option."
            )
        free = max(0, slots - layer["workers"])
        if free < spares:
            raise UserError(
                f"cannot reserve --spares {spares}, because the hosts have "
                f"{quantity(free, 'free slot')} after placing "
                f"{quantity(layer['workers'], 'worker')}. Add hosts, or use fewer workers or "
                "spares."
            )
        largest = max(host.slots for host in merge_hosts(named))
        if spares < largest and "min_workers" not in layer:
            raise UserError(
                f"--spares {spares} is not enough to replace a host with {largest} slots. Use "
                f"--spares {largest}, or add --min-workers to let the run continue with fewer "
                "workers."
            )
        if free == spares:
            # By default a parameter server would take a free slot.
            layer.setdefault("servers", 0)
    return layer


def _per_host_layer(count: int, named: Sequence[Host]) -> dict[str, Any]:
    """Return the settings that start `count` workers on each specified or allocated host.

    If an allocated host has no room for them, the others take the rest.
    """
    allocation = None if named else find_allocation()
    hosts = len(allocation.hosts if allocation else named) or 1
    layer: dict[str, Any] = {"workers": count * hosts}
    if hosts > 1:
        layer["spread"] = True
    if any(host.slots < count for host in named):
        larger = [Host(host.name, max(host.slots, count)).text for host in named]
        layer |= {"hosts": larger, "hostfile": ""}
    return layer


def _hosts_in(launch: Mapping[str, Any]) -> list[Host]:
    """Return the hosts in unvalidated launch settings, leaving type errors for later checks."""
    try:
        settings = Launch(hosts=launch.get("hosts", []), hostfile=launch.get("hostfile", ""))
    except ValidationError:
        return []
    return named_hosts(settings)


def devices_here(settings: Launch) -> list[str]:
    """Return the configured devices, defaulting to this machine's GPUs if it has any."""
    return settings.devices or ([ACCELERATOR] if count_gpus() else [])


def place(settings: Launch, *, has_servers: bool | None = None) -> Placement:
    """Assign workers and parameter servers to hosts, and check that the resources suffice.

    Args:
        has_servers: whether the rule can use parameter servers; None if unknown.

    Raises:
        UserError: there are too few slots, the numbers of devices and workers differ, or a device
            does not exist on this machine.
    """
    devices, workers = settings.devices, settings.workers
    if devices and not same_for_all(devices) and len(devices) != workers:
        raise UserError(
            f"got {quantity(len(devices), 'device')} for {quantity(workers, 'worker')}. List one "
            f"device per worker, or pass just {ACCELERATOR} to distribute each host's GPUs among "
            "its workers."
        )
    hosts = tuple(named_hosts(settings))
    allocation = None if hosts else find_allocation()
    there = allocation.hosts if allocation else hosts
    slots = sum(host.slots for host in there)
    servers = _servers(settings, has_servers, spare=len(there) > 1 and slots > workers > 1)
    cores: int | None = None
    gpus, warning = tuple[int, ...](), ""
    if allocation:
        usable = allocation.for_devices(devices)
        hosts = usable.hosts_for(workers, servers, spread=settings.spread)
        cores = allocation.cores_per_process(hosts)
        warning = _wasted_gpus(usable, fill(hosts, workers))
        if by_name := allocation.by_name(allocation.gpus):
            gpus = tuple(by_name[host.name] for host in hosts)
    elif hosts and slots < workers + servers:
        also = f" and {quantity(servers, 'server')}" if servers else ""
        raise UserError(
            f"requested {workers} workers{also}, but the hosts have only {quantity(slots, 'slot')} "
            f"in total. Use -n {max(1, slots - servers)}, or add slots in --hosts (for example, "
            "node1:4)."
        )
    elif hosts and settings.spread:
        hosts = distribute(hosts, workers, servers, spread=True)
    # Servers need no threads, but a launcher that binds gives them as many cores as a worker.
    local = max((host.slots for host in hosts), default=workers + servers)
    if not allocation:
        _check_memory(local, servers, hosts)
        if not hosts:
            _check_gpus([parse_device(device) for device in devices])
    # Assume that other hosts match this one, except that a login node's quota is local.
    all_cores = sum(cores_per_node())
    is_limited = cores is None and count_cores() < all_cores
    has_quota = is_limited and _runs_here(hosts)
    if cores is None:
        of_host = all_cores if is_limited and not has_quota else count_cores()
        cores = of_host // (local if hosts else workers)
    threads = settings.threads or max(1, cores)
    fits = threads <= cores if hosts else threads * local <= count_cores()
    is_first = not hosts or not allocation or _same_host(hosts[0].name, platform.node())
    can_bind = fits and is_first and sum(own // threads for own in cores_per_node()) >= local
    if allocation:
        # Open MPI also refuses to bind more processes on a host than the job has tasks there.
        tasks = {host.name: host.slots for host in allocation.hosts}
        can_bind &= all(host.slots <= tasks[host.name] for host in hosts)
    return Placement(workers, hosts, threads, fits, servers, can_bind, has_quota, gpus, warning)


def _wasted_gpus(allocation: Allocation, used: Sequence[Host]) -> str:
    """Return a warning if workers share GPUs while others are idle, or have to share cores.

    Args:
        used: the hosts with their numbers of workers.
    """
    gpus, cores = allocation.by_name(allocation.gpus), allocation.by_name(allocation.cores)
    if not gpus:
        return ""
    idle = sum(gpus.values()) - sum(min(host.slots, gpus[host.name]) for host in used)
    for host in used:
        workers = f"{host.slots} workers on {host.name}"
        if idle and host.slots > gpus[host.name]:
            return (
                f"{workers} share {quantity(gpus[host.name], 'GPU')}, while {idle} of the job's "
                f"GPUs on other hosts {'is' if idle == 1 else 'are'} idle. Request one Slurm task "
                "per GPU on each node (--ntasks-per-node), or do not specify a number of tasks."
            )
        if host.slots > cores.get(host.name, host.slots):
            return (
                f"{workers} share {quantity(cores[host.name], 'core')}. Request more CPU cores "
                "from Slurm (for example, with --cpus-per-gpu=4)."
            )
    return ""


def _runs_here(hosts: Sequence[Host]) -> bool:
    return not hosts or any(is_here(host.name) for host in hosts)


def _same_host(one: str, other: str) -> bool:
    return one.partition(".")[0] == other.partition(".")[0]


def _servers(settings: Launch, has_servers: bool | None, *, spare: bool) -> int:
    """Return the number of parameter servers to start.

    The default is one if the rule uses servers and a multi-host run has a spare slot.
    """
    if settings.servers is None:
        return int(spare) if has_servers else 0
    if settings.servers and has_servers is False:
        raise UserError(
            f"requested {quantity(settings.servers, 'server')}, but this rule does not use a "
            "parameter server. Pass --servers 0, or use --rule easgd or --rule asgd instead."
        )
    if settings.servers and settings.workers == 1:
        raise UserError(
            f"requested {quantity(settings.servers, 'server')}, but a parameter server needs at "
            "least two workers. Pass either --servers 0 or -n 2 instead."
        )
    return settings.servers


def _check_memory(processes: int, servers: int, hosts: Sequence[Host]) -> None:
    """Raise a UserError if this machine does not have enough free memory for the processes."""
    free_gib = free_memory_bytes() / 2**30
    needed_gib = processes * WORKER_GIB
    if needed_gib > free_gib and _runs_here(hosts):
        most = max(1, int(free_gib / WORKER_GIB) - servers)
        raise UserError(
            f"{processes} processes on one host need at least {round(needed_gib, 1):g} GiB of "
            f"memory, but only {round(free_gib, 1):g} GiB is free. Use -n {most} to start fewer "
            "workers."
        )


def _check_gpus(devices: Sequence[str]) -> None:
    """Raise a UserError if torch cannot use one of these devices on this machine."""
    found = count_gpus() if any_accelerator(devices) else None
    for device in devices:
        if found is None or device == CPU or int(device.partition(":")[2] or 0) < found:
            continue
        if not found:
            raise UserError(
                f"device {device} cannot be used on this machine (pass --devices cpu to train on "
                f"the CPU): {why_no_gpu()}"
            )
        raise UserError(
            f"device {device} does not exist, because torch sees only {quantity(found, 'GPU')} on "
            f"this machine (check {VISIBLE}). Pass --devices {ACCELERATOR} to distribute the "
            "available GPUs among the workers."
        )
