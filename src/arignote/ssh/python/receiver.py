"""Receive a copy of the launcher's Python environment and install it on a remote host.

This script runs in a minimal interpreter, so it may only import the standard library.

    ~/.cache/arignote/pythons/
        lock            held by a receiver while it changes anything
        starter-STAMP/  the minimal interpreter that runs this script
        files/STAMP     each version of a file, stored once; `STAMP.part` is a partial upload
        NAME/           a copy of an environment, whose files are hard links into `files/`
            root/       the launcher's files, at their absolute paths
            libraries/  the shared libraries that this host does not have
            start       runs the copy's Python; it is written last, and removed first
            used        touched at each start; each agent holds a shared lock on it

The launcher sends a manifest (the *order*), and the receiver replies with the missing files. The
launcher may then measure the bandwidth. After it sends one more byte, the receiver takes the lock
and requests the files that are still missing. They arrive back to back without framing, either
uncompressed or as a single Zstandard stream.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import json
import os
import re
import select
import shutil
import subprocess
import sys
import threading
import time
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

HAS_ZSTD = False
"""Whether this Python can load `compression.zstd`, which is an optional part of its build."""
with suppress(ImportError):
    # This import also makes `Bundle` add the module's libraries to the minimal interpreter.
    from compression import zstd

    HAS_ZSTD = True

ROOT, LIBRARIES, START, USED = "root", "libraries", "start", "used"
HERE = "\0the root of the copy\0"
"""In the order's text files, this marker is replaced with the path of the `ROOT` directory."""
TRIAL, PLAIN, COMPRESSED = b"t", b"p", b"z"
"""The byte that the launcher sends before a bandwidth test, or before the files."""
_KEPT_COPIES = 2
"""How many unused copies are kept next to a new one, unless the disk is too full."""
_DAY = 86400.0
_KEPT_SECONDS, _STARTING_SECONDS = 30 * _DAY, 60.0
_SILENT_SECONDS, _IDLE_SECONDS = 25.0, 600.0
_CHUNK_BYTES, _BLOCK_BYTES = 1 << 20, 4096
_MOST_FIRST_LINE = 127
"""Kernels before 5.1 truncate a shebang line that is longer than this."""
_CHECK = "import arignote.ssh.host.agent"


class RefusedError(Exception):
    """Raised when the environment cannot be installed. Its arguments are sent to the launcher."""


def system_libraries() -> dict[str, str]:
    """Map the name of each 64-bit shared library in this host's `ldconfig` cache to its path."""
    text = ""
    with suppress(OSError, subprocess.SubprocessError):
        text = os.fsdecode(subprocess.check_output(["/sbin/ldconfig", "-p"], timeout=60))
    found = re.findall(r"(\S+) \([^,)]*,[^,)]*64[^,)]*(?:, OS[^)]*)?\) => (.*)", text)
    return {name: path for name, path in reversed(found) if os.access(path, os.R_OK)}


