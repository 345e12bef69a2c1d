"""Collect the local module paths and environment variable names to send to remote workers.

`worker/program.py` uses this information inside each remote worker.
"""

from __future__ import annotations

import os
import re
from collections import defaultdict
from functools import cache
from typing import Any

from arignote.config.settings import Launch
from arignote.launch_common.variables import for_other_hosts, is_secret, names_secret, secrets_left
from arignote.ssh.connection import Event
from arignote.ssh.console import Console
from arignote.ssh.protocol.events import Mark
from arignote.ssh.python.installed import working_modules
from arignote.ssh.remedy import Remedy
from arignote.ssh.worker.program import UNSET

_OF_EACH_HOST = re.compile(
    # The login, the shell, the terminal and the desktop.
    r"_.*|HOME|USER(NAME)?|LOGNAME|LNAME|HOST(NAME|TYPE)?|SHELL|SHLVL|(OLD)?PWD|MAIL|PS\d|TZ"
    r"|TE?MP(DIR)?|LANG(UAGE)?|LINES|COLUMNS|EDITOR|VISUAL|BROWSER|(MAN)?PAGER|LESS.*|CI|STY"
    r"|TERM(_.*|INFO.*|CAP|INAL.*)?|COLOR(TERM|FGBG)|(NO|FORCE)_COLOR|CLICOLOR.*|LS_COLORS"
    r"|(WAYLAND_)?DISPLAY|TMUX.*|DESKTOP_.*|SESSION_MANAGER"
    r"|(LC|SSH|SUDO|XDG|DBUS|GPG|GTK|GDK|QT|GNOME|KDE|WSL|WT|VTE|KITTY|BASH|ZSH|SYSTEMD)_.*"
    r"|XAUTHORITY|(VSCODE|PYCHARM|PYDEVD|DEBUGPY|JPY|JUPYTER|PYTEST|COVERAGE|GIT|GITHUB)_.*"
    # Software and certificate locations, and proxy settings.
    r"|PYTHON.*|(CONDA|MAMBA|PIXI|PYENV|VIRTUAL|PIP|UV|POETRY|SETUPTOOLS|LD|NIX|LMOD)_.*"
    r"|(C|MAN|INFO|MODULE|LIBRARY_|PKG_CONFIG_|CMAKE_PREFIX_|C_INCLUDE_|CPLUS_INCLUDE_)PATH"
    r"|CC|CXX|(C|CXX|CPP|LD)FLAGS|(CUDA|ROCM|HIP|JAVA)_(HOME|PATH|ROOT|VERSION)|MPLBACKEND"
    r"|SSL_CERT_.*|.*_CA_BUNDLE|(?i:.*_proxy)"
    # Devices, threads, and variables that a scheduler or Arignote sets for each host.
    r"|.*_VISIBLE_DEVICES|CUDA_(DEVICE_ORDER|MODULE_LOADING)|.*_THREADS|(NVIDIA|NV|KMP|OMP)_.*"
    r"|(SLURM|PBS|LSB|KUBERNETES)_.*|THP_MEM_ALLOC_ENABLE|WANDB_SERVICE|TORCH_CUDA_ARCH_LIST"
)
"""Environment variables that Python and libraries read, and that should differ between hosts."""


class MissingVariables:
    """Warns when a remote worker reads an environment variable that is only set locally."""

    def __init__(self, settings: Launch, console: Console) -> None:
        self._console, self._names = console, list(settings.environment)
        self._offered = list(settings.environment)
        self.by_host: dict[str, dict[str, None]] = defaultdict(dict)

    def hear(self, event: Event) -> None:
        """Warn once if `event` reports that a worker read an unforwarded environment variable."""
        if not isinstance(event.news, Mark):
            return
        _, is_miss, name = event.news.name.partition(UNSET)
        if not (is_miss and name in setup()["variables"]):
            return
        self.by_host[event.host][name] = None
        if name not in self._names:
            self._names.append(name)
            self._console.say(
                f"your script reads the environment variable {name}, which is set locally but not "
                f"on {event.host}. Add {Remedy(environment=[*self._offered, name])} to forward it."
            )
            # Keep secrets out of later suggestions, which the user may paste without checking.
            if not (is_secret(name, os.environ[name]) or names_secret(name)):
                self._offered.append(name)


@cache
def setup() -> dict[str, Any]:
    """Return the settings for remote workers' imports and environment variable checks.

    These are the modules in the working directory, and the names of the environment variables that
    are not forwarded.
    """
    return {"modules": working_modules(), "variables": unforwarded_variables(dict(os.environ))}


def unforwarded_variables(environment: dict[str, str]) -> list[str]:
    """Return the names of environment variables that are set locally but not forwarded.

    We warn if a remote worker reads one of them. Secrets and host-specific variables are omitted.
    """
    known = {*for_other_hosts(environment, ()), *secrets_left(environment, ())}
    return [
        name
        for name in environment
        if name not in known and name.isidentifier() and not _OF_EACH_HOST.fullmatch(name)
    ]
