"""Forward the local time zone and default Accelerate configuration to remote workers."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path

from arignote.ssh.disk import hub_cache
from arignote.ssh.worker.program import ACCELERATE_CONFIG

_LOCAL_TIME = Path("/etc/localtime")


@cache
def collect() -> dict[str, str]:
    """Read the time zone and the default Accelerate configuration on the local host."""
    zone = os.environ.get("TZ", str(_LOCAL_TIME)).removeprefix(":")
    if rules := _text_of(file := _zone_file(zone)):
        zone = str(file.resolve()).rpartition("/zoneinfo/")[2]
    elif not zone or zone.startswith("/"):
        zone = "UTC"
    # The local GPU IDs could hide some of a remote host's GPUs.
    config = re.sub(
        r"\bgpu_ids: *\S[^\r\n]*", "gpu_ids: all", _text_of(accelerate_file(os.environ))
    )
    return {"zone": zone, "rules": rules, "accelerate": config}


def accelerate_file(environment: Mapping[str, str]) -> Path:
    """Return the path of Accelerate's default config file under the given environment."""
    return hub_cache.folders(environment)["home"] / "accelerate" / ACCELERATE_CONFIG


def apply(defaults: Mapping[str, str], folder: Path) -> dict[str, str]:
    """Write the settings from `collect` to `folder`, and return the workers' `TZ` variable."""
    if defaults["accelerate"]:
        (folder / ACCELERATE_CONFIG).write_bytes(defaults["accelerate"].encode("latin-1"))
    zone, rules = defaults["zone"], defaults["rules"]
    if rules and _text_of(_zone_file(zone)) != rules:
        # Containers often have no time zone database, and would silently fall back to UTC.
        zone = str(folder / "localtime")
        Path(zone).write_bytes(rules.encode("latin-1"))
    return {"TZ": zone}


def _zone_file(zone: str) -> Path:
    return Path(os.environ.get("TZDIR") or "/usr/share/zoneinfo", zone)


def _text_of(file: Path) -> str:
    with suppress(OSError):
        return file.read_bytes().decode("latin-1")
    return ""
