"""Build minimal virtual environments from symlinked packages, so that tests copy them quickly."""

import subprocess
import sys
import sysconfig
from contextlib import suppress
from importlib import metadata
from pathlib import Path

from packaging.requirements import Requirement

import arignote

OF_LAUNCHER = (
    "click",
    "cryptography",
    "psutil",
    "pydantic",
    "xxhash",
    "nvidia-ml-py",
    "tomli-w",
)


def make(folder, python=sys.executable, packages=OF_LAUNCHER):
    """Make a virtual environment, and return its site-packages."""
    subprocess.run([python, "-m", "venv", "--without-pip", folder], check=True)
    return fill(folder, packages)


def fill(prefix, packages):
    """Link Arignote, `packages` and their dependencies into an environment."""
    site = Path(prefix, f"lib/python{sysconfig.get_python_version()}/site-packages")
    waiting, seen = [*packages], {"arignote"}
    _link(metadata.distribution("arignote"), site, "*.dist-info")
    while waiting:
        if (name := waiting.pop()) in seen:
            continue
        seen.add(name)
        with suppress(metadata.PackageNotFoundError):
            _link(package := metadata.distribution(name), site, "*")
            required = map(Requirement, package.requires or ())
            waiting += [one.name for one in required if not one.marker or one.marker.evaluate()]
    (site / "ours.pth").write_text(f"{Path(arignote.__file__).parents[1]}\n")
    return site


def _link(package, site, pattern):
    lines = (package.read_text("RECORD") or "").splitlines()
    for name in {line.partition(",")[0].partition("/")[0] for line in lines} - {"__pycache__"}:
        if Path(name).match(pattern) and not (site / name).exists():
            (site / name).symlink_to(package.locate_file(name))


def install(site, name, version="1.0", text=""):
    """Fake a pip installation of a single-module package, and return its dist-info directory."""
    (site / f"{name}.py").write_text(text)
    (folder := site / f"{name}-{version}.dist-info").mkdir()
    (folder / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
    (folder / "RECORD").write_text(f"{name}.py,,\n")
    return folder
