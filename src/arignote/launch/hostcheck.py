"""Check the hosts of a run: ask each for its facts, and compare them.

`python -m arignote.launch.hostcheck` prints the facts of one host. The launcher runs it on all
hosts at once, through the remote shell that MPI will use. It does so before a run starts, because
mpirun reports an unreachable host late and a different version not at all. `arignote doctor` prints
all facts, looks at memory, cores and GPUs as well, and starts an MPI job.
"""

from __future__ import annotations

import getpass
import os
import platform
import shlex
import shutil
import socket
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
from pydantic import BaseModel, ConfigDict, ValidationError

import arignote
from arignote.base.devices import same_for_all
from arignote.base.errors import UserError, shorten
from arignote.base.limits import free_memory_bytes
from arignote.base.topology import count_cores, describe_topology, has_gpu, nvidia_gpus
from arignote.config.settings import Launch
from arignote.launch.command import prepare
from arignote.launch.network_check import interface_to
from arignote.launch_common import c_compiler
from arignote.launch_common.hosts import find_allocation, is_here, named_hosts
from arignote.launch_common.placement import WORKER_GIB
from arignote.launch_common.software import code_hash, version_of

_PACKAGES = ("torch", "numpy", "mpi4py", "numba", "pydantic", "psutil", "safetensors")
_REMOTE_SHELLS = (
    *("PRTE_MCA_plm_ssh_agent", "OMPI_MCA_plm_rsh_agent"),
    *("HYDRA_LAUNCHER_EXEC", "I_MPI_HYDRA_BOOTSTRAP_EXEC"),
)
"""Variables that name the remote shell of Open MPI 5 and 4, MPICH and Intel MPI."""
_ANSWER_SECONDS = 60.0
_HOSTS_AT_ONCE = 32
_NO_LOGIN = 255
"""The exit code of ssh itself."""
_SAME_EVERYWHERE = "install the same on all hosts"

_MPI = """
import mpi4py
mpi4py.rc.initialize = False
from mpi4py import MPI
print(" ".join(MPI.Get_library_version().strip("\\0 \\n").splitlines()[0].split(",")[0].split()))
"""
_TORCH = "from arignote.base import accelerator; print(accelerator.why_unusable())"
_START = """
import os, sys
os.environ.update({environment!r})
if os.path.isdir({folder!r}):
    os.chdir({folder!r})
for path in {needed!r}:
    os.path.exists(path) or sys.exit("it has no " + path)
os.execv(sys.executable, [sys.executable, "-m", {module!r}, *{options!r}])
"""


class Lack(str):
    """The problem of a host that has answered, but lacks what MPI needs."""

    __slots__ = ()


class HostFacts(BaseModel):
    """What one host has."""

    model_config = ConfigDict(extra="forbid")

    node: str
    """The host's own name."""
    software: dict[str, str]
    """Versions by name, including Python, the MPI library and a hash of arignote's code."""
    interfaces: list[str]
    cores: int
    """Physical cores that a process may use."""
    free_memory_gib: float
    free_shared_memory_gib: float
    """In /dev/shm; 0 if there is none."""
    gpus: list[dict[str, Any]]
    """NVIDIA's: `name`, `free_gib`, `gib`."""
    has_gpu: bool = False
    """Whether there is one, even without a driver."""
    gpu_problem: str = ""
    """Why torch cannot use a GPU; empty if it can, or was not asked."""
    executable: str = ""
    memory_gib: float = 0.0
    addresses: dict[str, list[str]] = {}
    """The IP addresses of each interface."""
    ways: dict[str, str | None] = {}
    """The interface that leads to each other host; None if its name or route is unknown."""
    topology: dict[str, str] = {}
    clock_seconds: float | None = None
    """How far its clock is ahead of the first host's; None if that was not measured."""
    user: str = ""
    """The account to which the login has led."""
    c_compiler: str = ""
    """The compiler that Triton would use, or `unusable (REASON)`; empty if it was not tried."""


def collect_facts(*, with_torch: bool = False, others: Sequence[str] = ()) -> HostFacts:
    """The facts of this host.

    Args:
        with_torch: import torch too, which takes seconds.
        others: the hosts whose routes to look up.
    """
    families = socket.AF_INET, socket.AF_INET6
    addresses = {
        name: [one.address.partition("%")[0] for one in its if one.family in families]
        for name, its in psutil.net_if_addrs().items()
    }
    shared = Path("/dev/shm")
    shared_gib = round(shutil.disk_usage(shared).free / 2**30, 1) if shared.is_dir() else 0.0
    return HostFacts(
        node=platform.node(),
        software={
            "Python": platform.python_version(),
            "arignote": f"{arignote.__version__} (code {code_hash()})",
            **{name: version_of(name) for name in _PACKAGES},
            "MPI": run_child([sys.executable, "-c", _MPI]),
        },
        interfaces=list(addresses),
        addresses=addresses,
        ways={host: interface_to(host, addresses) for host in others},
        executable=sys.executable,
        topology=describe_topology(),
        memory_gib=round(psutil.virtual_memory().total / 2**30, 1),
        cores=count_cores(),
        free_memory_gib=round(free_memory_bytes() / 2**30, 1),
        free_shared_memory_gib=shared_gib,
        gpus=nvidia_gpus(),
        has_gpu=has_gpu(),
        gpu_problem=run_child([sys.executable, "-c", _TORCH]) if with_torch else "",
        user=_user(),
        c_compiler=find_c_compiler() if with_torch else "",
    )


