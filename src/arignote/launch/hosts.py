"""The hosts of a run: named by the user, or given by a scheduler (Slurm, LSF, PBS)."""

from __future__ import annotations

import os
import platform
import re
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from arignote.base.devices import count_workers
from arignote.base.errors import UserError, quantity
from arignote.base.files import read_text
from arignote.config.load import section_of
from arignote.launch.hostfile import Host as Host
from arignote.launch.hostfile import merge_hosts as merge_hosts
from arignote.launch.hostfile import parse_host as parse_host
from arignote.launch.hostfile import read_hostfile as read_hostfile


@dataclass(frozen=True)
class Allocation:
    """The hosts that a scheduler has given this job."""

    scheduler: str
    """`Slurm`, `LSF` or `PBS`."""
    job: str
    hosts: tuple[Host, ...]
    """With one slot per task."""
    cores: tuple[int, ...] = ()
    """By host; empty if the scheduler does not say."""
    tasks_given: bool = True
    """Whether the user asked for a number of tasks; otherwise it is one per host."""

    @property
    def slots(self) -> int:
        """For all hosts together."""
        return sum(host.slots for host in self.hosts)

    def hosts_for(self, workers: int, servers: int = 0) -> tuple[Host, ...]:
        """The hosts for this many processes, filled one after the other.

        If the user did not ask for a number of tasks, a host takes up to one process per core.

        Raises:
            UserError: there are not enough slots.
        """
        hosts, processes = self.hosts, workers + servers
        if processes > self.slots and not self.tasks_given:
            hosts = tuple(
                replace(host, slots=max(host.slots, cores))
                for host, cores in zip(hosts, self.cores, strict=False)
            )
        slots = sum(host.slots for host in hosts)
        if processes > slots:
            also = f" and {quantity(servers, 'server')}" if servers else ""
            raise UserError(
                f"{workers} workers{also} but {self.scheduler} job {self.job} has {slots} slots: "
                f"use -n {max(1, slots - servers)}, or ask {self.scheduler} for more tasks"
            )
        return fill(hosts, processes)

    def cores_per_process(self, hosts: Sequence[Host]) -> int | None:
        """On the host with the fewest; 0 if processes share a core; None if unknown."""
        each = [cores // host.slots for host, cores in zip(hosts, self.cores, strict=False)]
        return min(each) if each else None


def fill(hosts: Sequence[Host], processes: int) -> tuple[Host, ...]:
    """Fill the hosts one after the other, and return those in use with the slots that are taken."""
    used = []
    for host in hosts:
        if taken := min(processes, host.slots):
            used.append(Host(host.name, taken))
            processes -= taken
    return tuple(used)


def find_allocation(environment: Mapping[str, str] = os.environ) -> Allocation | None:
    """The scheduler's allocation that this process runs in, if any.

    Raises:
        UserError: the scheduler's variables cannot be parsed.
    """
    return _slurm(environment) or _lsf(environment) or _pbs(environment)


def refuse_inside_srun(environment: Mapping[str, str] = os.environ) -> None:
    """Raise a UserError if srun or mpirun started several launchers: each would start a run."""
    for name in ("OMPI_COMM_WORLD_SIZE", "PMI_SIZE"):
        if int(environment.get(name, "1")) > 1 and "SLURM_STEP_NUM_TASKS" not in environment:
            raise UserError(
                f"mpirun has started this command {environment[name]} times: leave out mpirun "
                "(arignote starts the workers itself), or start `python SCRIPT` with it"
            )
    count = int(environment.get("SLURM_STEP_NUM_TASKS", "1"))
    # `srun --pty bash` starts several shells, but only one has a terminal.
    if count > 1 and "SLURM_PTY_PORT" not in environment:
        raise UserError(
            f"srun has started this command {count} times: leave out srun (arignote starts the "
            "workers itself), or use srun --ntasks=1"
        )


def allocation_layer(asked: Sequence[dict[str, Any]], before: dict[str, Any]) -> dict[str, Any]:
    """A layer of settings: in an allocation, one worker per slot unless the user says otherwise.

    Args:
        asked: the layers of the configuration file and the command line.
        before: the settings of a run that is resumed; its number of workers does not count.

    Raises:
        UserError: as `find_allocation`, or the servers leave no slot for a worker.
    """
    where = ("hosts", "hostfile")
    if any(_sets(layer, ("workers", *where)) for layer in asked) or _sets(before, where):
        return {}
    allocation = find_allocation()
    if allocation is None:
        return {}
    servers = 0
    for layer in (before, *asked):
        count = section_of(layer, "launch").get("servers")
        # Other types are refused when the layers are merged.
        servers = count if isinstance(count, int) else servers
    if servers >= allocation.slots:
        raise UserError(
            f"launch.servers={servers} leaves no slot of {allocation.scheduler} job "
            f"{allocation.job} for a worker (it has {allocation.slots}): use fewer servers, or ask "
            f"{allocation.scheduler} for more tasks"
        )
    return {"launch": {"workers": allocation.slots - servers}}


def _sets(layer: dict[str, Any], keys: Sequence[str]) -> bool:
    launch = section_of(layer, "launch")
    return any(launch.get(key) for key in keys) or count_workers(launch.get("devices"))


def _slurm(environment: Mapping[str, str]) -> Allocation | None:
    parts = environment.get("SLURM_HET_SIZE", "1")
    if parts != "1":
        # srun would start processes on the nodes of the first part only.
        raise UserError(
            f"Slurm job {environment.get('SLURM_JOB_ID', '')} is heterogeneous ({parts} parts), "
            "and a run takes one part: ask for all tasks in one, without `:`; its nodes may have "
            "different numbers of tasks (salloc -N 2 -n 3)"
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
        # A node may have more that are not ours.
        cores = tuple(int(environment["SLURM_CPUS_PER_TASK"]) * count for count in slots)
    hosts = tuple(Host(name, count) for name, count in zip(names, slots, strict=True))
    return Allocation("Slurm", job, hosts, cores, tasks_given="SLURM_NTASKS" in environment)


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
    # Without mpiprocs PBS names a host once, whatever the number of its cores.
    cores = environment.get("NCPUS", "")
    each = (int(cores),) * len(hosts) if cores.isdecimal() else ()
    return Allocation("PBS", environment.get("PBS_JOBID", ""), hosts, each, tasks_given=not each)


def _read_nodefile(file: Path, variable: str) -> tuple[Host, ...]:
    """The hosts of a file that names each host once per slot."""
    try:
        names = read_text(file).split()
    except (OSError, UnicodeDecodeError) as error:
        raise UserError(f"{variable} names {str(file)!r}, which cannot be read: {error}") from None
    if not names:
        raise UserError(f"{variable} names {str(file)!r}, which names no host: use --hosts")
    return tuple(merge_hosts(Host(name, 1) for name in names))


def expand_counts(text: str, variable: str, hosts: int) -> tuple[int, ...]:
    """Slurm's short form of one number per host.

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
            f"{variable} is {text!r}, expected numbers for {hosts} hosts, such as 2(x3),1: name "
            "the hosts yourself with --hosts"
        )
    return tuple(counts)


def expand_nodes(text: str) -> list[str]:
    """Slurm's short form of host names.

    >>> expand_nodes("n[08-10,12],gpu1")
    ['n08', 'n09', 'n10', 'n12', 'gpu1']

    Raises:
        UserError: it cannot be parsed.
    """
    error = UserError(
        f"SLURM_JOB_NODELIST is {text!r}, expected names such as n[1-4],gpu1: name the hosts "
        "yourself with --hosts"
    )
    names: list[str] = []
    for part in re.findall(r"(?:[^,\[\]]|\[[^\]]*\])+", text):
        expanded = [""]
        for plain, ranges in re.findall(r"([^\[\]]+)|\[([^\]]*)\]", part):
            tails = [plain] if plain else []
            for one in [] if plain else ranges.split(","):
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
    """Whether `host` is a name of this machine."""
    own, host = platform.node(), host.rpartition("@")[2]
    if host in ("localhost", own, own.partition(".")[0]):
        return True
    try:
        address = str(socket.getaddrinfo(host, None, type=socket.SOCK_DGRAM)[0][4][0])
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
            # Only an address of this machine can be bound to.
            probe.bind((address, 0))
    except (OSError, UnicodeError):  # UnicodeError: it is too long for a name
        return False
    return True
