"""Give a worker the threads and GPUs that the `deepspeed` launcher would have given it.

Under `arignote run`, every worker runs its own copy of the `deepspeed` command, which starts the
script once. So each copy picks the part of `--include` or `--exclude` that concerns its host.
"""

from __future__ import annotations

import json
import os
import platform
import re
import sys
from collections.abc import Mapping
from urllib.parse import urlsplit

from arignote.base import topology
from arignote.base.devices import VISIBLE
from arignote.base.env_vars import DEFAULT_THREADS_VARIABLE, HOSTS_VARIABLE
from arignote.base.errors import quantity
from arignote.base.lazy import torch

_LOCALHOST = "localhost"
_ENTRY = re.compile(r"([^:]+)(?::(\d+(?:,\d+)*))?")


def prepare(
    include: str, exclude: str, place: Mapping[str, str | None], *, is_remote: bool
) -> None:
    """Update this process's environment variables, which the script inherits.

    Args:
        place: the worker's variables from torchrun, such as `LOCAL_RANK`.
    """
    # DeepSpeed's launcher sets no limit, and its CPU optimizers rely on OpenMP.
    if os.environ.get(DEFAULT_THREADS_VARIABLE) and os.environ.get("OMP_NUM_THREADS") == "1":
        del os.environ["OMP_NUM_THREADS"]
    if not (include or exclude):
        return
    hosts = [name for name, _ in json.loads(os.environ.get(HOSTS_VARIABLE) or "[]")] or [_LOCALHOST]
    index = int(place["GROUP_RANK"] or 0)
    option = "--include" if include else "--exclude"
    entries, invalid = _parse(include or exclude)
    names = {_hostname(hosts[index]), *([] if is_remote else [_LOCALHOST])}
    if index == 0:
        # Only the first host also goes by its own hostname, because it reports unmatched entries
        # and does not know the hostnames of the others.
        names |= {platform.node().lower(), platform.node().lower().partition(".")[0]}
    unmatched = entries.keys() - {*names, *map(_hostname, hosts), _LOCALHOST}
    warnings = []
    if index == 0 and (ignored := [*invalid, *sorted(unmatched)]):
        warnings.append(
            f"ignoring {', '.join(ignored)} in deepspeed {option}. Each entry must have the form "
            f"HOST:0,1, where HOST is one of this run's hosts ({', '.join(hosts)})."
        )
    if index == 0 and include and exclude:
        warnings.append("ignoring deepspeed --exclude, because --include is also given")
    is_usable = bool(entries.keys() - unmatched)
    if is_usable and (why := _select_gpus(entries, names, is_include=bool(include))):
        warnings.append(f"ignoring deepspeed {option} on {hosts[index]}, because {why}")
    if place["LOCAL_RANK"] == "0":
        sys.stderr.writelines(f"arignote: {warning}\n" for warning in warnings)


def _parse(value: str) -> tuple[dict[str, list[int]], list[str]]:
    """Return each host's GPU indices in a value such as `a@b:0,2`, and any invalid entries."""
    entries: dict[str, list[int]] = {}
    invalid = []
    for entry in value.split("@"):
        if match := _ENTRY.fullmatch(entry):
            indices = map(int, re.findall(r"\d+", match[2] or ""))
            entries.setdefault(match[1].lower(), []).extend(indices)
        else:
            invalid.append(repr(entry))
    return entries, invalid


def _hostname(host: str) -> str:
    """Return a host from `--hosts` without its ssh user and port."""
    return urlsplit(host if "://" in host else f"ssh://{host}").hostname or host


def _select_gpus(entries: Mapping[str, list[int]], names: set[str], *, is_include: bool) -> str:
    """Set this host's visible GPUs from `--include` or `--exclude`, or return why we cannot."""
    own = [name for name in entries if name in names]
    # A command that was written for one machine selects the same GPUs on every host that has them.
    chosen = own or ([_LOCALHOST] if is_include and _LOCALHOST in entries else [])
    listed = list(dict.fromkeys(index for name in chosen for index in entries[name]))
    if not listed:
        removes_host = bool(chosen) != is_include
        return "it cannot remove a host from the run. Change --hosts instead." * removes_host
    # Like DeepSpeed, count all GPUs even if some are hidden. Only torch can count AMD's GPUs.
    count = len(topology.nvidia_gpus()) or torch.accelerator.device_count()
    selected = listed if is_include else [index for index in range(count) if index not in listed]
    if not selected:
        return "it would leave the host without a GPU"
    if max(selected) >= count and (count or not own):
        return f"it selects GPU {max(selected)}, but the host has {quantity(count, 'GPU')}"
    os.environ[VISIBLE] = ",".join(map(str, selected))
    return ""
