"""What the launcher must know of a host before it starts anything there."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from arignote.base.network import interface_addresses
from arignote.base.topology import count_gpus, driver_version, torch_build
from arignote.launch import c_compiler
from arignote.launch.software import code_hash, version_of
from arignote.ssh.python import installed, relocated, triton_module

_ASK_TORCH = "import torch; print(torch.accelerator.device_count())"
_TORCH_SECONDS = 120


@dataclass(frozen=True)
class Facts:
    """What an agent reports about its host's software, GPUs and addresses."""

    code: str
    """A hash of Arignote's source. It is empty on the launcher's own host."""
    torch: str
    """The version of torch. It is empty on the launcher's own host."""
    packages: dict[str, str]
    """The versions of all packages. It is empty on the launcher's own host."""
    gpus: int
    """The number of GPUs, or 0 if the launcher has not asked for it."""
    addresses: list[str]
    """The IP addresses of all interfaces."""
    ssh_addresses: list[str]
    """The addresses of the client and of the server in the ssh connection to this host."""
    programs: list[str]
    """The installed programs that can carry files, the best first."""
    home: str
    """The home folder of the account."""
    cuda: str
    """The version of CUDA that torch is built for. It is empty on the launcher's own host."""
    driver: str
    """The version of NVIDIA's driver, if `cuda` is not empty and the host has one."""
    compiler_problem: str
    """What Triton misses, if this is another host than the launcher's and it has GPUs."""
    triton_key: str = ""
    """With such a problem, what a module from another host must fit (`triton_module.py`)."""


def collect(
    *, counts_gpus: bool, is_remote: bool, offered: dict[str, str] | None = None
) -> dict[str, Any]:
    """Return the fields of `Facts` for this host, whose workers get the `offered` variables."""
    relocated.hold()
    offered = relocated.pointed_at_copy(offered or {})
    # Unlike the launcher, an agent has no folder of its own at the front of `sys.path`.
    search_path = [*filter(None, offered.get("PYTHONPATH", "").split(os.pathsep)), *sys.path]
    packages = installed.distributions(search_path) if is_remote else {}
    connection = os.environ.get("SSH_CONNECTION", "").split() if is_remote else []
    cuda = torch_build().cuda if is_remote else ""
    problem = _compiler_problem(offered) if is_remote else ""
    torch = packages["torch"][0] if "torch" in packages else ""
    facts = Facts(
        code=code_hash() if is_remote else "",
        torch=(torch or version_of("torch")) if is_remote else "",
        packages={
            name: installed.exact_version(name, *package) for name, package in packages.items()
        },
        gpus=_count_gpus() if counts_gpus else 0,
        addresses=[address for its in interface_addresses().values() for address in its],
        ssh_addresses=[address.partition("%")[0] for address in connection[::2]],
        programs=[name for name in ("rsync", "tar") if shutil.which(name)],
        home=os.path.expanduser("~"),  # noqa: PTH111
        cuda=cuda,
        driver=driver_version() if cuda else "",
        compiler_problem=problem if problem and count_gpus() != 0 else "",
        triton_key=triton_module.key_of(search_path) if problem and cuda else "",
    )
    return asdict(facts)


def _compiler_problem(offered: dict[str, str]) -> str:
    """Workers find programs beside their Python, and on the launcher's PATH as well as on ours."""
    folders = str(Path(sys.executable).parent), offered.get("PATH"), os.environ.get("PATH")
    return c_compiler.problem({**os.environ, **offered, "PATH": ":".join(filter(None, folders))})


def _count_gpus() -> int:
    if (count := count_gpus()) is not None:
        return count
    # Only torch can count AMD's.
    command = [sys.executable, "-c", _ASK_TORCH]
    try:
        return int(subprocess.check_output(command, timeout=_TORCH_SECONDS).split()[-1])
    except (subprocess.SubprocessError, ValueError, IndexError):
        raise OSError("torch cannot count the GPUs: give their number, as in HOST:4") from None
