"""Patch deletions and renames to also apply to files that other hosts have already written.

A script may also run the same operation on every host, and must not fail if another was faster.
"""

from __future__ import annotations

import errno
import os
import shutil
import threading
from collections.abc import Callable
from functools import partial, wraps
from typing import Any

from arignote.base.internals import registry
from arignote.ssh.worker import datasets_ledger
from arignote.ssh.worker.outside_uses import WRITES
from arignote.ssh.worker.paths import Paths
from arignote.ssh.worker.replacing import replace

Function = Callable[..., Any]
_in_tree = threading.local()


def install(paths: Paths) -> None:
    """Permanently patch the delete and rename functions of `os`, and `shutil.rmtree`."""
    for name in ("remove", "unlink", "rmdir"):
        replace(os, name, partial(_remove, paths))
    for name in ("rename", "replace"):
        replace(os, name, partial(_rename, paths))
    registry.replace(shutil, "rmtree", _rmtree(paths, shutil.rmtree))


def _remove(paths: Paths, original: Function) -> Function:
    def remove(path: Any, *, dir_fd: int | None = None) -> None:
        path = paths.located(path)
        if not getattr(_in_tree, "is_set", False):
            _before_deletion(paths, path, dir_fd, or_below=False)
        try:
            original(path, dir_fd=dir_fd)
        except FileNotFoundError:
            if not paths.has_raced(path, dir_fd):
                raise

    return remove


def _rmtree(paths: Paths, original: Function) -> Function:
    @wraps(original)
    def rmtree(path: Any, *arguments: Any, **options: Any) -> None:
        path, dir_fd = paths.located(path), options.get("dir_fd")
        _before_deletion(paths, path, dir_fd, or_below=True)
        while True:
            _in_tree.is_set = True
            try:
                original(path, *arguments, **options)
                return
            except OSError as error:
                may_be_race = error.errno in (errno.ENOENT, errno.ENOTEMPTY)
                if not (may_be_race and paths.has_raced(path, dir_fd, or_below=True)):
                    raise
            finally:
                _in_tree.is_set = False
            if not os.path.lexists(paths.real(path, dir_fd)):
                return

    return rmtree


def _before_deletion(paths: Paths, path: Any, dir_fd: int | None, *, or_below: bool) -> None:
    paths.uses.before_change(whole := paths.real(path, dir_fd, follows=False), is_removed=True)
    if own := paths.within(whole):
        paths.agent.disk.before_removal(own, None, or_below)
    elif own is None:
        paths.results.before_removal(whole)


def _rename(paths: Paths, original: Function) -> Function:
    def rename(src: Any, dst: Any, **folders: int | None) -> None:
        src, dst = paths.located(src), paths.located(dst)
        old = paths.real(src, folders.get("src_dir_fd"), follows=False)
        new = paths.real(dst, folders.get("dst_dir_fd"), follows=False)
        paths.uses.before_change(new, is_removed=True)
        source, target = paths.within(old), paths.within(new) or ""
        must_wait = source and paths.agent.disk.before_removal(source, target, or_below=True)
        if target and not source:
            paths.agent.disk.before_write(target, "wb")
        paths.find_folder(os.path.dirname(new))
        try:
            original(src, dst, **folders)
        except FileNotFoundError:
            if not (paths.has_raced(old) and os.path.lexists(new)):
                raise
        if not target:
            paths.results.after_move(old, new)
            paths.uses.note(WRITES, new)
            datasets_ledger.note_rename(new)
        if source and must_wait:
            paths.agent.disk.after_move(source)

    return rename
