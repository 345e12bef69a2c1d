"""Define which paths in a directory are synced, for directories that are only partly copied."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress


class Scope:
    """A set of relative paths to sync within a directory, including everything under them.

    A *sibling* is a path that adds a suffix to a named path, like `model.pt` for `model`. It may be
    the script's output or the user's private file, so `sync/siblings.py` decides when it is shared.

    Args:
        named: the paths to sync. An empty string means the whole directory.
        stems: the named paths whose siblings are included too.
        excluded: the paths to leave out.

    >>> scope = Scope(["runs/a"], ["runs/a"], ["runs/a-old"])
    >>> [scope.covers(path) for path in ("runs/a/x", "runs/a.pt", "runs/a-old/x", "runs/b", "runs")]
    [True, True, False, False, False]
    >>> scope.reaches("runs"), scope.sibling_of("runs/a_logs/x"), scope.sibling_of("runs/a/x")
    (True, 'runs/a_logs', '')
    """

    def __init__(
        self, named: Iterable[str] = ("",), stems: Iterable[str] = (), excluded: Iterable[str] = ()
    ) -> None:
        self._named, self._stems, self._excluded = dict.fromkeys(named), tuple(stems), set(excluded)
        self.is_whole = "" in self._named and not self._excluded
        self._above: dict[str, dict[str, None]] = {}
        """Maps each parent directory of the scope's paths to the child names that lead to them."""
        self._single: set[str] = set()
        for path in self._named:
            self._lead_to(path)

    def without_siblings(self) -> Scope:
        """Return a copy of this scope without prefix matching (`a` no longer matches `a.pt`)."""
        return Scope(self._named, (), self._excluded)

    def add(self, path: str, *, or_below: bool) -> None:
        """Add a path to the scope, together with everything under it if `or_below` is true."""
        if or_below:
            self._named[path] = None
        else:
            self._single.add(path)
        self._lead_to(path)

    def fields(self) -> list[list[str]]:
        """Return the constructor arguments of this scope as JSON-serializable lists."""
        return [list(self._named), list(self._stems), sorted(self._excluded)]

    def covers(self, path: str) -> bool:
        """Return whether `path` is in the scope, not counting paths added without `or_below`."""
        if self.is_whole:
            return True
        for part in path_and_parents(path):
            if part in self._excluded:
                return False
            if part in self._named or self._extends(part):
                return True
        return False

    def has(self, path: str) -> bool:
        """Return whether `path` is in the scope, including paths added without `or_below`."""
        return path in self._single or self.covers(path)

    def reaches(self, path: str) -> bool:
        """Return whether `path` is in the scope or is a parent directory of a path in it."""
        return path in self._above or self.has(path)

    def sibling_of(self, path: str) -> str:
        """Return the file or directory in `path` whose name starts with a synced path, or "".

        For example, if `a` is synced, the result for `a_logs/x` is `a_logs`.
        """
        if not path.startswith(self._stems):
            return ""
        parts = list(path_and_parents(path))
        if any(part in self._named or part in self._excluded for part in parts):
            return ""
        return next(filter(self._extends, reversed(parts)), "")

    def names_in(self, root: os.PathLike[str], folder: str) -> list[str]:
        """Return the names in a parent directory that may be in the scope or lead to it."""
        names = self._above.get(folder.removesuffix("/"), {})
        with suppress(OSError):
            if self._stems:
                listed = os.listdir(os.path.join(root, folder))
                return [name for name in listed if self.reaches(folder + name)]
        return list(names)

    @property
    def excluded(self) -> frozenset[str]:
        """The paths that are excluded from the scope."""
        return frozenset(self._excluded)

    def excluded_in(self, folder: str) -> list[str]:
        """Return the names of the excluded paths that are directly inside `folder`."""
        pairs = (path.rpartition("/") for path in self._excluded)
        return [name for parent, slash, name in pairs if parent + slash == folder]

    def _lead_to(self, path: str) -> None:
        for part in filter(None, path_and_parents(path)):
            folder, _, name = part.rpartition("/")
            self._above.setdefault(folder, {})[name] = None

    def _extends(self, path: str) -> bool:
        for stem in self._stems if path.startswith(self._stems) else ():
            # Require a word boundary: `seed10` and `seeds` do not match `seed1` and `seed`.
            rest, seam = path[len(stem) :], path[len(stem) - 1 : len(stem) + 1]
            if path.startswith(stem) and not ("/" in rest or seam.isalpha() or seam.isdigit()):
                return True
        return False


def path_and_parents(path: str) -> Iterator[str]:
    """Yield `path` and each of its parent directories, ending with "" for the root."""
    yield path
    while path:
        yield (path := path.rpartition("/")[0])
