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

_ASK_TORCH = "import torch; print(torch.accelerator.device_count())"
_TORCH_SECONDS = 120


@dataclass(frozen=True)
class Facts:
    """The facts of one host."""

    code: str
    """A hash of Arignote's source. This and `torch` are empty for the launcher's host."""
    torch: str
    gpus: int
    """It is 0 if they were not counted."""
    addresses: list[str]
    ssh_addresses: list[str]
    """Those of the client and of the server in the ssh connection that leads here."""
    programs: list[str]
    """Those that can carry files, the best first."""


def collect(*, counts_gpus: bool, is_remote: bool) -> dict[str, Any]:
    """Return the fields of `Facts` for this host."""
    connection = os.environ.get("SSH_CONNECTION", "").split() if is_remote else []
    facts = Facts(
        code=code_hash() if is_remote else "",
        torch=version_of("torch") if is_remote else "",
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
