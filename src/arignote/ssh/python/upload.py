"""Upload the missing parts of the local Python environment to `receiver.py` on a remote host."""

from __future__ import annotations

import io
import json
import os
import shlex
import tarfile
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from arignote.base.errors import UserError
from arignote.config.settings import Launch
from arignote.ssh import login
from arignote.ssh.connection import AgentConnection, Event, Events, LostHostError, with_advice
from arignote.ssh.link_trial import estimate_seconds
from arignote.ssh.protocol.events import Said
from arignote.ssh.python import compatibility, triton_module
from arignote.ssh.python.bundle import Bundle, receiver_source
from arignote.ssh.python.contents import File, interpreter, version_in
from arignote.ssh.python.forecast import Forecast, forecast
from arignote.ssh.python.receiver import COMPRESSED, HAS_ZSTD, LIBRARIES, PLAIN, ROOT, TRIAL

_CHUNK_BYTES = 1 << 20
_RETRY_SECONDS = 2.0
_WORK_SECONDS = 600.0
"""How long a host may go without replying or accepting data, for example if its disk hangs."""


class ChangedError(Exception):
    """Raised with a file's path when the file changes between being listed and uploaded."""


class Upload:
    """Uploads the Python environment to one host. Call `prepare`, `measure` and `send` in order."""

    def __init__(self, name: str, bundle: Bundle, settings: Launch, events: Events) -> None:
        self._name, self._bundle, self._settings, self._events = name, bundle, settings, events
        self._connection = AgentConnection(name, events)
        self.lacks_compiler = False
        """Whether `prepare` found that Triton will fail because the host has no C compiler."""
        self._missing: list[tuple[str, File, int]] = []
        self._has_zstd = False
        """Whether both hosts have `compression.zstd`."""
        self._level = 0
        self._is_closed = False
        self._moved_at = time.monotonic()

    def prepare(self) -> None:
        """Start the receiver script on the remote host, and find out which files are missing.

        Raises:
            UserError: the host cannot store or run the copy.
        """
        self._persist(self._start_receiver)

    def measure(self) -> Forecast:
        """Measure the bandwidth unless it is configured, and choose a compression level."""
        parts = [(path, range(have, file[0])) for path, file, have in self._missing]
        size = sum(len(part) for _, part in parts)
        if mbit := self._settings.link_mbit:
            seconds = 8e-6 * size / mbit
        else:
            seconds = self._persist(lambda: estimate_seconds(self._try, size), self._start_receiver)
        found = forecast(parts, seconds, has_zstd=self._has_zstd)
        self._level = found.level
        return found

    def send(self, count: Callable[[int], None]) -> None:
        """Upload the missing files, and call `count` with the number of bytes in each chunk."""
        self._moved_at = time.monotonic()
        self._persist(lambda: self._send(count), self._start_receiver)

    def close(self) -> None:
        """Close the connection, which also stops the remote receiver. Safe to call at any time."""
        self._is_closed = True
        self._connection.close()

    def _persist(self, step: Callable[[], Any], mend: Callable[[], Any] = lambda: None) -> Any:
        """Run `step`, and retry after lost connections unless the upload stalls for too long."""
        broken_at = None
        while True:
            try:
                if broken_at is not None:
                    mend()
                return step()
            except LostHostError as error:
                self._connection.close()
                if broken_at is None or self._moved_at > broken_at:
                    broken_at = time.monotonic()
                    self._say(
                        f"the connection to {self._name} was lost. Reconnecting to resume the "
                        "upload of the Python environment."
                    )
                seconds = self._settings.start_timeout_seconds
                if self._is_closed or time.monotonic() - broken_at > seconds:
                    raise LostHostError(
                        f"the upload to {self._name} made no progress for {seconds:g} s "
                        "(launch.start_timeout_seconds). The next run will resume it. Last error: "
                        f"{error}"
                    ) from None
                time.sleep(_RETRY_SECONDS)

    def _log_in(self) -> None:
        self._connection.close()
        if self._is_closed:
            raise LostHostError(self._connection.why_closed)
        self._connection = AgentConnection(self._name, self._events)
        self._connection.log_in()

    def _ask(self, *lines: str) -> str:
        python = f'"$starter"/{ROOT}{shlex.quote(interpreter())} -SIB -Xutf8'
        shared = (
            f'cache={login.COPIES}; starter="$cache"/starter-{self._bundle.starter_name}',
            f'run() {{ LD_LIBRARY_PATH="$starter/{LIBRARIES}:$LD_LIBRARY_PATH" {python} "$@"; }}',
        )
        return self._connection.ask(login.script(*shared, *lines))

    def _start_receiver(self) -> None:
        self._log_in()
        if not self._examine():
            self._send_starter()
            self._log_in()
        program = shlex.quote(receiver_source())
        answer = self._ask(
            f'{{ said=$(run -c {program} "$cache" {login.GREETING} 2>&1 >&3); }} 3>&1 ||',
            f"{{ set -f; echo; echo {login.GREETING} $said; }}; exit",
        )
        self._has_zstd = self._checked(answer)[1] and HAS_ZSTD
        self._write(len(self._bundle.order).to_bytes(8, "big") + self._bundle.order)
        self._read_missing(self._answer()[1])

    def _read_missing(self, length: int) -> None:
        """Read the list of files that the receiver needs, each with the offset to resume from."""
        files = list(self._bundle.files.values())
        asked = json.loads(self._connection.read(length, _WORK_SECONDS))
        self._missing = [(*files[number], have) for number, have in asked]

    def _try(self, chunks: list[bytes]) -> None:
        self._write(TRIAL + sum(map(len, chunks)).to_bytes(8, "big"))
        for chunk in chunks:
            self._write(chunk)
        self._answer()

    def _examine(self) -> bool:
        """Check the host's compatibility, and return whether it has the minimal interpreter."""
        questions = [
            f"$({{ {question}; }} 2>&1 || echo FAILED) '|'" for question in compatibility.QUESTIONS
        ]
        *answers, has_starter = self._ask(
            '(umask 077; mkdir -p "$cache"); set -f; echo',
            """run -c 'import ctypes' </dev/null >/dev/null 2>&1 || rm -rf "$starter" """,
            f'echo {login.GREETING} {" ".join(questions)} $([ -d "$starter" ] && echo yes)',
        ).split("|")
        # musl's ldd prints its name and then fails.
        answers = [
            "" if "FAILED" in answer and "musl" not in answer else answer.strip()
            for answer in answers
        ]
        machine = compatibility.Machine(*answers)
        is_strict = self._settings.check_hosts
        # The user can disable these checks: the script may not load the files that need a newer
        # glibc, and a container may provide compatibility libraries for an old driver.
        glibc = self._bundle.glibc if is_strict else ((), "")
        may_use_gpus = is_strict and self._settings.devices != ["cpu"]
        if obstacle := machine.why_unfit(glibc, may_use_gpus=may_use_gpus):
            raise compatibility.incompatibility_error(self._name, *obstacle)
        # A conda environment may include its own compiler.
        brings_one = any(
            path.endswith(("/bin/gcc", "-gcc", "/bin/clang")) for path in self._bundle.files
        )
        if machine.has_gpu and not (machine.compiler or brings_one):
            self.lacks_compiler = not triton_module.will_fit(machine.libc)
        # If the host has the minimal interpreter, it may also have most other files, so the
        # receiver checks the disk space instead.
        files = *self._bundle.files.values(), *self._bundle.starter.values()
        if not has_starter and (size := sum(file[0] for _, file in files)) > machine.free_bytes:
            raise compatibility.too_full(self._name, machine.free_bytes, size)
        return bool(has_starter)

    def _send_starter(self) -> None:
        """Upload the minimal interpreter with tar, and rename it into place once it is complete."""
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w", format=tarfile.GNU_FORMAT) as tar:
            for path, (source, file) in self._bundle.starter.items():
                member = tarfile.TarInfo(path)
                member.size, member.mode = file[0], 0o755
                tar.addfile(member, io.BytesIO(b"".join(_chunks(source, file, 0))))
            # Python finds its prefix by looking for this directory.
            library = os.path.realpath(Path(os.__file__).parent)
            tar.addfile(tarfile.TarInfo(f"{ROOT}{library}/lib-dynload/empty"))
            tar.addfile(tarfile.TarInfo("whole"))
        self._ask(
            f'new="$starter.{uuid.uuid4().hex}"; trap "" HUP PIPE; echo {login.GREETING}',
            'said=$({ mkdir "$new" && tar -xmof - -C "$new" && [ -e "$new/whole" ] &&',
            '{ [ -d "$starter" ] || mv "$new" "$starter"; }; } 2>&1) && said=done',
            f'rm -rf "$new" "$starter/${{new##*/}}"; echo {login.GREETING} $said; exit',
        )
        with suppress(BrokenPipeError):
            self._connection.write(archive.getvalue(), _WORK_SECONDS)
        self._connection.end_input()
        if (said := self._connection.answer(_WORK_SECONDS)) != "done":
            raise self._failure(said[:200])

    def _send(self, count: Callable[[int], None]) -> None:
        self._write(COMPRESSED if self._level else PLAIN)
        if (answer := self._answer()) == ["waiting"]:
            self._say(
                f"waiting for another upload of the Python environment to {self._name} to finish"
            )
        while answer == ["waiting"]:
            answer = self._answer()
        self._read_missing(answer[1])
        waiting, encode = bytearray(), _compressor(self._level) if self._level else bytes

        def flush() -> None:
            self._write(encode(waiting) if waiting else b"")
            count(len(waiting))
            self._moved_at = time.monotonic() if waiting else self._moved_at
            waiting.clear()

        for path, file, have in self._missing:
            for chunk in _chunks(path, file, have):
                waiting += chunk
                if len(waiting) >= _CHUNK_BYTES:
                    flush()
        flush()
        self._answer()
        self._connection.close()

    def _write(self, data: bytes) -> None:
        try:
            self._connection.write(data, _WORK_SECONDS)
        except BrokenPipeError:
            # If the receiver has failed, its last reply contains the error.
            self._answer()
            raise LostHostError(self._connection.why_closed) from None

    def _answer(self) -> list[Any]:
        return self._checked(self._connection.answer(_WORK_SECONDS))

    def _checked(self, text: str) -> list[Any]:
        """Decode a reply from the receiver script, and raise a UserError if the script failed."""
        if not text.startswith('["'):
            raise compatibility.incompatibility_error(
                self._name, text[-200:] or "Python was killed"
            )
        kind, *fields = answer = json.loads(text)
        if kind == "full":
            raise compatibility.too_full(self._name, *fields)
        if kind == "unfit":
            raise compatibility.incompatibility_error(self._name, *fields)
        if kind == "error":
            raise self._failure(*fields)
        return list(answer)

    def _failure(self, why: str) -> UserError:
        if (advised := with_advice(why)) != why:
            return UserError(f"{self._name}: {advised}")
        return UserError(
            f"could not copy the Python environment to {self._name} ({why}). Check "
            "~/.cache/arignote on that host. If its disk is full, you can make it a symlink to "
            "another disk."
        )

    def _say(self, line: str) -> None:
        if not self._is_closed:
            self._events.put(Event(self._name, Said(line)))


def _compressor(level: int) -> Callable[[bytearray], bytes]:
    """Return a function that compresses each chunk of a stream, and holds nothing back."""
    from compression.zstd import ZstdCompressor

    stream = ZstdCompressor(level)
    return lambda chunk: stream.compress(chunk, ZstdCompressor.FLUSH_BLOCK)


def _chunks(path: str, file: File, start: int) -> Iterator[bytes]:
    """Yield a file's bytes from offset `start`, or raise a ChangedError if the file changed."""
    try:
        with open(path, "rb", 0) as source:  # noqa: PTH123
            source.seek(start)
            while start < file[0]:
                chunk = source.read(min(file[0] - start, _CHUNK_BYTES))
                if not chunk or version_in(os.fstat(source.fileno())) != file:
                    raise ChangedError(path)
                start += len(chunk)
                yield chunk
    except OSError:
        raise ChangedError(path) from None
