"""The agent of one host: it answers the launcher's requests, and ends when the launcher is gone."""

from __future__ import annotations

import os
import queue
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

from arignote.base.errors import UserError
from arignote.ssh.channel import Channel, Kind, message_in
from arignote.ssh.files.mirror import Mirror
from arignote.ssh.files.removals import watch_removals
from arignote.ssh.files.transfer import FarEnd
from arignote.ssh.host import facts, ports
from arignote.ssh.host.family import adopt_orphans, end_descendants
from arignote.ssh.host.torchrun import Torchrun


class Agent:
    """Serves requests one after the other, in the main thread."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._requests: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        self._mirror, self._port = Mirror(), ports.Port()
        self._transfer, self._torchrun = FarEnd(channel), Torchrun(channel, self._mirror)
        self._handlers: dict[str, Callable[..., Any]] = {
            "facts": facts.collect,
            "exists": lambda path: os.path.lexists(path),
            "clock": time.time,
            "enter": os.chdir,
            "watch_removals": self._watch_removals,
            "open_mirror": self._mirror.open,
            "prepare_mirror": self._mirror.prepare,
            "commit_mirror": self._mirror.commit,
            "changes": self._mirror.changes,
            "settle": self._mirror.settle,
            "begin_transfer": self._transfer.begin,
            "end_transfer": self._transfer.end,
            "reserve_port": self._port.reserve,
            "listen": self._port.listen,
            "stop_listening": self._port.stop_listening,
            "dial": ports.dial,
            "is_exposed": ports.is_exposed,
            "warm_up": self._torchrun.warm_up,
            "start": self._torchrun.start,
            "signal": self._torchrun.signal,
            "resize": self._torchrun.resize,
            "stop": self._torchrun.stop,
        }

    def serve(self) -> NoReturn:
        """Answer requests until the launcher is gone."""
        threading.Thread(target=self._read, daemon=True).start()
        try:
            while True:
                name, fields = message_in(self._requests.get())
                try:
                    self._channel.tell("answer", value=self._handlers[name](**fields))
                except (OSError, UserError) as error:
                    self._channel.tell("answer", error=str(error))
        finally:
            self._clean_up()

    def _read(self) -> NoReturn:
        # The main thread may be blocked, as by a dead connection, so this one ends the process.
        try:
            for kind, data in self._channel.frames():
                if kind is Kind.TRANSFER:
                    self._transfer.receive(data)
                elif kind is Kind.KEYBOARD:
                    self._torchrun.type(data)
                else:
                    self._requests.put(data)
        finally:
            with suppress(Exception):
                self._clean_up()
            os._exit(0)

    def _watch_removals(self) -> None:
        watch_removals(Path.cwd(), lambda paths: self._channel.tell("removed", paths=paths))

    def _clean_up(self) -> None:
        end_descendants()
        self._torchrun.remove_folder()


def main() -> NoReturn:
    """Serve the launcher that has stdin and stdout."""
    source, target = os.fdopen(os.dup(0), "rb", 0), os.fdopen(os.dup(1), "wb", 0)
    # Nothing else may read from the channel or print into it.
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _leave)
    adopt_orphans()
    Agent(Channel(source, target)).serve()


def _leave(number: int, _: object) -> NoReturn:
    raise SystemExit(128 + number)
