"""Merge the launcher's environment variables into the environment of a remote host's workers."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from pathlib import Path

from arignote.base.network import interface_addresses
from arignote.base.topology import compute_capabilities, torch_build
from arignote.launch_common import c_compiler, cuda_archs
from arignote.ssh.files.mirror_store import mirrors_folder
from arignote.ssh.python.relocated import pointed_at_copy

INTERFACE_VARIABLES = ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME")
_OF_HARDWARE = (*INTERFACE_VARIABLES, "NPROC_PER_NODE")
"""Variables that depend on a host's hardware, so the host's own value takes precedence."""
_SEARCH_PATHS = ("PATH", "LD_LIBRARY_PATH", "PYTHONPATH")
_ENVIRONMENTS = ("VIRTUAL_ENV", "CONDA_PREFIX")
_HOMES = {"HF_HOME": "huggingface", "TORCH_HOME": "torch"}
"""The variables that set a library's download directory, and their defaults in `~/.cache`."""
_CACHES = {
    **{name: [name] for name in _HOMES},
    **{name: ["HF_HOME"] for name in ("HF_HUB_CACHE", "HF_DATASETS_CACHE", "TRANSFORMERS_CACHE")},
    "XDG_CACHE_HOME": list(_HOMES),
}
"""Maps each variable for a cache that is created on demand to the `_HOMES` that it overrides."""


def with_offered(
    own: Mapping[str, str], offered: Mapping[str, str]
) -> tuple[dict[str, str], list[str]]:
    """Add the `offered` environment variables to `own`, skipping values that are invalid here.

    Returns:
        The merged environment, and the names of the skipped variables to warn the user about.
    """
    environment, lacking = dict(own), []
    for name, value in pointed_at_copy(offered).items():
        if name in _SEARCH_PATHS:
            first = [str(Path(sys.executable).parent)] if name == "PATH" else []
            theirs = own[name].split(os.pathsep) if own.get(name) else []
            folders = [*first, *value.split(os.pathsep), *theirs]
            environment[name] = os.pathsep.join(dict.fromkeys(filter(_exists, folders)))
        elif name in _OF_HARDWARE and name in own:
            continue
        elif _suits_this_host(name, value):
            environment[name] = value
        elif name not in _ENVIRONMENTS:
            lacking.append(name)
    new = {name: offered[name] for name in lacking if _gets_cache(name, offered[name], environment)}
    if c_compiler.problem(environment) and torch_build().cuda:
        # Otherwise torch sends some of its own operators to Triton, which then raises an error.
        environment.setdefault("TORCH_DISABLE_NATIVE_JIT", "1")
    return environment | new, [name for name in lacking if name not in new]


def why_left_out(name: str) -> str:
    """Return why an environment variable was not forwarded to a host, for use in a warning."""
    if name == cuda_archs.VARIABLE:
        return "it does not match the GPUs there"
    kind = "network interface" if name in INTERFACE_VARIABLES else "path"
    return f"the {kind} that it specifies does not exist there"


def _suits_this_host(name: str, value: str) -> bool:
    if name in INTERFACE_VARIABLES:
        return not value or _has_interfaces(name, value)
    if name == cuda_archs.VARIABLE:
        return cuda_archs.covers(value, compute_capabilities())
    is_copied = any(map(Path(value).is_relative_to, (Path.cwd(), mirrors_folder())))
    return not value.startswith("/") or _exists(value) or is_copied


def _has_interfaces(name: str, value: str) -> bool:
    """Return whether a `GLOO_SOCKET_IFNAME` or `NCCL_SOCKET_IFNAME` value works on this host."""
    present = [interface for interface, addresses in interface_addresses().items() if addresses]
    if name == "GLOO_SOCKET_IFNAME":
        return all(interface in present for interface in value.split(","))
    # NCCL takes a list of prefixes. A leading `=` means exact names, and `^` negates the list.
    if value.startswith("^"):
        return True
    wanted = tuple(item.partition(":")[0] for item in value.removeprefix("=").split(",") if item)
    return any(
        interface in wanted if value[0] == "=" else interface.startswith(wanted)
        for interface in present
    )


def _gets_cache(name: str, value: str, environment: Mapping[str, str]) -> bool:
    """Return whether to forward a cache variable even though its directory does not exist here.

    The directory must be creatable under an existing one, as with HF_HOME=/workspace/.cache/hf on
    a container's large disk. It must also not hide the models and token in an existing cache.
    """
    if name not in _CACHES or name in environment:
        return False
    default = Path(environment.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    if any(
        _exists(environment.get(variable) or str(default / _HOMES[variable]))
        for variable in _CACHES[name]
    ):
        return False
    parents = [str(parent) for parent in Path(value).parents][:-1]
    nearest = next(filter(_exists, parents), None)
    return nearest is not None and os.access(nearest, os.W_OK | os.X_OK)


def _exists(path: str) -> bool:
    # Unlike `Path.exists`, this does not raise an error inside another user's home directory.
    return os.access(path or os.curdir, os.F_OK)
