"""Build the ssh command and the shell scripts that start Arignote's agent on a host.

The agent is the launcher's helper process. This module also explains failed logins.
"""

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
"""The prefix of an agent's first output line. On stdout, its version and Python path follow.

On both stdout and stderr, whatever precedes that line comes from ssh or from a login script.
"""
COPY = "copy"
"""The value of `launch.python` that makes every remote host use a copy of the local Python."""
TAKE_COPY = f"add --set launch.python={COPY} to use a copy of the local Python environment"
COPIES = '"${XDG_CACHE_HOME:-$HOME/.cache}"/arignote/pythons'
"""The directory that holds the copied Python environments, quoted for `sh`."""
OWN_VENV = "~/arignote-env"
"""The suggested location for a virtual environment on a host that cannot run a copied Python."""
_OPTIONS = (
    *("-T", "-x", "-oBatchMode=yes", "-oConnectTimeout=10", "-oRemoteCommand=none"),
    # Reuse an existing ControlMaster connection, but never start one: it would outlive the run.
    "-oControlMaster=no",
)
_ALIVE_SECONDS = 5
_MOST_ALIVE_COUNT = 2**31 - 1
REFUSAL = r"Permission denied \([\w@.,-]*\)"
"""Matches an authentication failure. Other "Permission denied" errors list no login methods."""
# ssh starts in the home directory, where an arignote clone or a json.py could shadow imports.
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
    # The shebang of the `arignote` command reveals its Python, for example after a pipx install.
    """ "$(sed -n '1s/^#!//p' "$(command -v arignote)" 2>/dev/null)" """,
    # conda and similar tools extend PATH only in interactive shells.
    """ "$(timeout 5 "$SHELL" -lic 'command -v python3' </dev/null 2>/dev/null | tail -n 1)" """,
)


def ssh_command(host: str, *options: str, patience_seconds: float = SILENT_SECONDS) -> list[str]:
    """Return a noninteractive ssh command for `host`.

    The connection survives network outages of up to `patience_seconds`.
    """
    count = min(patience_seconds / _ALIVE_SECONDS + 1, _MOST_ALIVE_COUNT)
    alive = f"-oServerAliveInterval={_ALIVE_SECONDS}", f"-oServerAliveCountMax={count:.0f}"
    return ["ssh", *_OPTIONS, *alive, *options, destination(host)]


def destination(host: str) -> str:
    """Convert a host name to an ssh destination by removing the brackets of an IPv6 address."""
    return host if host.startswith("ssh://") else host.replace("[", "").replace("]", "")


def ssh_environment() -> dict[str, str]:
    """Return the environment variables for ssh, with graphical password prompts disabled.

    Unlike `BatchMode`, this also applies to the ssh process for a jump host.
    """
    return {**os.environ, "SSH_ASKPASS_REQUIRE": "never"}


def script(*lines: str) -> bytes:
    """Encode shell commands as a script to send to the stdin of `sh`.

    Using `sh` avoids depending on the user's login shell.
    """
    # The braces make sh read the whole script before a program reads from the same pipe.
    return os.fsencode("\n".join(["{", *lines, "}\n"]))


def with_tag(tag: str, start: bytes) -> bytes:
    """Prepend the agent's unique ID (its tag) to a startup script, as a shell variable."""
    return f"agent_tag={tag}; ".encode() + start


def own_script() -> bytes:
    """Return the shell script that starts the agent on the local host."""
    return script(f"{_TAG}; exec {shlex.quote(sys.executable)} -c {shlex.quote(_AGENT)}")


def search_script(named: str, code: str) -> bytes:
    """Return the shell script that finds a Python with Arignote and starts the agent with it.

    Args:
        named: the `launch.python` setting. If empty, search for this exact version of Arignote.
        code: the required hash of Arignote's source code, or an empty string to accept any.
    """
    # Arignote itself may be importable only through PYTHONPATH.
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
    """Return the shell script that starts the agent in the copied Python environment `name`."""
    return script(*_tries([f"{COPIES}/{name}/start"], _IMPORT))


def stat_script(pid: int) -> bytes:
    """Return a shell script that prints `GREETING` and the process's `/proc` status, if any."""
    return script(f"stat=; read -r stat < /proc/{pid}/stat", f'echo; echo "{GREETING} $stat"')


def _tries(pythons: Sequence[str], test: str) -> list[str]:
    """Return shell commands that start the agent with the first Python that passes `test`.

    If none passes, they print a bare `GREETING`, and the shell waits for another script.
    """
    return [
        f'try() {{ "$1" -c {shlex.quote(test)} </dev/null >/dev/null 2>&1 &&',
        f'{_TAG} && exec "$1" -c {shlex.quote(_AGENT)}; }}',
        *(f"try {python}" for python in pythons),
        f"echo; echo {GREETING}",
    ]


def _quoted(path: str) -> str:
    return f"~/{shlex.quote(path[2:])}" if path.startswith("~/") else shlex.quote(path)


def why_no_login(host: str, said: Sequence[str], printed: str = "") -> str:
    """Return an error message with advice for a failed ssh login.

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
