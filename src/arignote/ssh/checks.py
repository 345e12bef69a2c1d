"""What must hold on a host before a run starts there."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator

import arignote
from arignote.base.errors import UserError
from arignote.config.settings import Launch
from arignote.launch import c_compiler
from arignote.launch.software import NOT_INSTALLED, code_hash, version_of
from arignote.launch.variables import for_other_hosts
from arignote.ssh.connection import AgentConnection, CrashError
from arignote.ssh.login import TAKE_COPY, destination
from arignote.ssh.python import compatibility, triton_module


def ask_and_check(connection: AgentConnection, settings: Launch, *, counts_gpus: bool) -> None:
    """Set `connection.facts`, and bring Triton's module if the host needs it.

    Raises:
        UserError: the host's software differs from ours.
    """
    name, version = connection.name, arignote.__version__
    if not connection.version:
        tried = settings.python or "the place where it had one"
        raise UserError(
            f"{name} has no Python with Arignote at {tried}: name one that has version {version} "
            f"with --set launch.python=PATH; or {TAKE_COPY}"
        )
    pip = f"{shlex.quote(connection.python)} -m pip install"
    install = f"run `{pip} .` there in a copy of this host's clone; or {TAKE_COPY}"
    if connection.version != version:
        raise UserError(
            f"{name} has Arignote {connection.version}, and this host {version}: {install}"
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
        advice = install if connection.is_remote else f"run `{pip} .` in a clone"
        raise UserError(f"Arignote does not start on {name} ({error}): {advice}") from None
    if connection.is_remote and settings.check_hosts:
        _compare_builds(connection, pip, install)
    # A CC that the user sends along would replace ours.
    is_wanted = (
        connection.facts.compiler_problem and settings.devices != ["cpu"] and "CC" not in offered
    )
    if is_wanted and triton_module.bring(connection):
        connection.facts = connection.facts._replace(compiler_problem="")


def _compare_builds(connection: AgentConnection, pip: str, install: str) -> None:
    name, version = connection.name, connection.version
    if connection.facts.code != code_hash():
        raise UserError(f"{name} has another build of Arignote {version} than this host: {install}")
    ours, theirs = version_of("torch"), connection.facts.torch
    if ours != NOT_INSTALLED and _release(ours) != _release(theirs):
        command = ["ssh", destination(name), f"{pip} torch=={ours.partition('+')[0]}"]
        raise UserError(
            f"torch is {theirs} on {name}, and {ours} on this host: run `{shlex.join(command)}`, "
            f"or allow that with --set launch.check_hosts=false; or {TAKE_COPY}"
        )


def about_gpus(connection: AgentConnection, *, runs_copy: bool) -> Iterator[str]:
    """Yield what may stop a script on a host's GPUs. It is no error, since not all need them."""
    name, facts = connection.name, connection.facts
    if old := compatibility.old_driver(facts.driver, facts.cuda):
        yield f"torch will probably find no GPU on {name}, because {old.why}: {old.advice}"
    if facts.compiler_problem:
        yield c_compiler.warning(name, facts.compiler_problem, runs_copy=runs_copy)


def _release(version: str) -> list[str]:
    return version.split(".")[:2]
