"""Launcher support for MPICH and Intel MPI, which both use the Hydra process manager."""

from __future__ import annotations

import re
import signal
from types import MappingProxyType

from arignote.launch.flavors.base import LOOPBACK, Death, Flavor, Job, search
from arignote.launch_common.slots import fill

_RULE = "=" * 60
_TITLE = "BAD TERMINATION"
_ABORT = "Abort("
_EPILOGUE = "YOUR APPLICATION TERMINATED WITH THE EXIT STRING"
_EPILOGUE_LINES = 3
_INTERRUPTED = re.compile(r"\[mpiexec@\S+\] (Sending|Press) Ctrl-C ")
RENAMED_MPICH = "libmpich.so.12"
"""The name of MPICH's libmpi.so.12 on Debian and Ubuntu."""
_INTERFACES = ("UCX_NET_DEVICES", "FI_TCP_IFACE", "FI_SOCKETS_IFACE")
"""Environment variables that select the network interfaces of MPICH's transports."""


class MPICH(Flavor):
    """Launches workers with MPICH's `mpiexec` (Hydra)."""

    # Hydra otherwise writes the topology to a file in /tmp, which is left behind if Hydra is
    # killed. An empty file name makes hwloc query the system instead.
    environment = MappingProxyType({"HWLOC_XMLFILE": ""})
    libraries = ("libmpi.so.12", RENAMED_MPICH)
    stays_on_host = True
    noise_on_stdout = True
    # SIGUSR2 would terminate mpiexec.
    interrupt = signal.SIGINT

    def argv(self, job: Job) -> list[str]:
        place = job.placement
        argv = [job.program, "-n", str(place.processes)]
        if place.hosts:
            argv += ["-hosts", ",".join(f"{host.name}:{host.slots}" for host in place.hosts)]
            argv += ["-genvlist", ",".join(job.environment)]
        if job.daemons:
            argv += ["-localhost", str(job.daemons[0].ip)]
        if job.on_one_host:
            argv += ["-iface", LOOPBACK]
            for name in _INTERFACES:
                if name not in job.launcher_environment:
                    argv += ["-genv", name, LOOPBACK]
        if job.lacks_folder:
            argv += ["-wdir", "/"]
        argv += self._binding(job)
        return [*argv, *job.extra, *job.command]

    def _binding(self, job: Job) -> list[str]:
        if not (job.bind and job.placement.can_bind):
            return ["-bind-to", "none"]
        return ["-bind-to", f"core:{job.placement.threads}", "-map-by", "numa"]

    def starts_noise(self, line: str) -> bool:
        """Return whether the line could start a Hydra message, such as its `=====` error banner."""
        alone = _INTERRUPTED.match(line) is not None
        return alone or not line.strip() or line.startswith((_RULE, _ABORT, _EPILOGUE))

    def ends_noise(self, lines: list[str]) -> bool:
        """Return whether the buffer holds either a complete Hydra message or user output."""
        body = _body(lines)
        if not body:
            return False
        if body[0].startswith(_EPILOGUE):
            return len(body) == _EPILOGUE_LINES
        if not body[0].startswith(_RULE):
            return True
        return len(body) > 1 and (_TITLE not in body[1] or body[-1].startswith(_RULE))

    def is_noise(self, lines: list[str]) -> bool:
        """Return whether the lines are a Hydra message and not similar-looking user output."""
        body = _body(lines)
        if not body:
            return False
        if body[0].startswith((_ABORT, _EPILOGUE)) or _INTERRUPTED.match(body[0]):
            return True
        return len(body) > 1 and _TITLE in body[1]

    def death(self, noise: str) -> Death | None:
        """Parse the killed process from `PID 2374 RUNNING AT host ... Killed (signal 9)`."""
        match = search(noise, r"PID (\d+) RUNNING AT .*? \(signal (\d+)\)")
        return Death(int(match.group(2)), pid=int(match.group(1))) if match else None


def _body(lines: list[str]) -> list[str]:
    return lines if lines[0].strip() else lines[1:]


class IntelMPI(MPICH):
    """Launches workers with Intel MPI's `mpirun`, a Hydra variant with different options."""

    stays_on_host = False

    def argv(self, job: Job) -> list[str]:
        """Return the command line, with a `-host` section per host since slot counts may differ."""
        place = job.placement
        argv = [job.program, *self._binding(job), *job.extra]
        if not place.hosts:
            return [*argv, "-n", str(place.processes), *job.command]
        # Pass only the variables' names, since other users can read a command line.
        argv += ["-genvlist", ",".join(job.environment)]
        for index, host in enumerate(fill(place.hosts, place.processes)):
            section = ["-host", host.name, "-n", str(host.slots), *job.command]
            argv += [":", *section] if index else section
        return argv

    def _binding(self, job: Job) -> list[str]:
        if job.bind and job.placement.fits:
            return ["-genv", "I_MPI_PIN_DOMAIN", str(job.placement.threads)]
        return ["-genv", "I_MPI_PIN", "0"]

    def death(self, noise: str) -> Death | None:
        """Parse the killed process from `RANK 1 PID 2374 RUNNING AT host = KILLED BY SIGNAL: 9`."""
        match = search(noise, r"RANK (\d+) PID (\d+) RUNNING AT \S+ = KILLED BY SIGNAL: (\d+)")
        if match is None:
            return super().death(noise)
        rank, pid, number = (int(group) for group in match.groups())
        return Death(number, rank=rank, pid=pid)
