"""Choose the network interfaces and working directories for a multi-host MPI job.

By default, Open MPI uses every interface, and hangs if one of them (such as Docker's bridge) does
not reach the other hosts. It also prefers an interface's IPv6 address, which we do not test.
MPICH's daemons look up the launcher's host by a name that other hosts may not resolve, and they
exit if the working directory does not exist on their host, for example because the username
differs.
"""

from __future__ import annotations

import json
import platform
import re
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Interface, ip_address
from pathlib import Path
from typing import NamedTuple

from arignote.base.env_vars import RELAY_VARIABLE
from arignote.base.network import interface_addresses
from arignote.config.settings import Launch
from arignote.launch.command import Launched
from arignote.launch.flavors.openmpi import OpenMPI
from arignote.launch.flavors.slurm import Slurm
from arignote.launch.host_probe import chosen_interfaces
from arignote.launch.network_trial import Candidate, NoAnswerError, Probed, Probes, probes_on
from arignote.launch_common.hosts import Allocation, find_allocation, is_here


class Mpi(NamedTuple):
    """The settings through which an MPI implementation selects its network interfaces."""

    variables: tuple[str, ...]
    """The environment variables that we set to the interface that connects the workers."""
    of_workers: str
    """A pattern for the settings by which a user chooses that interface."""
    of_daemons: str
    """A pattern for the settings that choose the interface between the launcher and its daemons."""


OPEN_MPI = Mpi(("OMPI_MCA_btl_tcp_if_include",), "btl_tcp_if_", "(prte|oob_tcp)_if_")
MPICH = Mpi(
    ("UCX_NET_DEVICES", "FI_TCP_IFACE", "FI_SOCKETS_IFACE"),
    "UCX_NET_DEVICES|(FI_TCP|FI_SOCKETS|HYDRA|NETWORK)_IFACE|INTERFACE_HOSTNAME|-iface",
    "HYDRA_IFACE|-iface|-localhost",
)
_FAMILY = "btl_tcp_disable_family"
_MOST_STEPS = 32
_OF_FOLDER = {"-wd", "--wd", "-wdir", "--wdir"}
_ENTER = (
    "import json, os, sys; "
    "folder, variables = (json.loads(one).get(os.uname().nodename) for one in sys.argv[1:3]); "
    "os.chdir(folder or os.curdir); "
    "os.execvpe(sys.argv[3], sys.argv[3:], (variables or {}) | dict(os.environ))"
)
"""Wrapper that sets a per-host directory and environment, which MPI launchers cannot do."""


@dataclass(frozen=True)
class HostSetup:
    """The per-host settings and problems found by the network test. Empty if no test was run."""

    variables: dict[str, dict[str, str]] = field(default_factory=dict)
    """The workers' environment variables, by hostname."""
    folders: dict[str, str] = field(default_factory=dict)
    """The working directory on each host. Empty if the launcher's directory is used everywhere."""
    daemons: tuple[IPv4Interface, ...] = ()
    """The addresses on which the MPI launcher (first) and its daemons communicate."""
    chosen: str = ""
    """The names of the user's own settings for MPI's network."""
    problem: str = ""
    """Why the hosts cannot reach each other, and how to fix it."""
    doubt: str = ""
    """Another possible reason why MPI might fail to connect the hosts."""

    def given_to(self, launched: Launched) -> Launched:
        """Return a copy of the launch command with these per-host settings applied."""
        if launched.job is None:
            return launched
        job = replace(
            launched.job, daemons=self.daemons, chosen=self.chosen, lacks_folder=bool(self.folders)
        )
        if self.variables or self.folders:
            by_host = json.dumps(self.folders), json.dumps(self.variables)
            job = replace(
                job, command=(sys.executable, "-SEI", "-c", _ENTER, *by_host, *job.command)
            )
        argv = launched.flavor.argv(job)
        return replace(launched, argv=argv, problem=self.problem, doubt=self.doubt)


NO_ANSWER = HostSetup(doubt="One of the hosts did not respond when Arignote tested the network.")


def find_setup(settings: Launch, launched: Launched) -> HostSetup | None:
    """Test a multi-host job's network and return its setup, or None if a host does not respond."""
    job = launched.job
    if job is None or job.on_one_host or not settings.check_hosts:
        return HostSetup()
    names = [host.name for host in job.placement.hosts]
    allocation = find_allocation()
    if allocation is not None and not _is_worth_trying(allocation, len(names)):
        return HostSetup()
    # In an allocation, the scheduler starts the daemons.
    has_daemons = allocation is None
    outside = ["localhost"] if has_daemons and not any(map(is_here, names)) else []
    command = [job.program, *job.extra]
    flavor = launched.flavor
    is_open_mpi = isinstance(flavor, OpenMPI) or (
        isinstance(flavor, Slurm) and "pmix" in flavor.pmi
    )
    mpi, chosen = (
        OPEN_MPI if is_open_mpi else MPICH,
        chosen_interfaces(command, launched.environment),
    )
    try:
        with probes_on([*names, *outside], launched.forwarded, command) as probes:
            setup = _choose(probes, names, chosen, mpi)
    except NoAnswerError:
        return None
    folders = {host.node: host.folder for host in probes.hosts}
    # A script's path was already checked in the directory in which MPI starts it.
    stays = RELAY_VARIABLE in launched.variables or _OF_FOLDER.intersection(job.extra)
    if not stays and set(folders.values()) != {str(Path.cwd())}:
        setup = replace(setup, folders=folders)
    return setup if has_daemons else replace(setup, daemons=())


