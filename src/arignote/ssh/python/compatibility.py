"""Whether a copy of this environment can run on a host, as far as that host's `sh` can tell."""

from __future__ import annotations

import platform
import re
from pathlib import Path
from typing import NamedTuple

from arignote.base.errors import UserError
from arignote.launch.software import NOT_INSTALLED, version_of
from arignote.ssh.login import OWN_VENV
from arignote.ssh.python.installed import search_path, text_of

QUESTIONS = (
    "uname -sm",
    "getconf GNU_LIBC_VERSION || ldd --version",
    "cat /proc/driver/nvidia/version",
    'df -Pk "$cache"',
    "command -v tar",
)
"""The commands whose outputs are the fields of `Machine`."""
_LEAST_DRIVERS = {11: 450, 12: 525, 13: 580}
"""The oldest driver for each major version of CUDA."""


class Machine(NamedTuple):
    """What a host has answered. A command that has failed leaves an empty text."""

    system: str
    libc: str
    driver: str
    disk: str
    tar: str

    @property
    def free_bytes(self) -> float:
        """The room on the disk of our cache; it is infinite if we do not know it."""
        found = re.search(r" (\d+) +\d+% ", self.disk)
        return 1024 * int(found[1]) if found else float("inf")

    def why_unfit(self, glibc: tuple[tuple[int, ...], str], *, may_use_gpus: bool) -> str:
        """Return why a copy cannot run here; `glibc` is the version that a named file needs."""
        ours = f"{platform.system()} {platform.machine()}"
        if self.system and self.system != ours:
            return f"it is {self.system}, and this host {ours}"
        needed, file = glibc
        found = re.search(r"(?i)(?:glibc|GNU libc)\D.*?(\d+)\.(\d+)", self.libc)
        if needed and "musl" in self.libc:
            return "it has musl instead of glibc"
        if found and (int(found[1]), int(found[2])) < needed:
            return (
                f"it has glibc {found[1]}.{found[2]}, but {Path(file).name} needs "
                f"{'.'.join(map(str, needed))}"
            )
        driver, cuda = re.search(r" (\d{3,})\.\d+", self.driver), _cuda_of_torch()
        if may_use_gpus and driver and int(driver[1]) < _LEAST_DRIVERS.get(cuda, 0):
            return (
                f"its NVIDIA driver is {driver[1]}, but this torch is built for CUDA {cuda}, "
                f"which needs {_LEAST_DRIVERS[cuda]}"
            )
        return "" if self.tar else "it has no tar"


def unfit(host: str, why: str) -> UserError:
    """Return the error for a host that needs an environment of its own."""
    torch = version_of("torch").partition("+")[0]
    packages = "." if torch == NOT_INSTALLED else f". torch=={torch}"
    return UserError(
        f"a copy of this Python cannot run on {host} ({why}): there, in a copy of this host's "
        "clone of Arignote, run `sudo apt update && sudo apt install python3-venv && python3 -m "
        f"venv {OWN_VENV} && {OWN_VENV}/bin/pip install {packages}` with your script's packages"
    )


def too_full(host: str, free: float, size: float) -> UserError:
    """Return the error for a disk that has no room for the copy."""
    return UserError(
        f"{host}: its disk has {free / 1e6:,.1f} MB free, but this Python environment needs "
        f"{size / 1e6:,.1f} MB: make room, or let ~/.cache/arignote be a link to a larger disk"
    )


def _cuda_of_torch() -> int:
    texts = (text_of(Path(folder, "torch", "version.py")) for folder in search_path())
    found = re.search(r"(?m)^cuda\b.*= *['\"](\d+)", next(filter(None, texts), ""))
    return int(found[1]) if found else 0
