"""The names that one path of the user's host has on another host."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

_MOST_LEVELS = 3
"""So many folders above a mirror are ours, and stand for those above the working folder."""


class PathNames:
    """A program reaches a path from its working folder, from its home, or by the absolute name.

    Args:
        root: the user's working folder.
        folder: that of the host.
        home: the host's home folder.
        copies: the host's folders that stand for other ones of the user, each with that one.
    """

    def __init__(self, root: Path, folder: str, home: str, copies: Mapping[str, str]) -> None:
        self.folder = Path(folder)
        self._copies = [(Path(there), Path(here)) for there, here in copies.items()]
        above = list(zip(self.folder.parents, root.parents, strict=False))[:_MOST_LEVELS]
        self._anchors = [(self.folder, root), *above] if self.folder != root else []
        self._anchors.append((Path(home), Path.home()))

    def here(self, path: str) -> Path:
        """Return what the program would have named on the user's host."""
        beside = [(there.parent, here.parent) for there, here in self._copies if _is_mirror(there)]
        pairs = [*self._copies, *self._anchors, *beside]
        for there, here in sorted(pairs, key=lambda pair: -len(pair[0].parts)):
            if Path(path).is_relative_to(there):
                return here / Path(path).relative_to(there)
        return Path(path)

    def there(self, path: Path) -> list[str]:
        """Return all places at which the host may have a path of the user."""
        return [*_moved(path, self._copies), *self.usual(path)]

    def usual(self, path: Path) -> list[str]:
        """Return the names by which the program may ask for a path of the user."""
        names = *self.from_folder(path), *_moved(path, self._anchors[-1:]), str(path)
        return list(dict.fromkeys(names))

    def from_folder(self, path: Path) -> list[str]:
        """Return where a relative name of a path leads from the mirror, if that is in our cache."""
        return _moved(path, self._anchors[:-1])[:1]


def _is_mirror(folder: Path) -> bool:
    return folder.match("mirrors/*/work/*")


def is_in_mirror(path: str) -> bool:
    """Return whether another host's path lies in one of its copies of the user's folders."""
    return any(map(_is_mirror, Path(path).parents))


def _moved(path: Path, pairs: list[tuple[Path, Path]]) -> list[str]:
    return [str(to / path.relative_to(here)) for to, here in pairs if path.is_relative_to(here)]