class Receiver:
    """Installs one uploaded Python environment in `cache`, replying to the launcher via `tell`."""

    def __init__(self, cache: Path, order: dict[str, Any], tell: Callable[..., None]) -> None:
        self._cache, self._order, self._tell = cache, order, tell
        self._copy, self._store = cache / order["name"], cache / "files"
        # Other programs get the copy's LD_LIBRARY_PATH too, and need this host's own libraries.
        own = {f"{LIBRARIES}/{name}" for name in system_libraries().keys() & order["of_system"]}
        self._files = {n: file for n, file in enumerate(order["files"]) if file[0] not in own}

    def run(self) -> None:
        """Receive and install the environment, unless another process has already installed it."""
        self._store.mkdir(exist_ok=True)
        self._ask_for(self._missing())
        while (way := _read(1, _IDLE_SECONDS)) == TRIAL:
            left = int.from_bytes(_read_all(8), "big")
            while left:
                left -= len(_read(min(left, _CHUNK_BYTES)))
            self._tell("arrived")
        lock = os.open(self._cache / "lock", os.O_RDWR | os.O_CREAT, 0o600)
        while not _take(lock):
            self._tell("waiting")
            time.sleep(0.5)
        if (self._copy / START).exists() and not _problem_of(self._copy / START):
            self._ask_for({})
            return
        if not _remove(self._copy):
            raise RefusedError(
                "error", f"{self._copy} is corrupted but still in use; stop the runs that use it"
            )
        missing = self._missing()
        self._make_room(self._bytes_of(missing) + _BLOCK_BYTES * len(missing))
        self._ask_for(missing)
        try:
            self._build(missing, _decompressing() if way == COMPRESSED else _read)
        except (OSError, RefusedError) as error:
            _remove(self._copy)
            if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
                self._drop_files(set())
            raise

    def _ask_for(self, missing: dict[int, int]) -> None:
        # The launcher reads a reply one byte at a time, so the long list is sent separately.
        text = json.dumps(list(missing.items()))
        self._tell("send", len(text))
        sys.stdout.write(text)
        sys.stdout.flush()

    def _missing(self) -> dict[int, int]:
        """Return the files that must be uploaded, as a map from file index to resume offset."""
        present, missing, seen = set(os.listdir(self._store)), {}, set()  # noqa: PTH208
        for number, (_, stamp, size, mtime_ns, _) in self._files.items():
            if stamp in seen:
                continue
            seen.add(stamp)
            missing[number] = 0
            with suppress(FileNotFoundError):
                if stamp in present:
                    # A program may have modified the file through its hard link in a copy.
                    status = (self._store / stamp).stat()
                    if status.st_size == size and abs(status.st_mtime_ns - mtime_ns) < 2e9:
                        del missing[number]
                elif f"{stamp}.part" in present:
                    missing[number] = min(size, (self._store / f"{stamp}.part").stat().st_size)
        return missing

    def _bytes_of(self, missing: dict[int, int]) -> int:
        return sum(self._files[number][2] - have for number, have in missing.items())

    def _copies(self) -> list[tuple[float, Path]]:
        """Return (idle seconds, path) for each other cached environment, sorted by idle time."""
        found = []
        for path in self._cache.iterdir():
            if re.fullmatch("[0-9a-f]{16}", path.name) and path != self._copy:
                is_whole = (path / START).exists() and (path / USED).exists()
                used_at = (path / USED).stat().st_mtime if is_whole else 0.0
                found.append((time.time() - used_at, path))
        return sorted(found)

    def _make_room(self, size: int) -> None:
        for path in self._cache.glob("starter-*"):
            is_ours = Path(sys.executable).is_relative_to(path)
            with suppress(FileNotFoundError):
                if not is_ours and time.time() - path.stat().st_mtime > _DAY:
                    shutil.rmtree(path, ignore_errors=True)
        wanted = {file[1] for file in self._files.values()}
        for kept in (_KEPT_COPIES, 0):
            for index, (idle, path) in enumerate(self._copies()):
                # An agent that has only just started does not hold its lock yet.
                if (index >= kept and idle > _STARTING_SECONDS) or idle > _KEPT_SECONDS:
                    _remove(path)
            self._drop_files(wanted)
            if size <= (free := shutil.disk_usage(self._cache).free):
                return
        raise RefusedError("full", free, size)

    def _drop_files(self, wanted: set[str]) -> None:
        """Delete the stored files that no cached environment uses, except for those in `wanted`."""
        for name in os.listdir(self._store):  # noqa: PTH208
            if name.partition(".")[0] not in wanted and (self._store / name).stat().st_nlink == 1:
                (self._store / name).unlink()

    def _build(self, missing: dict[int, int], read: Callable[[int], bytes]) -> None:
        copy, order = self._copy, self._order
        threading.Thread(target=self._keep_flushing, daemon=True).start()
        paths = [*(file[0] for file in self._files.values()), *order["links"], *order["texts"]]
        folders = {LIBRARIES, *order["folders"], *(path.rpartition("/")[0] for path in paths)}
        for folder in sorted(folders):
            (copy / folder).mkdir(parents=True, exist_ok=True)
        for number, (path, stamp, *version) in self._files.items():
            if number in missing:
                _receive(read, f"{self._store}/{stamp}", missing[number], *version)
            _hard_link(f"{self._store}/{stamp}", f"{copy}/{path}")
        for path, (text, is_program) in order["texts"].items():
            _write(copy / path, _filled(text.encode("latin-1"), copy / ROOT), is_program)
        for path, target in order["links"].items():
            with suppress(FileExistsError):
                (copy / path).symlink_to(target)
        for _, other in self._copies()[:1]:
            self._take_bytecode(other, folders)
        _write(draft := copy / f"{START}.new", os.fsencode(order["start"]), is_program=True)
        if problem := _problem_of(draft):
            raise RefusedError("unfit", problem)
        _flush(copy)
        draft.rename(copy / START)

    def _take_bytecode(self, other: Path, folders: set[str]) -> None:
        """Reuse the bytecode from another cached environment, because compiling torch is slow."""
        for folder in folders:
            old, new = other / folder, self._copy / folder
            for path in old.glob("__pycache__/*"):
                source = f"{path.name.partition('.')[0]}.py"
                with suppress(OSError):
                    if (old / source).samefile(new / source):
                        (new / "__pycache__").mkdir(exist_ok=True)
                        os.link(path, new / "__pycache__" / path.name)

    def _keep_flushing(self) -> None:
        """Flush to disk every second during the upload, so that the final flush is fast."""
        while True:
            time.sleep(1.0)
            _flush(self._cache)


