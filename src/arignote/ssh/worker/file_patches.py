"""Let Python's functions for files see through placeholders and the first host's path.

Each patch first tries what the script has asked for, and only does more if the file is missing.
Compiled code asks for no file, but it usually follows an `exists` or an `isfile`, so these fetch.
"""

from __future__ import annotations

import builtins
import os
import stat
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial, wraps
from typing import Any

from arignote.ssh.worker import agent_client
from arignote.ssh.worker.listings import Listings
from arignote.ssh.worker.paths import Paths, status_of, with_time_of_writing
from arignote.ssh.worker.placeholders import is_placeholder
from arignote.ssh.worker.replacing import replace

Function = Callable[..., Any]
_READING = frozenset({"r", "rb", "rt", "br", "tr"})
_BEFORE_READING = frozenset({"exists", "isfile", "is_file"})
"""These callers of `stat` mean that the script is probably about to read the file."""
_ARRIVAL_NS = 1_000_000


@cache
def paths() -> Paths:
    """Return the process's only `Paths`."""
    found = agent_client.find()
    assert found is not None
    return Paths(found)


@cache
def install() -> None:
    """Replace the functions for good."""
    listings = Listings(paths())
    wrappers: dict[str, Callable[[Paths, Function], Function]] = {
        "open": _os_open,
        "stat": _stat,
        "lstat": _lstat,
        "access": _access,
        "mkdir": _mkdir,
        **dict.fromkeys(("remove", "unlink"), _remove),
        **dict.fromkeys(("chmod", "utime", "link", "truncate"), _after_fetching),
        **dict.fromkeys(("rename", "replace"), _rename),
        **dict.fromkeys(("system", "execv", "execve", "posix_spawn", "posix_spawnp"), _program),
    }
    for name, wrapper in wrappers.items():
        replace(os, name, partial(wrapper, paths()))
    replace(os, "listdir", listings.wrap_listdir)
    replace(os, "scandir", listings.wrap_scandir)
    replace(builtins, "open", partial(_open, paths()))
    subprocess.Popen.__init__ = _program(paths(), subprocess.Popen.__init__)  # type: ignore[method-assign]


def _open(paths: Paths, original: Function) -> Function:
    has_first = bool(paths.agent.first)

    def open(file: Any, mode: str = "r", *arguments: Any, **options: Any) -> Any:
        if mode not in _READING:
            _before_write(paths, file, None, truncates="w" in mode, is_new="x" in mode)
            return original(file, mode, *arguments, **options)
        try:
            return original(paths.located(file) if has_first else file, mode, *arguments, **options)
        except FileNotFoundError:
            if not _obtain(paths, file, None):
                raise
        return original(paths.located(file), mode, *arguments, **options)

    return open


def _os_open(paths: Paths, original: Function) -> Function:
    def open(path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> Any:
        if flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT):
            truncates, is_new = bool(flags & os.O_TRUNC), bool(flags & os.O_EXCL)
            _before_write(paths, path, dir_fd, truncates=truncates, is_new=is_new)
            return original(path, flags, mode, dir_fd=dir_fd)
        if flags & os.O_DIRECTORY:
            return original(path, flags, mode, dir_fd=dir_fd)
        try:
            return original(paths.located(path), flags, mode, dir_fd=dir_fd)
        except OSError as error:
            is_missing = isinstance(error, FileNotFoundError)
            if not (_obtain(paths, path, dir_fd) if is_missing else paths.fetch(path, dir_fd)):
                raise
        return original(paths.located(path), flags, mode, dir_fd=dir_fd)

    return open


def _obtain(paths: Paths, path: Any, dir_fd: int | None) -> bool:
    """A read has failed: return whether the file has come from another host."""
    if isinstance(path, int):
        return False
    return paths.fetch(paths.located(path), dir_fd) or paths.look_for(path, dir_fd)


def _before_write(
    paths: Paths, path: Any, dir_fd: int | None, *, truncates: bool, is_new: bool = False
) -> None:
    paths.before_write(path, dir_fd, keeps=not (truncates or is_new))
    if isinstance(path, str | os.PathLike):
        parent, name = os.path.split(os.fsdecode(path))
        paths.elsewhere.note(os.path.join(paths.real(parent, dir_fd), name))
    if truncates and not is_new:
        paths.drop_placeholder(path, dir_fd)


def _stat(paths: Paths, original: Function) -> Function:
    lstat = _lstat(paths, os.lstat)

    def stat(path: Any, *, dir_fd: int | None = None, follow_symlinks: bool = True) -> Any:
        if not follow_symlinks:
            return lstat(path, dir_fd=dir_fd)
        path = paths.located(path)
        try:
            return _as_written(paths, path, dir_fd, original(path, dir_fd=dir_fd))
        except FileNotFoundError:
            if not (target := paths.placeholder_at(path, dir_fd)):
                raise
        caller = sys._getframe(1)
        names = {caller.f_code.co_name, caller.f_back and caller.f_back.f_code.co_name}
        if not _BEFORE_READING.isdisjoint(names):
            paths.fetch(path, dir_fd, "looks")
        with suppress(FileNotFoundError):
            return original(path, dir_fd=dir_fd)
        return status_of(target, original(path, dir_fd=dir_fd, follow_symlinks=False))

    return stat