def _is_worth_trying(allocation: Allocation, hosts: int) -> bool:
    """Return whether to test the network inside a scheduler's allocation.

    Each probe costs a Slurm job step, and other schedulers may not allow ssh.
    """
    addresses = (ip_address(one) for its in interface_addresses().values() for one in its)
    has_choice = sum(one.version == 4 and not one.is_loopback for one in addresses) > 1
    return allocation.scheduler == "Slurm" and has_choice and hosts <= _MOST_STEPS


def _choose(probes: Probes, names: Sequence[str], chosen: Sequence[str], mpi: Mpi) -> HostSetup:
    everyone = probes.hosts
    hosts = [host for host in everyone if host.name in names]
    chosen = [*chosen, *(line for host in everyone for line in host.settings)]
    for_workers, for_daemons = (
        [line for line in chosen if re.search(pattern, line.partition("=")[0])]
        for pattern in (mpi.of_workers, mpi.of_daemons)
    )
    between, connection_problem = probes.best(hosts) if len(hosts) > 1 else ([], "")
    of_daemons = between
    if len(everyone) > len(hosts) and not connection_problem:
        of_daemons, connection_problem = probes.best(everyone)
    daemons: tuple[IPv4Interface, ...] = ()
    if of_daemons and not for_daemons:
        pairs = zip(everyone, of_daemons, strict=True)
        launcher_first = sorted(pairs, key=lambda pair: pair[0].node != platform.node())
        daemons = tuple(interface.address for _, interface in launcher_first)
    problem = _same_short_name(hosts) if mpi is OPEN_MPI else ""
    if connection_problem:
        problem = (
            f"{connection_problem}. MPI requires all ports to be open between the hosts in both "
            "directions, without NAT."
        )
    own = "\n".join(line.partition("=")[0] for line in chosen)
    return HostSetup(
        variables=_variables(hosts, between, mpi, own) if between and not for_workers else {},
        daemons=daemons,
        chosen=own,
        problem=problem,
        doubt=_doubt([*for_workers, *for_daemons], between),
    )


def _same_short_name(hosts: Sequence[Probed]) -> str:
    """Return a message if two hostnames differ only in their domain, which Open MPI ignores.

    Unlike equal hostnames (`duplicate_hostnames`), this does not stop the run at once, because Open
    MPI can be configured to keep the domain.
    """
    by_short_name: dict[str, Probed] = {}
    for host in hosts:
        short = host.node.partition(".")[0]
        first = by_short_name.setdefault(short, host)
        # Open MPI does not shorten a hostname that is an IP address.
        if first is not host and not short.isdigit():
            return (
                f"{first.name} and {host.name} have the same hostname apart from the domain "
                f"({first.node} and {host.node}), so Open MPI treats them as one machine. Rename "
                "one of them with `sudo hostnamectl set-hostname NEW_NAME`."
            )
    return ""


def _variables(
    hosts: Sequence[Probed], between: Candidate, mpi: Mpi, chosen: str
) -> dict[str, dict[str, str]]:
    names = [*mpi.variables, "GLOO_SOCKET_IFNAME"]
    # Setting UCX_NET_DEVICES would prevent UCX from using an RDMA adapter.
    if any(host.has_card for host in hosts) or not all(one.suits_ucx for one in between):
        names = [name for name in names if not name.startswith("UCX")]
    # The first host's ssh name may not resolve on the other hosts, so use its address.
    common = {"MASTER_ADDR": str(between[0].address.ip)}
    if mpi is OPEN_MPI and _FAMILY not in chosen:
        common[f"OMPI_MCA_{_FAMILY}"] = "6"
    return {
        host.node: dict.fromkeys(names, interface.name) | common
        for host, interface in zip(hosts, between, strict=True)
    }


def _doubt(chosen: Sequence[str], interfaces: Candidate) -> str:
    if not (chosen and interfaces):
        return ""
    names = " and ".join(dict.fromkeys(one.name for one in interfaces))
    return (
        f"You selected a network interface with the setting {' '.join(chosen[0].split())}. Without "
        f"that setting, MPI would use {names}, over which the hosts can reach each other."
    )
