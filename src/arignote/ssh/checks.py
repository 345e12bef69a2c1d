"""Check each host's Arignote installation, torch version and GPUs before a run starts."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Collection, Iterator, Sequence

import arignote
from arignote.base.devices import CPU, parse_device
from arignote.base.errors import UserError
from arignote.config.settings import Launch
from arignote.launch_common import c_compiler
from arignote.launch_common.software import NOT_INSTALLED, code_hash, version_of
from arignote.launch_common.variables import for_other_hosts
from arignote.ssh.connection import AgentConnection, CrashError
from arignote.ssh.login import TAKE_COPY, destination
from arignote.ssh.protocol.agent import Facts
from arignote.ssh.python import compatibility, triton_module


def ask_and_check(connection: AgentConnection, settings: Launch, *, counts_gpus: bool) -> None:
    """Check a host's Arignote installation, and store the host's details in `connection.facts`.

    If the host has no C compiler, also try to upload a prebuilt module for Triton.

    Raises:
        UserError: Arignote is missing or broken on the host, or differs from the local build.
    """
    name, version = connection.name, arignote.__version__
    if not connection.version:
        tried = settings.python or "its previous location"
        raise UserError(
            f"{name} has no Python with Arignote installed at {tried}. Use --set "
            f"launch.python=PATH to select a Python that has Arignote {version}, or {TAKE_COPY}."
        )
    pip = f"{shlex.quote(connection.python)} -m pip install"
    install = f"Copy your Arignote clone to {name} and run `{pip} .` in it, or {TAKE_COPY}."
    if connection.version != version:
        raise UserError(
            f"{name} has Arignote {connection.version}, but the local host has {version}. {install}"
        )
    forwarded = for_other_hosts(os.environ, settings.environment)
    offered = {key: forwarded[key] for key in forwarded.keys() & {"PATH", "CC"}}
    folders = filter(None, forwarded.get("PYTHONPATH", "").split(os.pathsep))
    offered["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, folders))
    try:
        connection.facts = connection.agent.host.facts(
            counts_gpus=counts_gpus, is_remote=connection.is_remote, offered=offered
        )
    except CrashError:
        error = [*connection.crashes][-1]
        if not error.startswith(("ImportError", "ModuleNotFoundError")):
            raise
        advice = (
            install
            if connection.is_remote
            else f"Run `{pip} .` in your Arignote clone to reinstall it."
        )
        raise UserError(f"Arignote failed to start on {name} ({error}). {advice}") from None
    if connection.is_remote and settings.check_hosts and connection.facts.code != code_hash():
        raise UserError(
            f"{name} has a different build of Arignote {version} than the local host. Copy your "
            f"Arignote clone to {name} and run `{_pip_of(connection)} .` in it, or {TAKE_COPY}."
        )
    # If the user forwards CC, it would override the CC that provides the prebuilt module.
    is_wanted = (
        connection.facts.compiler_problem and settings.devices != ["cpu"] and "CC" not in offered
    )
    if is_wanted and triton_module.bring(connection):
        connection.facts = connection.facts._replace(compiler_problem="")


def _pip_of(connection: AgentConnection) -> str:
    """Return the host's `pip install` command, using uv if its environment has no pip."""
    python = shlex.quote(connection.python)
    has_pip = "pip" in connection.facts.packages
    return f"{python} -m pip install" if has_pip else f"uv pip install --python {python}"


def torch_mismatches(
    connections: Sequence[AgentConnection], copied: Collection[str]
) -> dict[str, str]:
    """Return an error message for each host whose torch version does not match the others.

    Args:
        connections: all hosts of the run.
        copied: the hosts that use (or will use) a copy of the local Python environment.
    """
    ours = version_of("torch")
    own = [host for host in connections if host.is_remote and host.name not in copied]
    only_launches = all(host.is_remote for host in connections)
    if not own or (ours == NOT_INSTALLED and not only_launches):
        return {}
    first = next((host for host in own if host.facts.torch != NOT_INSTALLED), None)
    wanted, where = (
        (first.facts.torch, first.name) if first and only_launches else (ours, "the local host")
    )
    pinned = f"torch=={wanted.partition('+')[0]}"
    allow = "To allow different versions, add --set launch.check_hosts=false to the command."
    or_copy = "" if only_launches else f", or {TAKE_COPY}"
    errors = {}
    for host in own:
        if _release(host.facts.torch) != _release(wanted):
            command = shlex.join(["ssh", destination(host.name), f"{_pip_of(host)} {pinned}"])
            errors[host.name] = (
                f"{host.name} has torch {host.facts.torch}, but {where} has torch {wanted}. Run "
                f"`{command}` to install the same version{or_copy}. {allow}"
            )
    for name in copied if _release(ours) != _release(wanted) else ():
        errors[name] = (
            f"{where} has torch {wanted}, but {name} would use torch {ours}. That host has no "
            "Arignote installation, so it gets a copy of the local Python environment. Install "
            f"{pinned} locally, or install Arignote and {pinned} on {name}. {allow}"
        )
    return errors


def about_gpus(connection: AgentConnection, *, runs_copy: bool) -> Iterator[str]:
    """Yield warnings about problems that may prevent a script from using a host's GPUs."""
    name, facts = connection.name, connection.facts
    if old := compatibility.old_driver(facts.driver, facts.cuda):
        yield f"torch will probably not find a GPU on {name}, because {old.why}. {old.advice}"
    elif facts.gpu_problem:
        problem = facts.gpu_problem
        if runs_copy and not facts.cuda:
            problem = (
                f"the host uses a copy of the local Python environment, where torch {facts.torch} "
                "was built without CUDA. Install a CUDA build of torch locally, or install "
                f"Arignote and a CUDA build of torch on {name}."
            )
        yield f"the GPU on {name} will not be used, because {problem}"
    if facts.compiler_problem:
        yield c_compiler.warning(name, facts.compiler_problem, runs_copy=runs_copy)


def devices_of(facts: Facts, ranks: range, devices: Sequence[str]) -> str:
    """Describe the devices that these ranks will use on a host, for the startup message."""
    has_gpus = facts.visible_gpus and not compatibility.old_driver(facts.driver, facts.cuda)
    named = [parse_device(devices[rank % len(devices)]) if devices else "" for rank in ranks]
    on_gpus = [device for device in named if has_gpus and device != CPU]
    models = dict.fromkeys(re.sub("^NVIDIA (GeForce )?", "", name) for name in facts.gpu_names)
    # CUDA and NVML order mixed GPUs differently, so we cannot tell which ones are used.
    uses_all = min(len(on_gpus), facts.visible_gpus) >= len(facts.gpu_names)
    gpus = [(" and " if uses_all else " or ").join(models) or "GPU"] if on_gpus else []
    return " and ".join(gpus + (["CPU"] if len(on_gpus) < len(ranks) else []))


def _release(version: str) -> list[str]:
    return version.split(".")[:2]
