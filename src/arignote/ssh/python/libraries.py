"""Find the shared libraries that compiled files depend on by parsing their ELF headers."""

from __future__ import annotations

import mmap
import os
import re
import struct
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from arignote.ssh.python.installed import is_in_site
from arignote.ssh.python.receiver import system_libraries

_OF_EACH_HOST = re.compile(
    r"(ld-linux.*|ld64|lib(c|m|mvec|dl|rt|pthread|util|resolv|anl|cuda|nvidia-.*|nvcuvid))\.so.*"
)
"""The glibc and GPU driver libraries, which only work on the host where they are installed."""
_SECTION = struct.Struct("<4xI16xQQII16x")
_DYNAMIC, _VERSIONS_NEEDED = 6, 0x6FFFFFFE
_NEEDED, _RPATH, _RUNPATH = 1, 15, 29


class Header(NamedTuple):
    """An ELF file's required shared libraries, library search path and minimum glibc version."""

    needed: list[str]
    search_path: str
    glibc: tuple[int, ...]


def header_of(path: str) -> Header:
    """Read the dependencies of a 64-bit ELF file. Any other file yields an empty `Header`."""
    with (
        suppress(OSError, ValueError, IndexError, struct.error),
        Path(path).open("rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data,
    ):
        if data[:6] == b"\x7fELF\x02\x01":
            return _parse(data)
    return Header([], "", ())


def _parse(data: mmap.mmap) -> Header:
    start, count = struct.unpack_from("<Q12xH", data, 40)
    sections = list(_SECTION.iter_unpack(data[start : start + count * _SECTION.size]))

    def text(table: int, offset: int) -> str:
        first = sections[table][1] + offset
        return os.fsdecode(data[first : data.find(b"\0", first)])

    tags: list[tuple[int, str]] = []
    versions: list[str] = []
    for kind, offset, size, table, libraries in sections:
        if kind == _DYNAMIC:
            pairs = struct.iter_unpack("<qQ", data[offset : offset + size])
            tags = [
                (tag, text(table, at)) for tag, at in pairs if tag in (_NEEDED, _RPATH, _RUNPATH)
            ]
        for _ in range(libraries if kind == _VERSIONS_NEEDED else 0):
            names, step, to_next = struct.unpack_from("<2xH4xII", data, offset)
            location, offset = offset, offset + to_next
            for _ in range(names):
                location += step
                at, step = struct.unpack_from("<8xII", data, location)
                versions.append(text(table, at))
    glibc = re.findall(r"\bGLIBC_(\d+)\.(\d+)", " ".join(versions))
    return Header(
        [value for tag, value in tags if tag == _NEEDED],
        next((value for tag, value in tags if tag != _NEEDED), ""),
        max((tuple(map(int, version)) for version in glibc), default=()),
    )


class Needs:
    """The direct and transitive shared library dependencies of a set of compiled files.

    Args:
        of_packages: the names of the libraries that are bundled with Python packages.

    Attributes:
        beside: the paths of the libraries found through `$ORIGIN`, which also works in a copy.
        private: the paths of the libraries found through an absolute search path, by name.
        of_system: the paths of the libraries that the loader finds by default, by name.
        glibc: the glibc version that the files need, and one file that needs it.
    """

    def __init__(self, paths: Iterable[str], of_packages: Collection[str] = ()) -> None:
        self.beside: set[str] = set()
        self.private: dict[str, str] = {}
        self.of_system: dict[str, str] = {}
        self.glibc: tuple[tuple[int, ...], str] = (), ""
        self._of_packages, self._system = of_packages, system_libraries()
        self._seen: set[str] = set()
        for path in paths:
            self._follow(path, is_of_system=False)

    def _follow(self, path: str, *, is_of_system: bool) -> None:
        if path in self._seen:
            return
        self._seen.add(path)
        header = header_of(path)
        if not is_of_system and header.glibc > self.glibc[0]:
            self.glibc = header.glibc, path
        folders = f"{header.search_path}:{os.environ.get('LD_LIBRARY_PATH', '')}".split(":")
        for name in header.needed:
            if _OF_EACH_HOST.fullmatch(name) or "/" in name:
                continue
            found, is_beside = _search(name, folders, str(Path(path).parent))
            if is_beside and path not in (*self.private.values(), *self.of_system.values()):
                self.beside.add(found)
                self._follow(found, is_of_system=False)
            elif name in self._of_packages and is_in_site(path):
                # A second version, such as the system's CUDA, would take precedence in the copy.
                continue
            elif found and not (name in self._system and Path(found).samefile(self._system[name])):
                self._follow(self.private.setdefault(name, found), is_of_system=False)
            elif name in self._system:
                self._follow(self.of_system.setdefault(name, self._system[name]), is_of_system=True)


def _search(name: str, folders: Iterable[str], origin: str) -> tuple[str, bool]:
    """Search `folders` for a library, and return its path (or "") and whether it used `$ORIGIN`."""
    for folder in folders:
        whole = folder.replace("${ORIGIN}", origin).replace("$ORIGIN", origin)
        if whole.startswith("/") and os.access(
            path := os.path.normpath(f"{whole}/{name}"), os.R_OK
        ):
            return path, whole != folder
    return "", False
