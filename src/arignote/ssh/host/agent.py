"""The agent of one host: it answers the launcher's requests, and ends when the launcher is gone."""

from __future__ import annotations

import faulthandler
import os
import queue
import signal
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NoReturn

from arignote.base.errors import UserError, require_linux
from arignote.ssh import facts
from arignote.ssh.channel import Channel, Kind, message_in
from arignote.ssh.files.transfer import Receiver
from arignote.ssh.host import ports
from arignote.ssh.host.files import Files
from arignote.ssh.host.process_tree import adopt_orphans, end_descendants
from arignote.ssh.host.torchrun import Torchrun
from arignote.ssh.host.usual_names import UsualNames
from arignote.ssh.python import triton_module


class Agent:
    """The agent serves the launcher's requests one after the other, in the main thread."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._requests: queue.SimpleQueue[bytes] = queue.SimpleQueue()
        self._files, self._port = Files(channel), ports.Port()
        self._transfer, self._torchrun = Receiver(channel), Torchrun(channel, self._files)
        self._usual_names = UsualNames()
        self._handlers: dict[str, Callable[..., Any]] = {
            "facts": facts.collect,
            "use_triton_module": triton_module.use,
            "exists": lambda path: os.path.lexists(path),
            "clock": time.time,
            "enter": os.chdir,
            **self._files.handlers,
            "link_names": self._usual_names.link,
            "begin_transfer": self._transfer.begin,
            "end_transfer": self._transfer.end,
            "reserve_port": self._port.reserve,
            "listen": self._port.listen,
            "stop_listening": self._port.stop_listening,
            "dial": ports.dial,
            "is_exposed": ports.is_exposed,
            "warm_up": self._torchrun.warm_up,
            "can_start": self._torchrun.can_start,
            "start": self._torchrun.start,
            "signal": self._torchrun.signal,
            "resize": self._torchrun.resize,
            "stop": self._torchrun.stop,
        }

    def serve(self) -> NoReturn:
        """Answer requests until the launcher is gone."""
        # Without one of its threads, the agent would keep the launcher waiting forever.
        threading.excepthook = lambda failed: self._crash(failed.exc_value)
        threading.Thread(target=self._read, daemon=True).start()
        try:
            self._usual_names.remove()
            while True:
                name, fields = message_in(self._next_request())
                try:
                    self._channel.tell("answer", value=self._handlers[name](**fields))
                except (OSError, UserError) as error:
                    self._channel.tell("answer", error=str(error))
        except Exception as error:
            self._crash(error)
        finally:
            self._clean_up()

    def _next_request(self) -> bytes:
        # Linux may give SIGTERM to another thread, and Python only handles it when this one wakes.
        while True:
            with suppress(queue.Empty):
                return self._requests.get(timeout=0.5)

    def _read(self) -> NoReturn:
        # The main thread may be blocked, as by a dead connection, so this one ends the process.
        for kind, data in self._channel.frames():
            if kind is Kind.TRANSFER:
                self._transfer.receive(data)
            elif kind is Kind.FILES:
                self._files.calls.receive(data)
            elif kind is Kind.KEYBOARD:
                self._torchrun.type(data)
            else:
                self._requests.put(data)
        self._exit(0)

    def _crash(self, error: BaseException | None) -> NoReturn:
        """Print the traceback, which the launcher shows, and end the agent."""
        with suppress(OSError):
            os.write(2, "".join(traceback.format_exception(error)).encode(errors="replace"))
        self._exit(1)

    def _exit(self, code: int) -> NoReturn:
        with suppress(Exception):
            self._clean_up()
        os._exit(code)

    def _clean_up(self) -> None:
        # The launcher must not take the processes that we now kill for the cause of the end.
        self._channel.close()
        end_descendants()
        self._torchrun.remove_folder()
        self._files.close()
        self._usual_names.remove()


def main() -> NoReturn:
    """Serve the launcher at the other end of stdin and stdout."""
    source, target = os.fdopen(os.dup(0), "rb", 0), os.fdopen(os.dup(1), "wb", 0)
    # Nothing else may read from the channel or print into it.
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _leave)
    faulthandler.enable()
    channel = Channel(source, target)
    try:
        require_linux("leave it out of --hosts")
    except UserError as error:
        for _ in channel.frames():
            channel.tell("answer", error=str(error))
        raise SystemExit(error.exit_code) from None
    adopt_orphans()
    Agent(channel).serve()


def _leave(number: int, _: object) -> NoReturn:
    # The launcher sends SIGTERM when the channel has closed, which must not end the clean-up.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    raise SystemExit(128 + number)