def _user() -> str:
    try:
        return getpass.getuser()
    except (KeyError, OSError):
        # A container's user may have no name.
        return str(os.getuid())


def find_c_compiler() -> str:
    """Return the C compiler that Triton would use, after a trial, or `unusable (REASON)`."""
    if problem := c_compiler.problem(os.environ):
        return f"unusable ({problem})"
    compiler, headers = str(c_compiler.find(os.environ)), sysconfig.get_path("include")
    if compiler.endswith(c_compiler.PREBUILT):
        return compiler
    options = ["-fsyntax-only", f"-I{headers}", "-include", "Python.h", "-xc", os.devnull]
    if run_child([compiler, *options]).startswith("unusable"):
        return f"unusable ({compiler} cannot compile Python.h)"
    return compiler


def run_child(
    command: Sequence[str],
    environment: Mapping[str, str] = os.environ,
    timeout_seconds: float = _ANSWER_SECONDS,
) -> str:
    """What a command prints, or `unusable (REASON)`. Importing a broken MPI or torch may crash."""
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as child:
        try:
            out, err = child.communicate(timeout=timeout_seconds)
        except subprocess.TimeoutExpired:
            # mpirun ends its workers on other hosts too.
            child.terminate()
            return f"unusable (no answer within {timeout_seconds:g} s)"
    if child.returncode == 0:
        return out.strip()
    lines = [line for line in err.splitlines() if line.strip(" -=")]
    return f"unusable ({lines[-1].strip() if lines else f'exit code {child.returncode}'})"


def start_program(
    module: str, options: Sequence[str], environment: Mapping[str, str], needed: Sequence[str] = ()
) -> str:
    """Return a program for `remote_python` that runs `module` as a worker there would be run.

    The variables are in the program, since other users can read a command line.
    """
    return _START.format(
        module=module,
        options=list(options),
        environment=dict(environment),
        folder=str(Path.cwd()),
        needed=list(needed),
    )


def remote_python(host: str, words: Sequence[str] = ("-",)) -> list[str]:
    """The command line that runs Python on `host`, by default with a program from stdin.

    It uses srun in a Slurm allocation, else the remote shell that the user has set for MPI, or ssh.
    """
    allocation = find_allocation()
    if allocation is not None and allocation.scheduler == "Slurm":
        options = ["--overlap", "--nodes=1", "--ntasks=1", "--mpi=none", f"--nodelist={host}"]
        return ["srun", *options, sys.executable, *words]
    if is_here(host):
        return [sys.executable, *words]
    named = next(filter(None, map(os.environ.get, _REMOTE_SHELLS)), "ssh")
    # Open MPI takes a list and prefers the first.
    shell = shlex.split(named.partition(":")[0])
    # Fail instead of asking for a password.
    options = ["-x", "-oBatchMode=yes"] if Path(shell[0]).name == "ssh" else []
    return [*shell, *options, host, "exec", *map(shlex.quote, [sys.executable, *words])]


