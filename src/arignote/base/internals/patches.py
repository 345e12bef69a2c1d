"""Reference-counted monkey patches of torch and Python, which are undone when no longer used."""

from __future__ import annotations

import functools
import os
import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any, NoReturn, TextIO

from arignote.base.internals import registry
from arignote.base.internals.compiler import not_compiled
from arignote.base.lazy import torch


class Holder:
    """A handle that keeps patches applied until `remove` is called, like a torch hook handle."""

    def __init__(self, *releases: Callable[[], None]) -> None:
        self._releases = list(releases)

    def remove(self) -> None:
        """Release the patches. Further calls do nothing."""
        while self._releases:
            self._releases.pop()()


class Change:
    """A reference-counted global change, applied on first `hold` and undone on last release.

    Args:
        make: makes the change, and returns the function that undoes it.
    """

    def __init__(self, make: Callable[[], Callable[[], None]]) -> None:
        self._make = make
        self._undo: Callable[[], None] = lambda: None
        # The garbage collector may release a holder while this thread has the lock.
        self._lock, self._holders = threading.RLock(), 0

    def hold(self) -> Holder:
        """Apply the change if it is not yet active, and return a handle that releases it."""
        with self._lock:
            self._holders += 1
            try:
                if self._holders == 1:
                    self._undo = self._make()
            except BaseException:
                self._holders -= 1
                raise
        return Holder(self._release)

    def _release(self) -> None:
        with self._lock:
            self._holders -= 1
            if not self._holders:
                self._undo()


class Patch(Change):
    """A reference-counted monkey patch of one attribute of a module or class.

    Args:
        owner: returns the module or the class.
        wrap: takes the original attribute and returns its replacement.
    """

    def __init__(self, owner: Callable[[], Any], name: str, wrap: Callable[[Any], Any]) -> None:
        super().__init__(self._install)
        self._owner, self._name, self._wrap = owner, name, wrap
        self._original = self._replacement = None
        self._originals: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()
        """Maps replacements to originals, since other code may restore an old replacement."""

    def _present(self) -> Any:
        # For a method written in C++, `getattr` gives a function that would not bind if put back.
        return vars(self._owner())[self._name]

    def _install(self) -> Callable[[], None]:
        present = self._present()
        if present in self._originals:
            self._original, self._replacement = self._originals[present], present
        elif present is not self._original:
            self._original, self._replacement = present, self._wrap(present)
            self._originals[self._replacement] = present
        registry.replace(self._owner(), self._name, self._replacement)
        return self._restore

    def _restore(self) -> None:
        # If other code has since wrapped our replacement, restoring would remove its patch too.
        if self._present() is self._replacement:
            registry.replace(self._owner(), self._name, self._original)


def patch_of_backward(around: Callable[..., None]) -> Patch:
    """Return a patch that routes `torch.autograd.backward` through `around(original, ...)`.

    Torch has no hook that reports the roots of a backward pass, or whether the pass is nested.
    """

    def wrap(original: Callable[..., None]) -> Callable[..., None]:
        def backward(*arguments: Any, **options: Any) -> None:
            around(original, *arguments, **options)

        return functools.wraps(original)(not_compiled(backward))

    return Patch(lambda: torch.autograd, "backward", wrap)


def patch_of_excepthook(around: Callable[..., None]) -> Patch:
    """Return a patch that routes `sys.excepthook` through `around(original, ...)`."""
    return Patch(lambda: sys, "excepthook", lambda original: functools.partial(around, original))


def stderr_of_script() -> TextIO:
    """Return the script's `sys.stderr`, even while torch's excepthook has swapped in a buffer."""
    stream, frame = sys.stderr, sys._getframe().f_back
    while frame is not None:
        if frame.f_code.co_name == "_distributed_excepthook":
            stream = frame.f_locals.get("old_stderr", stream)
        frame = frame.f_back
    return stream


def patch_of_exit(replacement: Callable[..., NoReturn]) -> Patch:
    """Return a patch that replaces `sys.exit`, since exit handlers cannot see the exit status."""
    return Patch(lambda: sys, "exit", lambda _: replacement)


def patch_of_immediate_exit(before: Callable[[], None]) -> Patch:
    """Return a patch that calls `before` ahead of `os._exit`, which skips all exit handlers."""

    def wrap(original: Callable[[int], NoReturn]) -> Callable[[int], NoReturn]:
        def exit_now(status: int) -> NoReturn:
            before()
            original(status)

        return exit_now

    return Patch(lambda: os, "_exit", wrap)


def patch_of_spawned_commands(change: Callable[[str], str]) -> Patch:
    """Return a patch that applies `change` to each argument of a `multiprocessing` command line."""
    from multiprocessing import util

    def wrap(original: Callable[..., int]) -> Callable[..., int]:
        def spawn(path: Any, args: Any, passfds: Any) -> int:
            words = [change(word) if isinstance(word, str) else word for word in args]
            return original(path, words, passfds)

        return spawn

    return Patch(lambda: util, "spawnv_passfds", wrap)


def patch_of_child_errors(report: Callable[[Exception], None]) -> Patch:
    """Return a patch that calls `report` with the error that ends a `multiprocessing` child.

    Such a process does not call `sys.excepthook`, and its exit handlers cannot see the error.
    """
    import traceback

    def wrap(original: Callable[..., None]) -> Callable[..., None]:
        def print_exc(*arguments: Any, **options: Any) -> None:
            caller, error = sys._getframe(1).f_code.co_qualname, sys.exception()
            if caller == "BaseProcess._bootstrap" and isinstance(error, Exception):
                report(error)
            original(*arguments, **options)

        return print_exc

    return Patch(lambda: traceback, "print_exc", wrap)


def patch_of_temporary_folder(note: Callable[[str], None]) -> Patch:
    """Return a patch that calls `note` with each temporary directory of `multiprocessing`."""
    from multiprocessing import current_process, util

    def wrap(original: Callable[[], str]) -> Callable[[], str]:
        def get_temp_dir() -> str:
            # A child may have inherited the directory, which its parent then still needs.
            is_new = not vars(current_process())["_config"].get("tempdir")
            folder = original()
            if is_new:
                note(folder)
            return folder

        return get_temp_dir

    return Patch(lambda: util, "get_temp_dir", wrap)
