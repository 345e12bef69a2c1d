"""Find out which local module a remote worker was missing when its import failed.

Scripts change `sys.path`, so remote workers report it (see `worker/program.py`). The launcher
repeats the failed import's search in the corresponding local directories, without running any code.
"""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from importlib.machinery import PathFinder
from itertools import takewhile
from pathlib import Path
from typing import NamedTuple

from arignote.ssh.connection import Event
from arignote.ssh.disk import ignore
from arignote.ssh.python import installed
from arignote.ssh.worker.reports import SearchPath

_FAILED = re.compile(
    r"No module named '?(?P<module>\w+(\.\w+)*)"
    r"|cannot import name '(?P<name>\w+)' from (partially initialized module )?'(?P<parent>[\w.]+)'"
    r"(?P<location>.*)"
)
_MOST_SEARCH_PATHS = 32


class LocalModule(NamedTuple):
    """A module that exists on the local host, and that a remote worker could not import."""

    name: str
    path: Path
    """The module's file, or its directory if it is a package without `__init__.py`."""
    top: Path
    """The file or directory of the top-level module, whose parent is on `sys.path`."""


class FailedImports:
    """Records the remote workers' values of `sys.path`, to explain their import errors."""

    def __init__(self) -> None:
        self._paths: dict[str, dict[tuple[str, ...], None]] = defaultdict(dict)

    def hear(self, event: Event) -> None:
        """Record the search path in `event`, if it has one."""
        if isinstance(event.news, SearchPath):
            self._paths[event.host][tuple(event.news.folders)] = None

    def find(self, host: str, error: str, here: Callable[[str], Path]) -> LocalModule | None:
        """Return the module that `error` is about, if it is excluded or outside what is copied.

        Args:
            here: returns the local path that corresponds to a path on `host`.
        """
        # A host drops the entries of PYTHONPATH that it does not have.
        entries = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
        of_variable = list(map(os.path.abspath, entries))
        for name in _modules_in(error):
            for reported in list(self._paths[host])[: -_MOST_SEARCH_PATHS - 1 : -1]:
                own = [str(here(one)) for one in reported if not installed.is_in_site(one)]
                ahead = len(list(takewhile(lambda one: not installed.is_in_site(one), reported)))
                found = _locate(name, [*own[:ahead], *installed.search_path(), *own[ahead:]])
                if found is None or _is_installed(found.path):
                    continue
                is_outside = not found.path.is_relative_to(Path.cwd())
                is_searched = str(found.top.parent) in (*own, *of_variable)
                if ignore.excludes_target(found.path) or (is_outside and is_searched):
                    return found
        return None


def about_excluded(host: str, module: LocalModule) -> tuple[str, str]:
    """Describe a module that `.arignoteignore` excludes, and return advice on including it."""
    root = Path.cwd()
    inside = (path for path in module.path.parents if root in path.parents)
    excluded = list(filter(ignore.excludes_target, (module.path, *inside)))
    # As in git, a file cannot be included again while its directory is excluded.
    shown = os.path.relpath(excluded[-1]) + "/" * excluded[-1].is_dir()
    pattern = "!/" + re.sub(r"([\[*?\\])", r"\\\1", shown)
    or_add = f", or add the line `{pattern}` at the end of that file"
    return (
        f"{host} could not import {module.name}, because {shown} is {ignore.EXCLUDED}",
        "To upload it, remove the pattern that matches it"
        f"{or_add if root in module.path.parents else ''}.",
    )


def _is_installed(path: Path) -> bool:
    return installed.is_in_site(str(path)) or path.is_relative_to(Path(os.__file__).parent)


def _modules_in(error: str) -> Iterator[str]:
    """Yield the names of the modules that may have been missing, starting with the last error."""
    for match in reversed(list(_FAILED.finditer(error))):
        if match["module"]:
            yield match["module"]
            continue
        # The worker may have imported a plain directory or an installed package of the same name.
        if "unknown location" in match["location"] or installed.is_in_site(match["location"]):
            yield match["parent"]
        yield f"{match['parent']}.{match['name']}"


def _locate(name: str, folders: Sequence[str]) -> LocalModule | None:
    """Find a module in `folders` as Python would, but without importing its parent packages."""
    first, *rest = name.split(".")
    found = _search(first, folders)
    if not found and (locations := installed.working_modules().get(first)):
        # An editable install may provide the package through an import hook.
        location = Path.cwd() / locations[0]
        found = _search(location.stem, [str(location.parent)])
    tops = found[1] or [found[0]] if found else []
    for part in rest:
        found = found and _search(part, found[1])
    if not found:
        return None
    path = Path(found[0])
    top = next(filter(path.is_relative_to, tops), None)
    return LocalModule(name, path, Path(top)) if top else None


def _search(name: str, folders: Sequence[str]) -> tuple[str, list[str]] | None:
    """Return a module's file or directory, and the directories of its submodules."""
    if (spec := PathFinder.find_spec(name, folders)) is None:
        return None
    below = list(spec.submodule_search_locations or ())
    return spec.origin or below[0], below
