"""A virtual environment with no more than Arignote's launcher and agents import."""

import subprocess
import sys
import sysconfig
from pathlib import Path

import arignote

NEEDED = "annotated_types click psutil pydantic pydantic_core typing_* xxhash pynvml* tomli*"


def make(folder, python=sys.executable, packages=NEEDED):
    """Make the environment of links to our packages, and return its site-packages."""
    subprocess.run([python, "-m", "venv", "--without-pip", folder], check=True)
    return fill(folder, packages)


def fill(prefix, packages=NEEDED):
    site = Path(prefix, f"lib/python{sysconfig.get_python_version()}/site-packages")
    for pattern in packages.split():
        for path in Path(sysconfig.get_path("purelib")).glob(pattern):
            if not (site / path.name).exists():
                (site / path.name).symlink_to(path)
    (site / "ours.pth").write_text(f"{Path(arignote.__file__).parents[1]}\n")
    return site


def install(site, name, version="1.0", text="", files=()):
    """Leave what pip would for a package with one module."""
    (site / f"{name}.py").write_text(text)
    (metadata := site / f"{name}-{version}.dist-info").mkdir()
    (metadata / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
    (metadata / "RECORD").write_text("".join(f"{one},,\n" for one in (f"{name}.py", *files)))
    return metadata