def ask_hosts(
    hosts: Sequence[str],
    environment: Mapping[str, str],
    *,
    timeout_seconds: float = _ANSWER_SECONDS,
    with_torch: bool = False,
    needed: Sequence[str] = (),
) -> dict[str, HostFacts | str]:
    """The facts of each host, or one line on why there are none.

    Args:
        environment: the variables that workers there will have.
        with_torch: also ask torch, and look up the routes to the other hosts.
        needed: the paths that a worker must find.
    """

    def ask(host: str) -> HostFacts | str:
        others = [other for other in hosts if other != host]
        options = ["--with-torch", *others] if with_torch else []
        program = start_program("arignote.launch.hostcheck", options, environment, needed)
        command = remote_python(host)
        try_it = f"try `{shlex.join([*command[:-1], '-V'])}`"
        try:
            done = subprocess.run(
                command,
                input=program,
                capture_output=True,
                text=True,
                errors="replace",
                timeout=timeout_seconds,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return f"{host} did not answer within {timeout_seconds:g} s: {try_it}"
        except OSError as error:
            return f"{host} cannot be asked: {error}: install an ssh client"
        for line in done.stdout.splitlines():
            # A shell's greeting may come first.
            if line.startswith("{"):
                try:
                    return HostFacts.model_validate_json(line)
                except ValidationError:
                    return Lack(f"{host} has another version of arignote: {_SAME_EVERYWHERE}")
        said = done.stderr.strip().splitlines() or [f"exit code {done.returncode}"]
        line = f"{host} cannot be used: {said[-1].strip()}: {try_it}"
        return line if done.returncode == _NO_LOGIN else Lack(line)

    with ThreadPoolExecutor(min(_HOSTS_AT_ONCE, len(hosts))) as pool:
        return dict(zip(hosts, pool.map(ask, hosts), strict=True))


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


class LackError(UserError):
    """All hosts answer, but one lacks the files or the software that a run over MPI needs."""

    what = ""
    """The first such problem, without its advice."""


def check_hosts(
    settings: Launch, environment: Mapping[str, str], needed: Sequence[str] = ()
) -> None:
    """Before a run starts: refuse hosts that do not answer or have other software.

    Args:
        environment: the variables that workers on other hosts will have.
        needed: the paths that each worker must find.

    Raises:
        UserError: the first problem, and how many more there are. It may be a LackError.
    """
    hosts = _hosts_to_ask(settings) if settings.check_hosts else []
    if not hosts:
        return
    seconds = min(_ANSWER_SECONDS, settings.start_timeout_seconds)
    answers = ask_hosts(hosts, environment, timeout_seconds=seconds, needed=needed)
    problems = [answer for answer in answers.values() if isinstance(answer, str)]
    all_answer = all(isinstance(problem, Lack) for problem in problems)
    facts = {name: answer for name, answer in answers.items() if isinstance(answer, HostFacts)}
    problems += differences(facts) if facts else ()
    if problems:
        more = f" ({len(problems) - 1} more: arignote doctor --hosts {','.join(hosts)})"
        line = problems[0] + (more if len(problems) > 1 else "")
        if not all_answer:
            raise UserError(line)
        error = LackError(line)
        error.what = problems[0].rpartition(": ")[0].replace(" cannot be used: it", "")
        raise error


def silent_hosts(settings: Launch) -> dict[str, str]:
    """The hosts that cannot be used now, after a failure; each with a line that says why.

    They do not answer, or have been replaced by others with other software.
    """
    hosts = _hosts_to_ask(settings)
    if not hosts:
        return {}
    answers = ask_hosts(hosts, prepare(settings, []).forwarded, timeout_seconds=10)
    facts = {name: answer for name, answer in answers.items() if isinstance(answer, HostFacts)}
    for name, own in facts.items():
        first = next(iter(facts))
        answers[name] = next(differences({first: facts[first], name: own}), own)
    return {name: answer for name, answer in answers.items() if isinstance(answer, str)}


def with_first_host_at(folder: Path, settings: Launch) -> Launch:
    """Return the settings with this host first, if the first one does not see the run's folder.

    Worker 0 writes the events that the launcher follows. With a shared folder the order stays,
    because the rounding may depend on it.
    """
    names = _hosts_to_ask(settings) if settings.check_hosts else []
    # A list of devices belongs to the order that the user has given.
    can_move = not settings.devices or same_for_all(settings.devices)
    if not (names and can_move) or is_here(names[0]) or not any(map(is_here, names)):
        return settings
    if _may_see(names[0], folder):
        return settings
    hosts = sorted(named_hosts(settings), key=lambda host: not is_here(host.name))
    specs = [f"{host.name}:{host.slots}" for host in hosts]
    return settings.model_copy(update={"hosts": specs, "hostfile": ""})


def _may_see(host: str, folder: Path) -> bool:
    """Return False if `host` answers that it does not see a new file in `folder`."""
    with (
        suppress(OSError, subprocess.TimeoutExpired),
        tempfile.NamedTemporaryFile(dir=folder.resolve(), prefix=".") as file,
    ):
        done = subprocess.run(
            remote_python(host),
            input=f"import os; print('sees it:', os.path.exists({file.name!a}))".encode(),
            capture_output=True,
            timeout=_ANSWER_SECONDS,
            check=False,
        )
        return b"sees it: False" not in done.stdout
    return True


def _hosts_to_ask(settings: Launch) -> list[str]:
    """The hosts that the user has named; none if all are this one, or there may be no ssh."""
    hosts = [host.name for host in named_hosts(settings)]
    allocation = find_allocation()
    if allocation is not None and allocation.scheduler != "Slurm":
        return []
    return [] if all(map(is_here, hosts)) else hosts


if __name__ == "__main__":
    facts = collect_facts(with_torch="--with-torch" in sys.argv, others=sys.argv[2:])
    sys.stdout.write(f"\n{facts.model_dump_json()}\n")
