"""Download checkpoints before starting a subprocess, which cannot download them on demand.

For an installed program, we download the checkpoints that its arguments match, including
directories and glob patterns. For the user's programs and shell scripts, we download all of them.
"""

from __future__ import annotations

import glob
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import wraps
from typing import Any

from arignote.base.internals import registry
from arignote.ssh.worker import variables
from arignote.ssh.worker.paths import paths
from arignote.ssh.worker.protocol import Need
from arignote.ssh.worker.replacing import replace

Function = Callable[..., Any]
_READS_NONE = re.compile(
    r"python[\d.]*|pip|git|mkdir|touch|echo|df|which|file|uname|hostname|lscpu|ldconfig|openssl"
    r"|nvidia-smi|rocm-smi|wandb-\w+|(\S*-)?(gcc|g\+\+)|cc|c\+\+|clang\S*|ld|objdump|nvcc|ptxas\S*"
    r"|ninja"
)
"""Programs that need no download up front. Python downloads on demand through our patches."""
_SHELLS = ("sh", "bash", "dash", "zsh")
_HIDE_WORDS = (*_SHELLS, "cd", "source", "eval", "xargs", "make")
"""If a command contains one of these, its arguments do not show which files it reads."""
_INSTALLED = ("/usr/", "/bin/", "/sbin/", "/opt/", "/snap/", "/nix/")
_SCRIPTS = (".sh", ".bash", ".pl", ".rb", ".js", ".R", ".jl", ".lua")


def install() -> None:
    """Patch `subprocess.Popen` and the `os` functions that start programs."""
    replace(os, "system", lambda original: _starting(original, _of_system))
    for name in ("execv", "execve", "posix_spawn", "posix_spawnp"):
        replace(os, name, lambda original: _starting(original, _of_exec))
    registry.replace(subprocess.Popen, "__init__", _starting(subprocess.Popen.__init__, _of_popen))


def _of_system(command: Any) -> tuple[list[Any], Any]:
    return ["sh", "-c", command], None


def _of_exec(path: Any, argv: Any, *_: Any, **__: Any) -> tuple[list[Any], Any]:
    return [path, *argv[1:]], None


def _of_popen(_: Any, args: Any, *__: Any, **options: Any) -> tuple[list[Any], Any]:
    # Only expand lists and tuples, since reading an iterator would consume it.
    words = list(args) if isinstance(args, list | tuple) else [args]
    if options.get("executable") and not options.get("shell"):
        words[0] = options["executable"]
    return ["sh", "-c", *words] if options.get("shell") else words, options.get("cwd")


def _starting(original: Function, command_of: Callable[..., tuple[list[Any], Any]]) -> Function:
    @wraps(original)
    def start(*arguments: Any, **options: Any) -> Any:
        with suppress(TypeError, ValueError, LookupError, OSError), paths().for_program():
            variables.request_for([*map(os.fsdecode, command_of(*arguments, **options)[0])])
        if paths().agent.has_copies:
            try:
                words, folder = command_of(*arguments, **options)
                with paths().for_program():
                    wanted = set(_wanted([*map(os.fsdecode, words)], os.fsdecode(folder or ".")))
            except TypeError, ValueError, LookupError:
                wanted = {""}
            for path in [""] if "" in wanted else sorted(wanted):
                paths().agent.disk.fetch(path, waits=False, need=Need.PROGRAM)
        return original(*arguments, **options)

    return start


def _wanted(words: Sequence[str], folder: str) -> Iterator[str]:
    """Yield the synced paths that a command may read. An empty string means all paths."""
    name = os.path.basename(words[0])
    if words[0] == sys.executable or _READS_NONE.fullmatch(name):
        return
    if name in _SHELLS and len(words) == 3 and re.fullmatch("-[a-z]*c", words[1]):
        if re.search("[$`]", words[2]):
            yield ""
        for command in _commands_in(words[2].replace("\\\n", "")):
            yield from _wanted(command, folder)
        return
    # Check every argument, since a program such as `timeout` or `env` runs another command.
    hides = words[0] == "." or any(os.path.basename(word) in _HIDE_WORDS for word in words)
    if hides or any(_is_own_program(word, folder) for word in words):
        yield ""
    for word in words[1:]:
        for text in {word, *re.split("[=,:@]", word), word[2:] if word[:1] == "-" else word} - {""}:
            whole = os.path.join(folder, os.path.expanduser(text))
            for path in (whole, *(glob.iglob(whole) if re.search(r"[*?[]", text) else ())):
                real = paths().real(path)
                if (own := paths().within(real)) is not None:
                    yield own
                elif ".." in text and paths().agent.root.startswith(f"{real}/"):
                    yield ""
                else:
                    paths().fetch(real)  # It may be a result that another host has written.
        if re.search(r"\{.*(,|\.\.).*\}", word):
            yield ""


def _commands_in(line: str) -> Iterator[list[str]]:
    """Split a shell command line into simple commands, and yield the arguments of each."""
    reader = shlex.shlex(line, posix=True, punctuation_chars=";&|()\n")
    reader.whitespace, reader.commenters, reader.whitespace_split = " \t<>", "", True
    words: list[str] = []
    for word in (*reader, ";"):
        if word.strip(";&|()\n"):
            words.append(word)
        elif word and words:
            yield words
            words = []


def _is_own_program(word: str, folder: str) -> bool:
    if word.endswith(_SCRIPTS):
        return True
    # `shutil.which` may download a checkpoint, which is harmless since the command refers to it.
    if not (found := shutil.which(os.path.join(folder, word) if "/" in word else word)):
        return False
    # The Python environment counts as installed, even if it is inside the working directory.
    prefixes = (*_INSTALLED, f"{sys.prefix}/", f"{sys.base_prefix}/")
    is_ours = os.path.basename(found).startswith("arignote-")
    return not (is_ours or paths().real(found).startswith(prefixes))
