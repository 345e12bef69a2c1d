"""The agent's entry point: a helper process on each host that serves the launcher's requests.

When the launcher disconnects, the agent kills the processes that it started and exits.
"""

from __future__ import annotations

import faulthandler
import os
import platform
import queue
import signal
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NoReturn

from arignote.base.errors import UserError, require_linux
from arignote.ssh.channel import Channel, Kind
from arignote.ssh.files.transfer import Receiver
from arignote.ssh.host import ports
from arignote.ssh.host.files import Files
from arignote.ssh.host.machine import Machine
from arignote.ssh.host.process import Process
from arignote.ssh.host.process_tree import adopt_orphans, end_descendants
from arignote.ssh.host.torchrun import Torchrun
from arignote.ssh.protocol import agent as protocol
from arignote.ssh.protocol import events
from arignote.ssh.rpc.calls import Calls
from arignote.ssh.rpc.interfaces import Server


class Agent:
    """The RPC server on each host, which dispatches the launcher's requests to their handlers."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._calls = Calls(partial(channel.send, Kind.CALL), "the launcher")
        # Transferring a checkpoint may take hours, and the launcher enforces its own timeouts.
        self._calls.has_deadline = False
        self._calls.servers[""] = Server[protocol.Agent](protocol.Agent, self)
        self.host, self.port, self.transfer = Machine(), ports.Port(), Receiver(channel)
        self.process = Process(channel)
        self.mirrors = Files(self._calls, self._give_up)
        self.outside, self.results = self.mirrors.outside, self.mirrors.results
        self.torchrun = Torchrun(self._tell, self.mirrors, self.port)

    def serve(self) -> NoReturn:
        """Handle requests one at a time until the launcher disconnects."""
        # Without one of its threads, the agent would keep the launcher waiting forever.
        threading.excepthook = lambda failed: self._crash(failed.exc_value)
        threading.Thread(target=self._read, daemon=True).start()
        try:
            self.host.copy_symlinks.remove()
            while True:
                self._next_request()()
        except Exception as error:
            self._crash(error)
        finally:
            self._clean_up()

    def _next_request(self) -> Callable[[], None]:
        # Linux may give SIGTERM to another thread, and Python only handles it when this one wakes.
        while True:
            with suppress(queue.Empty):
                return self._calls.turns.get(timeout=0.5)

    def _read(self) -> NoReturn:
        # The main thread may be blocked on a dead connection, so this thread exits the process.
        for kind, data in self._channel.frames():
            if kind is Kind.TRANSFER:
                self.transfer.receive(data)
            elif kind is Kind.KEYBOARD:
                self.torchrun.type(data)
            else:
                self._calls.receive(data)
        self._exit(0)

    def _tell(self, news: events.News) -> None:
        self._channel.send(Kind.EVENT, events.encode(news))

    def _give_up(self, mirror: Path) -> None:
        """Report that the host's copy of a directory was deleted, and shut down the agent."""
        line = (
            f"the remote copy {mirror} on {platform.node()} was deleted during the run. Your local "
            "directory is not affected."
        )
        self._tell(events.Said(line))
        # Clean up in the main thread, because the caller holds a lock that the cleanup needs.
        self._channel.close()
        os.kill(os.getpid(), signal.SIGTERM)

    def _crash(self, error: BaseException | None) -> NoReturn:
        """Print the traceback for the launcher to show, and exit with code 1."""
        with suppress(OSError):
            os.write(2, "".join(traceback.format_exception(error)).encode(errors="replace"))
        self._exit(1)

    def _exit(self, code: int) -> NoReturn:
        with suppress(Exception):
            self._clean_up()
        os._exit(code)

    def _clean_up(self) -> None:
        # Close the channel first, or the launcher would blame the processes that we now kill.
        self._channel.close()
        end_descendants()
        self.torchrun.remove_folder()
        self.mirrors.end_services()
        self.results.symlinks.remove()
        self.host.copy_symlinks.remove()
        self.process.end_tunnels()


def main() -> NoReturn:
    """Run the agent, communicating with the launcher over stdin and stdout."""
    source, target = os.fdopen(os.dup(0), "rb", 0), os.fdopen(os.dup(1), "wb", 0)
    # Nothing else may read from the channel or print into it.
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _leave)
    faulthandler.enable()
    channel = Channel(source, target)
    try:
        require_linux("Remove this host from the --hosts option.")
    except UserError as error:
        refusing = Calls(partial(channel.send, Kind.CALL), "the launcher")
        refusing.refusal = str(error)
        for _, data in channel.frames():
            refusing.receive(data)
        raise SystemExit(error.exit_code) from None
    adopt_orphans()
    Agent(channel).serve()


def _leave(number: int, _: object) -> NoReturn:
    # The launcher sends SIGTERM after closing the channel, which must not interrupt the cleanup.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    raise SystemExit(128 + number)
