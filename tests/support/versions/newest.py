"""Install the newest Python and packages: `newest.py ENVIRONMENT PYTHONS REQUIREMENT...`.

The interpreter goes into the folder PYTHONS. It comes from conda-forge if a conda is installed, and
otherwise from uv. Wheels lag behind a new Python, so we may take the one before it, and finally
the one that runs this script. That one needs uv.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

UV = sys.executable, "-m", "uv", "--quiet", "--no-cache"
NO_DOWNLOAD = "error: the newest packages cannot be downloaded"
"""CI skips the tests only if the installation fails with this message."""
NETWORK_ERROR = re.compile(
    r"error sending request|error decoding response body|network timeout|Request failed after"
    r"|HTTP status (server error|client error \((403|408|429))"
)


def run(*command: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*map(str, command)], capture_output=True, text=True)


def fetch_python(folder: Path, below: str) -> Path | None:
    """Install the newest Python older than `below`, and return its path, or None on failure."""
    shutil.rmtree(folder, ignore_errors=True)
    if conda := shutil.which("micromamba") or shutil.which("conda"):
        channel = "--override-channels", "--channel", "conda-forge"
        done = run(conda, "create", "--yes", "--prefix", folder, *channel, f"python<{below}")
    else:
        done = run(*UV, "python", "install", "--no-bin", "--install-dir", folder, f"<{below}")
    if done.returncode != 0:
        sys.stderr.write(f"warning: no newer Python can be installed:\n{done.stderr}")
        return None
    return next(folder.glob("**/bin/python3")).resolve()


def pythons(folder: Path) -> Iterator[Path]:
    """Yield the interpreters to try, from the newest one down."""
    if newest := fetch_python(folder, "4"):
        yield newest
        if previous := fetch_python(folder, newest.name.removeprefix("python")):
            yield previous
    yield Path(sys.executable)


def is_network_error(message: str) -> bool:
    # uv wraps its lines, and draws a tree to the left of them.
    return bool(NETWORK_ERROR.search(re.sub(r"[\s│]+", " ", message)))


def main(environment: str, folder: str, *requirements: str) -> None:
    install = *UV, "pip", "install", "--python", Path(environment, "bin/python")
    for python in pythons(Path(folder).resolve()):
        subprocess.run([python, "-m", "venv", "--clear", "--without-pip", environment], check=True)
        done = run(*install, "--only-binary", ":all:", "--no-binary", "arignote", *requirements)
        sys.stderr.write(done.stderr)
        if done.returncode != 0 and is_network_error(done.stderr):
            sys.exit(NO_DOWNLOAD)
        if "No solution found" not in done.stderr:
            break
    sys.exit(done.returncode)


if __name__ == "__main__":
    main(*sys.argv[1:])
