"""Provide a prebuilt copy of Triton's C module to remote hosts that cannot compile it.

Recent Triton versions call the C compiler only for `driver.c`, through which they load and launch
all kernels. The launcher compiles that file, and the remote host caches the result. There, `CC`
points to `prebuilt_cc.py`, which returns the cached module. Copying Triton's own cache would not
work, because its keys include the paths of a host's libraries.
"""

from __future__ import annotations

import hashlib
import os
import platform
import shlex
import subprocess
import sys
import sysconfig
import tempfile
import threading
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from arignote.launch_common import c_compiler
from arignote.ssh.python import installed, prebuilt_cc
from arignote.ssh.python.compatibility import glibc_in
from arignote.ssh.python.libraries import header_of

if TYPE_CHECKING:
    from arignote.ssh.connection import AgentConnection

_NAME = f"cuda_utils{EXTENSION_SUFFIXES[0]}"
"""The file name encodes the Python version and the CPU architecture."""
_COMPILE_SECONDS = 120
_building = threading.Lock()


class Module(NamedTuple):
    """The compiled Triton C module and the glibc version that it requires."""

    data: bytes
    glibc: tuple[int, ...]


def key_of(search_path: Sequence[str]) -> str:
    """Return a compatibility key for Triton's C module. Hosts with equal keys can share a build.

    The key is empty if Triton is not installed, or is too old to work with a single module.
    """
    source = _source_in(search_path)
    return f"{prebuilt_cc.digest(str(source))}/{_NAME}" if source else ""


def _source_in(search_path: Sequence[str]) -> Path | None:
    for folder in search_path:
        source = Path(folder, "triton/backends/nvidia/driver.c")
        if text := installed.text_of(source):
            # Older Triton versions do not have this function, and compile a launcher per kernel.
            return source if '{"launch",' in text else None
    return None


def will_fit(libc: str) -> bool:
    """Return whether the locally built Triton module works with the C library version `libc`."""
    module = _built()
    return module is not None and module.glibc <= glibc_in(libc)


def bring(connection: AgentConnection) -> bool:
    """Install the prebuilt Triton module on a host if compatible, and return whether it worked."""
    key = connection.facts.triton_key
    if not key or key != key_of(installed.search_path()):
        return False
    if connection.agent.host.use_triton_module(key):
        return True
    return (module := _built()) is not None and connection.agent.host.use_triton_module(
        key, module.data
    )


def _built() -> Module | None:
    with _building:
        return _compile()


@cache
def _compile() -> Module | None:
    source, compiler = _source_in(installed.search_path()), c_compiler.find(os.environ)
    if source is None or compiler is None:
        return None
    with suppress(OSError, subprocess.SubprocessError), tempfile.TemporaryDirectory() as folder:
        driver, module = f"{folder}/libcuda.so.1", f"{folder}/{_NAME}"
        headers = f"-I{source.with_name('include')}", f"-I{sysconfig.get_path('include')}"
        for words in (
            # This host may have no GPU, so link against an empty stub with the driver's name.
            ["-xc", os.devnull, "-Wl,-soname,libcuda.so.1", "-o", driver],
            [str(source), "-O3", *headers, "-Wl,--no-as-needed", driver, "-o", module],
        ):
            command = [compiler, "-shared", "-fPIC", *words]
            subprocess.run(command, capture_output=True, timeout=_COMPILE_SECONDS, check=True)
        return Module(Path(module).read_bytes(), header_of(module).glibc)
    return None


def use(key: str, data: bytes = b"") -> bool:
    """Point `CC` at a wrapper for the prebuilt Triton module, and return whether that worked.

    Without `data`, use the module that an earlier run cached.
    """
    home = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    folder = home.absolute() / "arignote/triton"
    other = c_compiler.find(os.environ) or ""
    words = [sys.executable, "-SI", prebuilt_cc.__file__, str(folder), other]
    script = os.fsencode(f'#!/bin/sh\nexec {shlex.join(words)} "$@"\n')
    # Name the wrapper after its hash, since runs with other interpreters may share the cache.
    program = folder / hashlib.sha256(script).hexdigest()[:16] / c_compiler.PREBUILT
    with suppress(OSError):
        if data:
            _store(folder / key, data)
        header = header_of(str(folder / key))
        if header.needed and header.glibc <= glibc_in(" ".join(platform.libc_ver())):
            _store(program, script)
            # The disk may be mounted with noexec.
            if os.access(program, os.X_OK):
                os.environ["CC"] = str(program)
                return True
    return False


def _store(path: Path, data: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=path.parent) as folder:
        draft = Path(folder, path.name)
        draft.write_bytes(data)
        draft.chmod(0o755)
        draft.replace(path)
