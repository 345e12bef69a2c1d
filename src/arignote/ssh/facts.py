"""What the launcher must know of a host before it starts anything there."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from dataclasses import asdict, dataclass
from typing import Any

from arignote.base.network import interface_addresses
from arignote.base.topology import count_gpus
from arignote.launch.software import code_hash, version_of
from arignote.ssh.python import installed, relocated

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


def collect(*, counts_gpus: bool, is_remote: bool) -> dict[str, Any]:
    """Return the fields of `Facts` for this host."""
    relocated.hold()
    packages = installed.distributions() if is_remote else {}
    connection = os.environ.get("SSH_CONNECTION", "").split() if is_remote else []
    facts = Facts(
        code=code_hash() if is_remote else "",
        torch=version_of("torch") if is_remote else "",
        packages={name: installed.exact_version(name, *one) for name, one in packages.items()},
        gpus=_count_gpus() if counts_gpus else 0,
        addresses=[one for its in interface_addresses().values() for one in its],
        ssh_addresses=[one.partition("%")[0] for one in connection[::2]],
        programs=[name for name in ("rsync", "tar") if shutil.which(name)],
    )
    return asdict(facts)


def _count_gpus() -> int:
    if (count := count_gpus()) is not None:
        return count
    # Only torch can count AMD's.
    command = [sys.executable, "-c", _ASK_TORCH]
    try:
        return int(subprocess.check_output(command, timeout=_TORCH_SECONDS).split()[-1])
    except (subprocess.SubprocessError, ValueError, IndexError):
        raise OSError("torch cannot count the GPUs: give their number, as in HOST:4") from None