def _read(most: int, seconds: float = _SILENT_SECONDS) -> bytes:
    if not (select.select([0], [], [], seconds)[0] and (data := os.read(0, most))):
        raise EOFError
    return data


def _read_all(size: int) -> bytes:
    data = b""
    while len(data) < size:
        data += _read(size - len(data))
    return data


def _decompressing() -> Callable[[int], bytes]:
    """Return a replacement for `_read` that decompresses a Zstandard stream from stdin."""
    stream = zstd.ZstdDecompressor()

    def read(most: int) -> bytes:
        data = b""
        while not data:
            data = stream.decompress(_read(_CHUNK_BYTES) if stream.needs_input else b"", most)
        return data

    return read


def _receive(
    read: Callable[[int], bytes], path: str, have: int, size: int, mtime_ns: int, is_program: bool
) -> None:
    part = f"{path}.part"
    handle = os.open(part, os.O_WRONLY | os.O_CREAT, 0o755 if is_program else 0o644)
    with os.fdopen(handle, "wb") as file:
        file.seek(have)
        while have < size:
            have += file.write(read(min(size - have, _CHUNK_BYTES)))
    os.utime(part, ns=(mtime_ns, mtime_ns))
    os.replace(part, path)  # noqa: PTH105


def _hard_link(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:
        # Some file systems have no hard links.
        shutil.copy2(source, target)


def _filled(text: bytes, root: Path) -> bytes:
    """Insert the install path `root` into a text file, and use `env` if a shebang would break."""
    here = HERE.encode()
    if found := re.match(rb"#! ?%s(\S*/(\S+))(.*)" % re.escape(here), text):
        line = b"#!" + bytes(root) + found[1]
        if len(line + found[3]) > _MOST_FIRST_LINE or len(line.split()) > 1:
            # The copy's programs come first on the workers' PATH.
            text = b"#!/usr/bin/env " + found[2] + text[found.end() :]
    return text.replace(here, bytes(root))


def _write(path: Path, data: bytes, is_program: bool) -> None:
    path.write_bytes(data)
    path.chmod(0o755 if is_program else 0o644)


def _flush(folder: Path) -> None:
    handle = os.open(folder, os.O_RDONLY)
    ctypes.CDLL(None).syncfs(handle)
    os.close(handle)


def _take(handle: int) -> bool:
    with suppress(BlockingIOError):
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False


def _remove(copy: Path) -> bool:
    """Delete a cached environment unless it is in use, and return whether it is gone."""
    with suppress(FileNotFoundError), (copy / USED).open("r+b") as used:
        if not _take(used.fileno()):
            return False
    (copy / START).unlink(missing_ok=True)
    shutil.rmtree(copy, ignore_errors=True)
    return not copy.exists()


def _problem_of(start: Path) -> str:
    """Test that a copied environment can import Arignote, and return the error message or ""."""
    done = subprocess.run(
        [start, "-c", _CHECK], cwd=start.parent, input=b"", capture_output=True, check=False
    )
    last = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
    return (last or f"Python exited with code {done.returncode}") if done.returncode else ""


def main() -> None:
    """Receive an environment over stdin. The arguments are the cache path and a reply prefix."""
    cache, prefix = sys.argv[1:]
    # Drop the first entry, which is the directory with the starter's libraries.
    os.environ["LD_LIBRARY_PATH"] = os.environ["LD_LIBRARY_PATH"].partition(":")[2]

    def tell(*answer: object) -> None:
        sys.stdout.write(f"\n{prefix} {json.dumps(answer)}\n")
        sys.stdout.flush()

    tell("ready", HAS_ZSTD)
    try:
        order = json.loads(zlib.decompress(_read_all(int.from_bytes(_read_all(8), "big"))))
        Receiver(Path(cache), order, tell).run()
        tell("done")
    except EOFError:
        pass  # The next upload resumes from the data that has arrived.
    except RefusedError as error:
        tell(*error.args)
    except OSError as error:
        tell("error", str(error))


if __name__ == "__main__":
    main()
