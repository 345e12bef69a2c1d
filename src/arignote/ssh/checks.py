"""What must hold on a host before a run starts there."""

from __future__ import annotations

import shlex

import arignote
from arignote.base.errors import UserError
from arignote.config.settings import Launch
from arignote.launch.software import NOT_INSTALLED, code_hash, version_of
from arignote.ssh.host.facts import Facts
from arignote.ssh.link import CrashError, Link
from arignote.ssh.login import destination

_ANOTHER_PYTHON = "or name another Python with --set launch.python=PATH"


def ask_and_check(link: Link, settings: Launch, *, counts_gpus: bool) -> None:
    """Set `link.facts`; raise a UserError if the host's software differs from ours."""
    name, version = link.name, arignote.__version__
    if not link.version:
        tried = settings.python or "this host's path or on its PATH"
        raise UserError(
            f"{name} has no Python with Arignote at {tried}: if an environment there has it, as "
            "one of conda, name its Python with --set launch.python=PATH; otherwise activate your "
            f"script's environment there, and run `pip install .` in a clone of version {version}"
        )
    pip = f"{shlex.quote(link.python)} -m pip install"
    install = f"run `{pip} .` there in a copy of this host's clone, {_ANOTHER_PYTHON}"
    if link.version != version:
        raise UserError(f"{name} has Arignote {link.version}, and this host {version}: {install}")
    try:
        link.facts = Facts(**link.call("facts", counts_gpus=counts_gpus, is_remote=link.is_remote))
    except CrashError:
        error = [*link.crashes][-1]
        if not error.startswith(("ImportError", "ModuleNotFoundError")):
            raise
        advice = install if link.is_remote else f"run `{pip} .` in a clone"
        raise UserError(f"Arignote does not start on {name} ({error}): {advice}") from None
    if not (link.is_remote and settings.check_hosts):
        return
    if link.facts.code != code_hash():
        raise UserError(f"{name} has another build of Arignote {version} than this host: {install}")
    ours, theirs = version_of("torch"), link.facts.torch
    if ours != NOT_INSTALLED and _release(ours) != _release(theirs):
        command = ["ssh", destination(name), f"{pip} torch=={ours.partition('+')[0]}"]
        raise UserError(
            f"torch is {theirs} on {name}, and {ours} on this host: run `{shlex.join(command)}`, "
            "or allow that with --set launch.check_hosts=false"
        )


def _release(version: str) -> list[str]:
    return version.split(".")[:2]
