"""Check that the installed versions match pyproject.toml's lower bounds: `lowest.py EXTRA,EXTRA`.

If one package needs a later version of another, the installer silently takes that one. The bound
of the other would then be a claim that nothing tests, so it must be raised.

On Linux, torch must have brought its Triton. Otherwise the tests of our kernels would be skipped.
"""

import platform
import sys
from importlib.metadata import requires, version
from importlib.util import find_spec

from packaging.requirements import Requirement
from packaging.version import Version

if __name__ == "__main__":
    extras = ["", *sys.argv[1].split(",")]
    found, untested = {"Python": sys.version.split()[0]}, []
    for requirement in map(Requirement, requires("arignote")):
        marker = requirement.marker
        if marker is None or any(marker.evaluate({"extra": extra}) for extra in extras):
            (bound,) = [Version(s.version) for s in requirement.specifier if s.operator == ">="]
            installed = found[requirement.name] = Version(version(requirement.name))
            if (*installed.release, 0)[: len(bound.release)] != bound.release:
                untested.append(f"{requirement.name} is {installed}, but its bound is {bound}")
    if find_spec("triton"):
        found["triton"] = version("triton")
    elif sys.platform == "linux" and platform.machine() == "x86_64":
        untested.append("this torch has no Triton to compile our kernels: use its build for CUDA")
    sys.stdout.write(", ".join(f"{name} {number}" for name, number in found.items()) + "\n")
    sys.exit("\n".join(untested) or None)