def _lstat(paths: Paths, original: Function) -> Function:
    def lstat(path: Any, *, dir_fd: int | None = None) -> Any:
        path = paths.located(path)
        status = original(path, dir_fd=dir_fd)
        if stat.S_ISLNK(status.st_mode):
            try:
                target = os.readlink(path, dir_fd=dir_fd)
            except OSError:
                return original(path, dir_fd=dir_fd)  # The file has just arrived.
            return status_of(target, status) if is_placeholder(target) else status
        return _as_written(paths, path, dir_fd, status)

    return lstat


def _access(paths: Paths, original: Function) -> Function:
    def access(path: Any, mode: int, **options: Any) -> bool:
        if original(path := paths.located(path), mode, **options):
            return True
        return paths.fetch(path, options.get("dir_fd"), "looks") and original(path, mode, **options)

    return access


def _as_written(paths: Paths, path: Any, dir_fd: int | None, status: os.stat_result) -> Any:
    """Another host's file gets its ctime when it arrives, and files arrive in any order."""
    if paths.agent.begun_ns <= status.st_mtime_ns < status.st_ctime_ns - _ARRIVAL_NS:
        # `realpath` would call us again.
        is_relative = dir_fd is not None or isinstance(path, int)
        if not is_relative and paths.in_folder(os.path.abspath(os.fsdecode(path))):
            return with_time_of_writing(status)
    return status


def _remove(paths: Paths, original: Function) -> Function:
    def remove(path: Any, *, dir_fd: int | None = None) -> None:
        if (ours := paths.in_mirror(path)) and os.path.lexists(ours):
            original(ours)
            with suppress(FileNotFoundError):
                original(path)
        else:
            original(path, dir_fd=dir_fd)

    return remove


def _mkdir(paths: Paths, original: Function) -> Function:
    def mkdir(path: Any, *arguments: Any, **options: Any) -> None:
        paths.before_write(path, None, keeps=False)
        original(path, *arguments, **options)
        # The script may go on with a relative path.
        if ours := paths.in_mirror(path):
            with suppress(OSError):
                os.makedirs(ours, exist_ok=True)

    return mkdir


def _after_fetching(paths: Paths, original: Function) -> Function:
    def change(*arguments: Any, **options: Any) -> Any:
        path = arguments[0] if arguments else options.get("path", options.get("src"))
        paths.fetch(path, options.get("dir_fd", options.get("src_dir_fd")))
        return original(*arguments, **options)

    return change


def _rename(paths: Paths, original: Function) -> Function:
    def rename(src: Any, dst: Any, **folders: int | None) -> Any:
        def within(path: Any, dir_fd: int | None) -> str:
            parent, name = os.path.split(os.fsdecode(path).rstrip("/"))
            whole, root = f"{paths.real(parent, dir_fd)}/{name}", f"{paths.agent.root}/"
            return whole.removeprefix(root) if whole.startswith(root) else ""

        if (ours := paths.in_mirror(dst)) and paths.located(src) is not src:
            # Only the mirror has what the script has seen under the first host's path.
            src, dst = paths.in_mirror(src), ours
        if source := within(src, folders.get("src_dir_fd")):
            target = within(dst, folders.get("dst_dir_fd"))
            paths.agent.ask("before_move", source=source, target=target)
        paths.before_write(dst, None, keeps=False)
        return original(src, dst, **folders)

    return rename


def _program(paths: Paths, original: Function) -> Function:
    """Another program may read any file, and does not ask for it."""

    @wraps(original)
    def start(*arguments: Any, **options: Any) -> Any:
        paths.agent.ask("fetch_all")
        return original(*arguments, **options)

    return start


def noting_write(save: Function) -> Function:
    """Return a replacement for `torch.save`, whose writer is compiled."""

    @wraps(save)
    def noted(obj: Any, f: Any, *arguments: Any, **options: Any) -> Any:
        _before_write(paths(), f, None, truncates=True)
        return save(obj, f, *arguments, **options)

    return noted


def patch_sqlite() -> None:
    """SQLite would take a file that has not arrived for an empty database."""
    module: Any = sys.modules["sqlite3"]
    original = module.connect

    @wraps(original)
    def connect(database: Any, *arguments: Any, **options: Any) -> Any:
        for suffix in ("", "-wal"):
            paths().fetch(os.fsdecode(database) + suffix, None, "appends")
        return original(database, *arguments, **options)

    module.connect = module.dbapi2.connect = connect


def patch_safetensors() -> None:
    """Scripts read these files without asking whether they exist, and the reader is compiled."""
    module: Any = sys.modules["safetensors"]
    original = module.safe_open

    def new(_: type, filename: Any, *arguments: Any, **options: Any) -> Any:
        if not os.path.exists(filename) or paths().placeholder_at(paths().located(filename)):
            _obtain(paths(), filename, None)
        return original(paths().located(filename), *arguments, **options)

    class Imitation(type):
        def __instancecheck__(cls, instance: object) -> bool:
            return isinstance(instance, original)

    module.safe_open = Imitation("safe_open", (), {"__new__": new, "__module__": module.__name__})
