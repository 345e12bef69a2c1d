"""Find a run's hosts in the user's settings or in a Slurm, LSF or PBS allocation."""

from __future__ import annotations

import os
import platform
import re
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from arignote.base.devices import ACCELERATOR, VISIBLE, count_visible, count_workers
from arignote.base.errors import UserError, quantity
from arignote.base.files import read_text
from arignote.config.load import section_of
from arignote.config.settings import Launch
from arignote.launch_common.hostfile import Host as Host
from arignote.launch_common.hostfile import merge_hosts as merge_hosts
from arignote.launch_common.hostfile import parse_host as parse_host
from arignote.launch_common.hostfile import read_hostfile as read_hostfile
from arignote.launch_common.slots import distribute
from arignote.launch_common.slurm_gpus import gpus_of_nodes


@dataclass(frozen=True)
class Allocation:
    """The hosts, cores and GPUs that a scheduler has allocated to this job."""

    scheduler: str
    """`Slurm`, `LSF` or `PBS`."""
    job: str
    hosts: tuple[Host, ...]
    """The allocated hosts, with one slot per task."""
    cores: tuple[int, ...] = ()
    """The number of cores on each host, or empty if the scheduler does not report it."""
    tasks_given: bool = True
    """Whether the user requested a number of tasks, as opposed to the scheduler's default."""
    gpus: tuple[int, ...] = ()
    """The number of GPUs on each host, or empty unless every host has at least one."""

    @property
    def slots(self) -> int:
        """The total number of task slots on all allocated hosts."""
        return sum(host.slots for host in self.hosts)

    @property
    def room(self) -> list[int]:
        """The maximum number of processes on each host: one per task or core, whichever is more.

        If the user did not ask for a number of tasks, there is also room for one per GPU.
        """
        gpus = () if self.tasks_given else self.gpus
        limits = filter(None, ([host.slots for host in self.hosts], self.cores, gpus))
        return [max(own) for own in zip(*limits, strict=True)]

    def for_devices(self, devices: object) -> Allocation:
        """Return the allocation, dropping its GPU counts unless GPUs are assigned automatically."""
        return self if devices in ([], [ACCELERATOR]) else replace(self, gpus=())

    def by_name(self, counts: Sequence[int]) -> dict[str, int]:
        """Convert a per-host sequence, such as `cores` or `gpus`, to a dict keyed by host name."""
        return {host.name: count for host, count in zip(self.hosts, counts, strict=False)}

    def hosts_for(
        self, workers: int, servers: int = 0, *, spread: bool = False
    ) -> tuple[Host, ...]:
        """Distribute the workers and parameter servers over the allocated hosts.

        Raises:
            UserError: there is not enough room.
        """
        slots = sum(self.room)
        if workers + servers > slots:
            also = f" and {quantity(servers, 'server')}" if servers else ""
            raise UserError(
                f"requested {workers} workers{also}, but {self.scheduler} job {self.job} has only "
                f"{quantity(slots, 'slot')}. Use -n {max(1, slots - servers)}, or request more "
                f"tasks from {self.scheduler}."
            )
        return distribute(
            self.hosts, workers, servers, room=self.room, gpus=self.gpus, spread=spread
        )

    def cores_per_process(self, hosts: Sequence[Host]) -> int | None:
        """Return the number of CPU cores per process on the most crowded of `hosts`.

        The result is 0 if processes must share cores, and None if the core counts are unknown.
        """
        cores = self.by_name(self.cores)
        return min(cores[host.name] // host.slots for host in hosts) if cores else None


def find_allocation(environment: Mapping[str, str] = os.environ) -> Allocation | None:
    """Return the Slurm, LSF or PBS allocation that this process runs in, if any.

    Raises:
        UserError: the scheduler's variables cannot be parsed.
    """
    return _slurm(environment) or _lsf(environment) or _pbs(environment)


def refuse_inside_srun(environment: Mapping[str, str] = os.environ) -> None:
    """Raise a UserError if srun or mpirun has started several copies of the launcher."""
    for name in ("OMPI_COMM_WORLD_SIZE", "PMI_SIZE"):
        if int(environment.get(name, "1")) > 1 and "SLURM_STEP_NUM_TASKS" not in environment:
            raise UserError(
                f"mpirun started {environment[name]} copies of this command. Run it without "
                "mpirun, because Arignote starts the workers itself, or use mpirun to launch "
                "`python SCRIPT` directly."
            )
    count = int(environment.get("SLURM_STEP_NUM_TASKS", "1"))
    # `srun --pty bash` starts several shells, but only one has a terminal.
    if count > 1 and "SLURM_PTY_PORT" not in environment:
        raise UserError(
            f"srun started {count} copies of this command. Run it without srun, because Arignote "
            "starts the workers itself, or use `srun --ntasks=1` to start a single copy."
        )


def allocation_layer(asked: Sequence[dict[str, Any]], before: dict[str, Any]) -> dict[str, Any]:
    """Return default settings that start one worker per task slot of a scheduler allocation.

    If the job has GPUs and the user did not request a number of tasks, start one worker per GPU.

    Args:
        asked: the layers of the configuration file and the command line.
        before: the settings of a run that is resumed; its number of workers is ignored.

    Raises:
        UserError: as `find_allocation`, or the servers leave no slot for a worker.
    """
    where = ("hosts", "hostfile")
    if any(_sets(layer, ("workers", *where)) for layer in asked) or _sets(before, where):
        return {}
    allocation = find_allocation()
    if allocation is None:
        return {}
    launch = launch_section([before, *asked])
    # Invalid types are rejected later, when the layers are merged.
    servers = launch["servers"] if isinstance(launch.get("servers"), int) else 0
    gpus = sum(allocation.for_devices(launch.get("devices", [])).gpus)
    if gpus and not allocation.tasks_given:
        # Without a core to spare, a server takes the place of a worker.
        return {"launch": {"workers": max(1, min(gpus, sum(allocation.room) - servers))}}
    if servers >= allocation.slots:
        raise UserError(
            f"launch.servers={servers} leaves no slot for a worker, because {allocation.scheduler} "
            f"job {allocation.job} has only {quantity(allocation.slots, 'slot')}. Use fewer "
            f"servers, or request more tasks from {allocation.scheduler}."
        )
    return {"launch": {"workers": allocation.slots - servers}}


def launch_section(layers: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Merge the unvalidated `[launch]` sections of settings layers, with later layers winning."""
    return {key: value for layer in layers for key, value in section_of(layer, "launch").items()}


def _sets(layer: dict[str, Any], keys: Sequence[str]) -> bool:
    launch = section_of(layer, "launch")
    return any(launch.get(key) for key in keys) or count_workers(launch.get("devices"))


def _slurm(environment: Mapping[str, str]) -> Allocation | None:
    parts = environment.get("SLURM_HET_SIZE", "1")
    if parts != "1":
        # srun would start processes on the nodes of the first part only.
        raise UserError(
            f"Slurm job {environment.get('SLURM_JOB_ID', '')} is a heterogeneous job with {parts} "
            "components, but a run can only use one component. Request all tasks in a single "
            "component, without the `:` separator. The nodes of that component can still have "
            "different numbers of tasks (for example, `salloc -N 2 -n 3`)."
        )
    job, nodes = environment.get("SLURM_JOB_ID"), environment.get("SLURM_JOB_NODELIST")
    if job is None or not nodes:
        return None
    names = expand_nodes(nodes)

    def counts(variable: str, default: str = "") -> tuple[int, ...]:
        text = environment.get(variable) or default
        return expand_counts(text, variable, len(names)) if text else ()

    slots = counts("SLURM_TASKS_PER_NODE", f"1(x{len(names)})")
    cores = counts("SLURM_JOB_CPUS_PER_NODE")
    if environment.get("SLURM_CPUS_PER_TASK"):
        # The node may have more cores that do not belong to our tasks.
        cores = tuple(int(environment["SLURM_CPUS_PER_TASK"]) * count for count in slots)
    hosts = tuple(Host(name, count) for name, count in zip(names, slots, strict=True))
    tasks = environment.get("SLURM_NTASKS", "")
    if tasks.isdecimal() and 0 < int(tasks) < sum(slots) and "SLURM_NTASKS_PER_NODE" in environment:
        # With --ntasks, --ntasks-per-node is only a limit, but Slurm reports it for each node.
        hosts = distribute(hosts, max(int(tasks), len(hosts)), spread=True)
    # `srun --pty bash` always has a task, which is the shell.
    is_shell = tasks == "1" and "SLURM_PTY_PORT" in environment
    tasks_given = bool(tasks or "SLURM_NTASKS_PER_NODE" in environment) and not is_shell
    groups = gpus_of_nodes(environment)
    by_name = {name: count for group, count in groups.items() for name in expand_nodes(group)}
    here = environment.get("SLURMD_NODENAME", "")
    if here in by_name and VISIBLE in environment and not tasks_given:
        # A job script may give each of several runs its own GPUs.
        by_name[here] = min(by_name[here], count_visible(environment[VISIBLE]))
    gpus = tuple(by_name.get(name, 0) for name in names)
    return Allocation("Slurm", job, hosts, cores, tasks_given, gpus if all(gpus) else ())


def _lsf(environment: Mapping[str, str]) -> Allocation | None:
    file = environment.get("LSB_DJOB_HOSTFILE")
    if not file:
        return None
    hosts = _read_nodefile(Path(file), "LSB_DJOB_HOSTFILE")
    return Allocation("LSF", environment.get("LSB_JOBID", ""), hosts)


def _pbs(environment: Mapping[str, str]) -> Allocation | None:
    file = environment.get("PBS_NODEFILE")
    if not file:
        return None
    hosts = _read_nodefile(Path(file), "PBS_NODEFILE")
    # Without mpiprocs, PBS lists each host once, regardless of its number of cores.
    cores = environment.get("NCPUS", "")
    each = (int(cores),) * len(hosts) if cores.isdecimal() else ()
    return Allocation("PBS", environment.get("PBS_JOBID", ""), hosts, each, tasks_given=not each)


def _read_nodefile(file: Path, variable: str) -> tuple[Host, ...]:
    """Read a scheduler's node file, which lists each host once per slot."""
    try:
        names = read_text(file).split()
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "Not a UTF-8 text file"
        raise UserError(
            f"cannot read the node file {str(file)!r} that {variable} points to: {reason}"
        ) from None
    if not names:
        raise UserError(
            f"the node file {str(file)!r} that {variable} points to does not list any hosts. Pass "
            "the hosts with --hosts instead."
        )
    return tuple(merge_hosts(Host(name, 1) for name in names))


def expand_counts(text: str, variable: str, hosts: int) -> tuple[int, ...]:
    """Expand Slurm's compressed list of per-host counts.

    >>> expand_counts("2(x3),1", "SLURM_TASKS_PER_NODE", 4)
    (2, 2, 2, 1)

    Raises:
        UserError: it cannot be parsed, or is for another number of hosts.
    """
    counts: list[int] = []
    for part in text.split(","):
        match = re.fullmatch(r"(\d+)(?:\(x(\d+)\))?", part)
        counts += [int(match.group(1))] * int(match.group(2) or 1) if match else [-1]
    if -1 in counts or len(counts) != hosts:
        raise UserError(
            f"cannot parse {variable}={text!r}: expected one count for each of the {hosts} hosts, "
            "in a format such as 2(x3),1. Pass the hosts with --hosts instead."
        )
    return tuple(counts)


def expand_nodes(text: str) -> list[str]:
    """Expand a compressed Slurm node list into host names.

    >>> expand_nodes("n[08-10,12],gpu1")
    ['n08', 'n09', 'n10', 'n12', 'gpu1']

    Raises:
        UserError: it cannot be parsed.
    """
    error = UserError(
        f"cannot parse SLURM_JOB_NODELIST={text!r}: expected a node list such as n[1-4],gpu1. Pass "
        "the hosts with --hosts instead."
    )
    names: list[str] = []
    for part in re.findall(r"(?:[^,\[\]]|\[[^\]]*\])+", text):
        expanded = [""]
        for plain, ranges in re.findall(r"([^\[\]]+)|\[([^\]]*)\]", part):
            if plain:
                expanded = [name + plain for name in expanded]
                continue
            tails: list[str] = []
            for one in ranges.split(","):
                match = re.fullmatch(r"(\d+)(?:-(\d+))?", one)
                if match is None:
                    raise error
                first, last = match.group(1), match.group(2) or match.group(1)
                tails += [str(i).zfill(len(first)) for i in range(int(first), int(last) + 1)]
            expanded = [name + tail for name in expanded for tail in tails]
        names += expanded
    if not names or text.count("[") != text.count("]"):
        raise error
    return names


def is_here(host: str) -> bool:
    """Return whether `host` refers to the local machine."""
    own, host = platform.node(), host.rpartition("@")[2]
    if host in ("localhost", own, own.partition(".")[0]):
        return True
    try:
        address = str(socket.getaddrinfo(host, None, type=socket.SOCK_DGRAM)[0][4][0])
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            # Only an address of this machine can be bound to. With ip_nonlocal_bind, any IPv4
            # address can, but there is no route from it. Connecting a UDP socket sends nothing.
            probe.bind((address, 0))
            probe.connect(probe.getsockname())
    except OSError, UnicodeError:  # UnicodeError: it is too long for a name
        return False
    return True


def named_hosts(settings: Launch) -> list[Host]:
    """Return the hosts that the user specified in `launch.hosts` or in a hostfile.

    Raises:
        UserError: one of them, or the hostfile, cannot be read.
    """
    hosts = merge_hosts(parse_host(host) for host in settings.hosts)
    if settings.hostfile and not hosts:
        return read_hostfile(Path(settings.hostfile))
    return hosts
