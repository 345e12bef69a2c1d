"""Suggest running a command from the project's root instead of from one of its subdirectories."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence
from pathlib import Path

from arignote.ssh import command
from arignote.ssh.console import with_tilde
from arignote.ssh.disk import ignore, privacy
from arignote.ssh.remedy import Remedy


def how_to_run_from(
    root: Path, words: Sequence[str], options: Sequence[str], copies: Sequence[Path]
) -> str:
    """Return advice on running the command `words` from `root`, a parent of the working directory.

    The advice includes the user's `options` and `copies`, so that it can be pasted into a shell.
    Return "" if such a run could upload files that are meant to stay on the local host.
    """
    here = Path.cwd()
    # Only the ignore file in the directory where a run starts is read.
    if os.path.lexists(here / ignore.FILE) or root.name in privacy.PERSONAL:
        return ""
    if privacy.why_never_copied(root) or command.split_env(words)[0]:
        return ""
    env = shlex.join(["env", "-C", str(here.relative_to(root)), *command.spelled_out(words)])
    outside = Remedy([path for path in copies if not path.resolve().is_relative_to(root)])
    line = " ".join(filter(None, [shlex.join(options), str(outside), env]))
    return (
        f"run `cd {os.path.relpath(root)} && arignote run {line}`, which uploads all of "
        f"{with_tilde(root)} except for the paths in {with_tilde(root / ignore.FILE)}"
    )
