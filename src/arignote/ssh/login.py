"""The ssh command that starts an agent, and what to tell the user if it fails."""

from __future__ import annotations

import os
import re
import shlex
import sys
from collections.abc import Sequence
from pathlib import Path

from arignote import __version__
from arignote.ssh.channel import SILENT_SECONDS
from arignote.ssh.tags import TAG_VARIABLE

GREETING = "arignote-agent:"
"""The prefix of an agent's first line, which on stdout also has its version and its Python.

On both stdout and stderr, whatever precedes that line comes from ssh or from a login script.
"""
COPY = "copy"
"""With this value of `launch.python`, each other host runs a copy of the launcher's Python."""
TAKE_COPY = f"add --set launch.python={COPY} to use a copy of the local Python environment"
COPIES = '"${XDG_CACHE_HOME:-$HOME/.cache}"/arignote/pythons'
"""The folder of those copies, as a word for `sh`."""
OWN_VENV = "~/arignote-env"
"""Where we advise to make an environment on a host that cannot run a copy."""
_OPTIONS = (
    *("-T", "-x", "-oBatchMode=yes", "-oConnectTimeout=10", "-oRemoteCommand=none"),
    # We use a shared connection that exists, but start none, which would outlive the run.
    "-oControlMaster=no",
)
_ALIVE_SECONDS = 5
_MOST_ALIVE_COUNT = 2**31 - 1
REFUSAL = r"Permission denied \([\w@.,-]*\)"
"""A firewall or a shell may deny permission too. Only a refused login lists the methods."""
# The home folder, where ssh starts, may have a clone called arignote or a file called json.py.
_IMPORT = "import sys; sys.path[:] = filter(None, sys.path); from arignote import __version__"
_AGENT = (
    f"{_IMPORT}; print('\\n{GREETING}', __version__, sys.executable, flush=True); "
    f"print('\\n{GREETING}', file=sys.stderr, flush=True); "
    "from arignote.ssh.host.agent import main; main()"
)
_TAG = f'export {TAG_VARIABLE}="$agent_tag"'
_ON_PATH = (
    "python3",
    "python",
    f"{OWN_VENV}/bin/python",
    # The first line of our command names its Python, as after pipx.
    """ "$(sed -n '1s/^#!//p' "$(command -v arignote)" 2>/dev/null)" """,
    # conda and others only extend the PATH of a shell that the user would see.
    """ "$(timeout 5 "$SHELL" -lic 'command -v python3' </dev/null 2>/dev/null | tail -n 1)" """,
)


def ssh_command(host: str, *options: str, patience_seconds: float = SILENT_SECONDS) -> list[str]:
    """Return the command that logs in to `host`, never asks a question, and bears this silence."""
    count = min(patience_seconds / _ALIVE_SECONDS + 1, _MOST_ALIVE_COUNT)
    alive = f"-oServerAliveInterval={_ALIVE_SECONDS}", f"-oServerAliveCountMax={count:.0f}"
    return ["ssh", *_OPTIONS, *alive, *options, destination(host)]


def destination(host: str) -> str:
    """Return a host's name as ssh takes it, which has no brackets around an IPv6 address."""
    return host if host.startswith("ssh://") else host.replace("[", "").replace("]", "")


def ssh_environment() -> dict[str, str]:
    """Return ssh's variables, which also keep the ssh to a jump host from asking questions."""
    return {**os.environ, "SSH_ASKPASS_REQUIRE": "never"}


def script(*lines: str) -> bytes:
    """Return commands for the stdin of `sh`, so that the user's own shell has nothing to parse."""
    # The braces make sh read all of it before a program reads from the same pipe.
    return os.fsencode("\n".join(["{", *lines, "}\n"]))


def with_tag(tag: str, start: bytes) -> bytes:
    """Return one of the next three scripts with its agent's tag, which no other program gets."""
    return f"agent_tag={tag}; ".encode() + start


def own_script() -> bytes:
    """Return the script that makes `sh` the agent on the launcher's own host."""
    return script(f"{_TAG}; exec {shlex.quote(sys.executable)} -c {shlex.quote(_AGENT)}")


def search_script(named: str, code: str) -> bytes:
    """Return the script that makes `sh` find a Python and become the agent.

    Args:
        named: the setting `launch.python`. If it is empty, only this version of Arignote will do.
        code: the hash that this version's source must have, or an empty text.
    """
    # Arignote itself may only be found through this variable.
    folders = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    found = [_quoted(folder) for folder in folders if folder and Path(folder, "arignote").is_dir()]
    lines = [f'export PYTHONPATH="${{PYTHONPATH:+$PYTHONPATH:}}"{folder}' for folder in found[:1]]
    if named:
        return script(*lines, *_tries([*map(_quoted, named.split(":"))], _IMPORT))
    test = f"{_IMPORT}; __version__ == {__version__!r} or sys.exit(1)"
    if code:
        test += f"; import arignote.launch_common.software as s; sys.exit(s.code_hash()!={code!r})"
    return script(*lines, *_tries([shlex.quote(sys.executable), *_ON_PATH], test))


def copy_script(name: str) -> bytes:
    """Return the script that makes `sh` the agent in the copy with this name."""
    return script(*_tries([f"{COPIES}/{name}/start"], _IMPORT))


def stat_script(pid: int) -> bytes:
    """Return the script that prints the greeting, and the status of this process if it exists."""
    return script(f"stat=; read -r stat < /proc/{pid}/stat", f'echo; echo "{GREETING} $stat"')


def _tries(pythons: Sequence[str], test: str) -> list[str]:
    """If no Python passes the test, the greeting is empty, and `sh` waits for another script."""
    return [
        f'try() {{ "$1" -c {shlex.quote(test)} </dev/null >/dev/null 2>&1 &&',
        f'{_TAG} && exec "$1" -c {shlex.quote(_AGENT)}; }}',
        *(f"try {python}" for python in pythons),
        f"echo; echo {GREETING}",
    ]


def _quoted(path: str) -> str:
    return f"~/{shlex.quote(path[2:])}" if path.startswith("~/") else shlex.quote(path)


def why_no_login(host: str, said: Sequence[str], printed: str = "") -> str:
    """Return the error for a login that has failed.

    Args:
        said: the lines of ssh's stderr.
        printed: the text on ssh's stdout.
    """
    name = shlex.quote(destination(host))
    if re.search(r"\bssh\.runpod\.io\b|doesn't support PTY", "\n".join([host, printed, *said])):
        return (
            f"{host} is an ssh proxy that only provides a terminal and cannot run commands. On "
            "RunPod, expose TCP port 22 and pass the pod as ssh://root@ADDRESS:PORT instead."
        )
    for pattern, advice in (
        (
            "Could not resolve hostname",
            "Check the host name, or add a HostName entry for it to your ~/.ssh/config file.",
        ),
        (
            "IDENTIFICATION HAS CHANGED",
            f"Run `ssh {name}` for instructions on replacing the host key.",
        ),
        ("Host key verification failed", f"Run `ssh {name}` once and accept the host key."),
        (
            REFUSAL,
            f"Arignote needs passwordless ssh. Run `ssh-copy-id {name}` to install your key, or "
            "`ssh-add` if your key has a passphrase.",
        ),
    ):
        for line in said:
            if re.search(pattern, line):
                return f"ssh login to {host} failed ({line.strip('@ .')}). {advice}"
    reasons = (
        [line for line in said if line.startswith("ssh:")]
        or said
        or ["ssh exited without an error message"]
    )
    return (
        f"ssh login to {host} failed ({reasons[-1].strip()}). Run `ssh -v {name} true` for details."
    )
