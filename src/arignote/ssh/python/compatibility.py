"""Check whether a copy of the local Python environment can run on a remote host.

The checks only use the output of shell commands, because the host may not have Python yet.
"""

from __future__ import annotations

import platform
import re
from pathlib import Path
from sysconfig import get_python_version
from typing import NamedTuple

from arignote.base.errors import UserError
from arignote.launch_common.software import NOT_INSTALLED, version_of
from arignote.ssh.login import OWN_VENV
from arignote.ssh.python.installed import is_in_site, search_path, text_of

QUESTIONS = (
    "uname -sm",
    "getconf GNU_LIBC_VERSION || ldd --version",
    "cat /proc/driver/nvidia/version",
    'df -Pk "$cache"',
    "command -v tar",
    'echo "$CC"; command -v gcc || command -v clang || true',
)
"""The commands whose outputs are the fields of `Machine`."""
_LEAST_DRIVERS = {"11": 450, "12": 525, "13": 580}
"""The oldest driver for each major version of CUDA."""
_GLIBC_OF_TORCH = 2, 28
_OTHER_SYSTEM = (
    "Use a Linux distribution or container with glibc 2.28 or later on that host, as the PyTorch "
    "wheels require."
)


class Obstacle(NamedTuple):
    """The reason why a host cannot run the copied Python environment, with optional advice.

    Without advice, the user is told to set up a separate environment on that host.
    """

    why: str
    advice: str = ""


class Machine(NamedTuple):
    """The output of the compatibility check commands on a remote host (empty if one failed)."""

    system: str
    libc: str
    driver: str
    disk: str
    tar: str
    compiler: str = ""

    @property
    def has_gpu(self) -> bool:
        """Whether the host has an NVIDIA driver and the local torch is built for CUDA."""
        return bool(self.driver and _cuda_of_torch())

    @property
    def free_bytes(self) -> float:
        """The free space on the disk that holds Arignote's cache, or infinity if unknown."""
        found = re.search(r" (\d+) +\d+% ", self.disk)
        return 1024 * int(found[1]) if found else float("inf")

    def why_unfit(
        self, glibc: tuple[tuple[int, ...], str], *, may_use_gpus: bool
    ) -> Obstacle | None:
        """Return why the copied environment cannot run on this host, or None if it can.

        `glibc` is the required glibc version and the file that requires it.
        """
        ours = f"{platform.system()} {platform.machine()}"
        if self.system and self.system != ours:
            advice = (
                "" if self.system.startswith("Linux") else "Arignote requires Linux on all hosts."
            )
            return Obstacle(f"the host runs {self.system}, but the local host runs {ours}", advice)
        needed, file = glibc
        if needed and "musl" in self.libc:
            return Obstacle("the host uses musl instead of glibc", _OTHER_SYSTEM)
        if (version := glibc_in(self.libc)) and version < needed:
            return Obstacle(
                f"the host has glibc {version[0]}.{version[1]}, but {Path(file).name} requires "
                f"glibc {'.'.join(map(str, needed))}",
                _OTHER_SYSTEM if version < _GLIBC_OF_TORCH else _for_older_glibc(file),
            )
        if may_use_gpus and (old := old_driver(self.driver, _cuda_of_torch())):
            return old
        return None if self.tar else Obstacle("tar is not installed", "Install tar on that host.")


def glibc_in(text: str) -> tuple[int, ...]:
    """Parse the glibc version from `text`, or return an empty tuple if there is none."""
    found = re.search(r"(?i)(?:glibc|GNU libc)\D.*?(\d+)\.(\d+)", text)
    return tuple(map(int, found.groups())) if found else ()


def old_driver(driver: str, cuda: str) -> Obstacle | None:
    """Return an `Obstacle` if the NVIDIA driver is too old for this CUDA version, or else None."""
    found, major = re.search(r"(?:^| )(\d{3,})\.\d+", driver), cuda.partition(".")[0]
    if not found or int(found[1]) >= (least := _LEAST_DRIVERS.get(major, 0)):
        return None
    return Obstacle(
        f"the NVIDIA driver is version {found[1]}, but torch was built for CUDA {major}, which "
        f"requires version {least} or later",
        "Update the driver on that host, or use a torch build for an older CUDA version.",
    )


def incompatibility_error(host: str, why: str, advice: str = "") -> UserError:
    """Return the error to raise when the copied Python environment cannot run on `host`."""
    return UserError(
        f"a copy of the local Python environment cannot run on {host} ({why}). "
        f"{advice or _own_environment()}"
    )


def _for_older_glibc(file: str) -> str:
    if is_in_site(file):
        return (
            "If your script does not load that file, add --set launch.check_hosts=false to skip "
            f"this check. {_own_environment()}"
        )
    return (
        "The Python builds from uv and conda also run on older systems. Recreate your local "
        f"environment with `uv venv --managed-python --python {get_python_version()}` or with "
        "conda."
    )


def _own_environment() -> str:
    """Return instructions for installing an environment with the local Python version on a host."""
    torch = version_of("torch").partition("+")[0]
    packages = "." if torch == NOT_INSTALLED else f". torch=={torch}"
    return (
        "To set up a separate environment on that host, install uv there, copy your Arignote clone "
        f"to it, and run `uv venv --seed --python {get_python_version()} {OWN_VENV} && "
        f"{OWN_VENV}/bin/pip install {packages}` in the clone, adding the packages that your "
        "script needs."
    )


def too_full(host: str, free: float, size: float) -> UserError:
    """Return the error for a host that has too little disk space for the Python environment."""
    return UserError(
        f"not enough disk space on {host} to copy the Python environment ({size / 1e6:,.1f} MB "
        f"needed, {free / 1e6:,.1f} MB free). Free up space, or make ~/.cache/arignote a symlink "
        "to a larger disk."
    )


def _cuda_of_torch() -> str:
    texts = (text_of(Path(folder, "torch", "version.py")) for folder in search_path())
    found = re.search(r"(?m)^cuda\b.*= *['\"](\d+)", next(filter(None, texts), ""))
    return found[1] if found else ""
