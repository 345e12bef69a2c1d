"""Whether a copy of this environment can run on a host, as far as that host's `sh` can tell."""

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
    """Why a host is unfit, and what helps. Without advice, it needs an environment of its own."""

    why: str
    advice: str = ""


class Machine(NamedTuple):
    """What a host has answered. A command that has failed leaves an empty text."""

    system: str
    libc: str
    driver: str
    disk: str
    tar: str
    compiler: str = ""

    @property
    def has_gpu(self) -> bool:
        """Whether the host has a driver for the GPUs that our torch is built for."""
        return bool(self.driver and _cuda_of_torch())

    @property
    def free_bytes(self) -> float:
        """The room on the disk of our cache; it is infinite if we do not know it."""
        found = re.search(r" (\d+) +\d+% ", self.disk)
        return 1024 * int(found[1]) if found else float("inf")

    def why_unfit(
        self, glibc: tuple[tuple[int, ...], str], *, may_use_gpus: bool
    ) -> Obstacle | None:
        """Return why a copy cannot run here; `glibc` is the version that a named file needs."""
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
    """Return the version of glibc that a text names, or an empty tuple."""
    found = re.search(r"(?i)(?:glibc|GNU libc)\D.*?(\d+)\.(\d+)", text)
    return tuple(map(int, found.groups())) if found else ()


def old_driver(driver: str, cuda: str) -> Obstacle | None:
    """Return the obstacle if the driver that a text names is too old for this version of CUDA."""
    found, major = re.search(r"(?:^| )(\d{3,})\.\d+", driver), cuda.partition(".")[0]
    if not found or int(found[1]) >= (least := _LEAST_DRIVERS.get(major, 0)):
        return None
    return Obstacle(
        f"the NVIDIA driver is version {found[1]}, but torch was built for CUDA {major}, which "
        f"requires version {least} or later",
        "Update the driver on that host, or use a torch build for an older CUDA version.",
    )


def unfit(host: str, why: str, advice: str = "") -> UserError:
    """Return the error for a host with this `Obstacle`."""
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
    """Advise our version of Python, because the host's own may be too old for our packages."""
    torch = version_of("torch").partition("+")[0]
    packages = "." if torch == NOT_INSTALLED else f". torch=={torch}"
    return (
        "To set up a separate environment on that host, install uv there, copy your Arignote clone "
        f"to it, and run `uv venv --seed --python {get_python_version()} {OWN_VENV} && "
        f"{OWN_VENV}/bin/pip install {packages}` in the clone, adding the packages that your "
        "script needs."
    )


def too_full(host: str, free: float, size: float) -> UserError:
    """Return the error for a disk that has no room for the copy."""
    return UserError(
        f"not enough disk space on {host} to copy the Python environment ({size / 1e6:,.1f} MB "
        f"needed, {free / 1e6:,.1f} MB free). Free up space, or make ~/.cache/arignote a symlink "
        "to a larger disk."
    )


def _cuda_of_torch() -> str:
    texts = (text_of(Path(folder, "torch", "version.py")) for folder in search_path())
    found = re.search(r"(?m)^cuda\b.*= *['\"](\d+)", next(filter(None, texts), ""))
    return found[1] if found else ""
