"""Forward keyboard input and terminal size changes from the launcher to worker 0."""

from __future__ import annotations

import os
import select
from contextlib import suppress

from arignote.launch_common.signals import is_in_background
from arignote.ssh.channel import Kind
from arignote.ssh.console import Terminal
from arignote.ssh.hosts import Hosts


class Keyboard:
    """Polls the launcher's terminal for input and size changes while the workers run."""

    def __init__(self, hosts: Hosts) -> None:
        self._hosts = hosts
        self.terminal = Terminal.find()
        self._is_open = 0 in self.terminal.descriptors

    def pass_on(self) -> None:
        """Forward any new keyboard input or terminal size to worker 0."""
        if not self.terminal.descriptors:
            return
        if (terminal := Terminal.find()).size != self.terminal.size:
            self.terminal = terminal
            self._hosts.ask_living(lambda agent: agent.torchrun.resize(terminal.size))
        with suppress(OSError):
            if self._is_open and not is_in_background(0) and select.select([0], [], [], 0)[0]:
                typed = os.read(0, select.PIPE_BUF)
                self._is_open = bool(typed)
                self._hosts.connections[0].channel.post(Kind.KEYBOARD, typed)
