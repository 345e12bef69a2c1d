"""Tell the user how a host gets an outside path that it lacks, and that we have not copied."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Callable, Sequence
from operator import methodcaller
from pathlib import Path

from arignote.base.errors import shorten
from arignote.ssh.connection import AgentConnection
from arignote.ssh.disk import privacy
from arignote.ssh.files import refusals
from arignote.ssh.files.argument_paths import paths_in, real_path
from arignote.ssh.hosts import Hosts

_PATH = re.compile(r"'([^'\n]+)'|\"([^\"\n]+)\"|(?<=: )(/[^:\n]+)$|([^\s'\"(]*/[^\s'\",:)]*[\w/])")
_MOST_LINES = 5


def about_arguments(
    hosts: Hosts, names: Sequence[str], root: Path, words: Sequence[str]
) -> list[str]:
    """Return a line for each path in the arguments that one of these hosts without mirrors lacks.

    That is no error, because worker 0 may be the only one that needs the path.
    """
    lines = []
    named = {word[one.start : one.end]: one.path for word in words for one in paths_in(word, root)}
    for text, path in named.items():
        if os.access(text, os.F_OK) and not path.is_relative_to(root):
            found = hosts.each(methodcaller("call", "exists", path=text), names)
            if missing := [name for name in found if not found[name]]:
                lines.append(
                    f"the argument {text!r} lies outside this folder, and is missing on "
                    f"{shorten(missing)}: if the script reads it there, copy it with "
                    f"{how_to_copy(path, hosts.by_name[missing[0]])}"
                )
    return lines


def about_error(
    link: AgentConnection,
    error: str,
    root: Path,
    folder: str,
    around: Callable[[Path], Path | None],
) -> str:
    """Return the advice for a worker's `error` that names a path which only its host lacks.

    Args:
        folder: that host's working folder.
        around: returns the named folder in which a path lies, if there is one.
    """
    # The frames of a traceback are indented.
    lines = [re.sub(r"^\[rank\d+\]: ", "", line) for line in error.splitlines()]
    lines = [line for line in lines if line and not line[0].isspace()][-_MOST_LINES:]
    found = (one for line in reversed(lines) for one in _PATH.findall(line))
    for text in dict.fromkeys(filter(str.isprintable, map("".join, found))):
        written = os.path.normpath(Path(folder, text))
        if Path(written).is_relative_to(folder):
            text = os.path.relpath(written, folder)
        elif text.startswith("/") and not os.access(text, os.F_OK):
            text = _in_our_home(written, link)
        path = real_path(text, root)
        if not os.access(path, os.F_OK) or path.is_relative_to(root):
            continue
        why = privacy.why_never(path)
        if why in (privacy.HOME, privacy.SYSTEM) or link.call("exists", path=written):
            continue
        if not why and (named := around(path)):
            command = how_to_copy(named, link)
        elif text.startswith(("/", "../")):
            source, there = Path(os.path.normpath(root / text)), Path(written)
            # A script that has missed one file of a folder would next miss the others.
            is_alone = why or privacy.why_never(path.parent) or root.is_relative_to(path.parent)
            if not (is_alone or path.is_dir() or link.call("exists", path=str(there.parent))):
                source, there = source.parent, there.parent
            command = how_to_copy(source, link, there)
        else:
            continue
        return f"{link.name} lacks {path}, which this host has: copy it with {command}"
    return ""


def how_to_copy(path: Path, link: AgentConnection, there: Path | None = None) -> str:
    """Return the commands that copy a path to the same one on a host, or to `there`."""
    there, home = there or path, Path(os.path.expanduser("~"))  # noqa: PTH111
    command = refusals.rsync_command(path, link.name, str(there))
    is_its_own = there.is_relative_to(link.facts.home) or link.facts.home == "/root"
    if is_its_own or not there.is_relative_to(home):
        return command
    # Under another user name, only root can create our home's path.
    folder = shlex.quote(str(there if path.is_dir() else there.parent))
    return f'{command}, after `sudo mkdir -p {folder} && sudo chown "$USER" {folder}` there'


def _in_our_home(path: str, link: AgentConnection) -> str:
    """Return what a script that has expanded `~` to this path on a host has got here."""
    home = f"{link.facts.home}/"
    return os.path.expanduser(f"~/{path.removeprefix(home)}") if path.startswith(home) else path  # noqa: PTH111
