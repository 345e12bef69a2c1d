"""Launcher support for Open MPI 4 and 5: command line, MCA parameters and error parsing."""

from __future__ import annotations

import re

from arignote.launch.flavors.base import Death, Flavor, Job, search

_RULE = "-" * 60
_SPEAKERS = (
    "prterun",
    "orterun",
    "mpirun",
    "mpiexec",
    "MPI_ABORT",
    "Open MPI",
    "PMIx",
    "PRTE",
    "ORTE has",
    "Primary job",
    "An MPI communication peer process",
)
_ABORTING = re.compile(r"\[[^]\s]+:\d+\] \*\*\* |\[warn\] Epoll |\S+ plm:ssh: Warning: setpgid")
"""The MPI of an aborting worker prints `[a:00071] *** An error occurred in ...`. The other two
warnings come from harmless races, when a daemon ends its workers and when mpirun starts ssh."""

_ETHERNET = {
    # If two workers send each other long messages and one starts late, its clear-to-send waits
    # behind the whole message of the other (default fragment: 2 GiB), and the link carries one
    # direction at a time. With short fragments it waits for 512 KiB at most.
    # We do not set btl_tcp_links: with two links per peer, 3 of 15 runs with 64 workers failed at
    # startup (Open MPI 5.0.11). We do not set btl_tcp_sndbuf either: the kernel clamps it to
    # net.core.wmem_max, which cost 18 %.
    "btl_tcp_rdma_pipeline_frag_size": "131072",
}
"""MCA parameters for multi-host jobs that use TCP."""
_ONE_HOST = {
    # Exclude ofi, which delays MPI_Init by a second if it finds no network, and tcp, which listens
    # on all interfaces, whatever btl_tcp_if_include says. Debian's own settings exclude uct and
    # openib.
    "btl": "^ofi,openib,tcp,uct",
}
"""MCA parameters for single-host jobs."""
_SHARED_CORES = {"mpi_yield_when_idle": "1"}
"""When workers share cores, a worker that is waiting in MPI must yield the CPU."""
_DAEMONS_NETWORK = ("PRTE_MCA_prte_if_include", "OMPI_MCA_oob_tcp_if_include")
"""The variables that select the daemons' network in Open MPI 5 and 4, respectively.
"""
_NO_IPV6 = "PMIX_MCA_pif=^linux_ipv6"
_ONLY_IPV4 = {
    # Open MPI 5 identifies an interface by its first address, and finds IPv6 first. It lists the
    # interfaces before it reads its arguments, so remote daemons need the variable too.
    _NO_IPV6: "pif|ipv4_family",
    f"PRTE_MCA_prte_launch_agent=env {_NO_IPV6} prted": "pif|ipv4_family|launch.agent",
    "OMPI_MCA_oob_tcp_disable_ipv6_family=1": "ipv._family",
}
"""Environment variables for the daemons, each with a regex for conflicting user settings.
"""


class OpenMPI(Flavor):
    """Launches workers with Open MPI's `mpirun`."""

    libraries = ("libmpi.so.40",)
    stays_on_host = names_first_failure = True

    def argv(self, job: Job) -> list[str]:
        place = job.placement
        argv = [*_for_daemons(job), job.program, "-n", str(place.processes)]
        if job.as_root:
            argv.append("--allow-run-as-root")
        if place.hosts:
            argv += ["--host", ",".join(f"{host.name}:{host.slots}" for host in place.hosts)]
            for name in job.environment:
                argv += ["-x", name]
        for name, value in parameters(job, by_mpirun=True).items():
            argv += ["--mca", name, value]
        if job.bind and place.can_bind:
            argv += ["--map-by", f"numa:PE={place.threads}", "--bind-to", "core"]
        else:
            argv += ["--bind-to", "none", "--oversubscribe"]
        return [*argv, *job.extra, *job.command]

    def starts_noise(self, line: str) -> bool:
        """Return whether the line could start an Open MPI message (dashes or an abort notice)."""
        return line.strip().startswith(_RULE) or _ABORTING.match(line) is not None

    def ends_noise(self, lines: list[str]) -> bool:
        """Return whether the buffer holds either a complete Open MPI message or user output."""
        if _ABORTING.match(lines[0]):
            return True
        if len(lines) > 1 and lines[-1].strip().startswith(_RULE):
            return True
        return len(lines) > 2 and not self.is_noise(lines)

    def is_noise(self, lines: list[str]) -> bool:
        """Return whether the lines are an Open MPI message, judging by the names they mention."""
        if _ABORTING.match(lines[0]):
            return True
        return any(name in line for line in lines for name in _SPEAKERS)

    def death(self, noise: str) -> Death | None:
        """Parse the killed process from messages like `process rank 1 ... exited on signal 9`.

        If worker 1 on host b is killed, worker 0 on host a may notice the broken connection and
        abort before mpirun hears of worker 1. Then mpirun blames worker 0, but worker 0's MPI names
        the right host: `Peer host: b`. That message is lost if the worker aborts too quickly.
        """
        one = r"process rank (\d+) (?:(?!process rank).)*? exited on signal (\d+)"
        match = search(noise, one)
        if match is not None:
            return Death(int(match.group(2)), rank=int(match.group(1)))
        match = search(noise, r"process rank (\d+) with PID \d+ on node \S+ exiting improperly")
        if match is not None:
            return Death(0, rank=int(match.group(1)))
        match = search(noise, r"peer process has unexpectedly .*? Peer host: +(\S+)")
        match = match or search(noise, r"lost communication .*? Remote daemon: \S+ on node (\S+)")
        if match is not None:
            return Death(None, host=match.group(1))
        return Death(None) if "An error occurred in Socket closed" in noise else None


def _for_daemons(job: Job) -> list[str]:
    """Return an `env` command prefix that restricts Open MPI's daemons to IPv4.

    If all daemons are on the same subnet, it also restricts them to that subnet.
    """
    if not job.daemons:
        return []
    # If we listed several subnets, each host would warn about the subnets that it is not on.
    subnet, *others = {address.network for address in job.daemons}
    variables = [] if others else [f"{name}={subnet}" for name in _DAEMONS_NETWORK]
    variables += [one for one, users in _ONLY_IPV4.items() if not re.search(users, job.chosen)]
    return ["env", *variables]


def parameters(job: Job, *, by_mpirun: bool) -> dict[str, str]:
    """Return the MCA parameters for `job`, omitting any that the user has already set.

    Args:
        by_mpirun: whether the launcher is Open MPI's mpirun, as opposed to srun.
    """
    several = len(job.placement.hosts) > 1
    wanted = dict(_ETHERNET) if several and job.tune_ethernet else {}
    if by_mpirun and not several:
        wanted |= _ONE_HOST
    if not job.placement.fits:
        wanted |= _SHARED_CORES
    return {
        name: value
        for name, value in wanted.items()
        if name not in job.extra and f"OMPI_MCA_{name}" not in job.launcher_environment
    }
