"""Check whether an unresponsive host's agent process is still running, using a new ssh login."""

from __future__ import annotations

import os
import re
import signal
import subprocess
from contextlib import suppress
from enum import Enum, auto

from arignote.base.files import memory_file
from arignote.ssh import login, tags
from arignote.ssh.protocol.process import Identity


class ProbeResult(Enum):
    """The result of probing an unresponsive host with a new ssh login."""

    ALIVE = auto()
    GONE = auto()
    NO_ANSWER = auto()
    REFUSED = auto()
    """Authentication failed, for example because the original login used a shared connection."""


class Probe:
    """A background ssh login that checks whether the agent process on a host is still running."""

    def __init__(self, host: str, agent: Identity, *, is_remote: bool) -> None:
        self._agent = agent
        # Bypass any shared connection, which would be stalled like the original one.
        ssh = login.ssh_command(host, "-oClearAllForwardings=yes", "-oControlPath=none")
        self._output = os.fdopen(memory_file("output"), "w+b")
        with os.fdopen(memory_file("script"), "w+b") as script:
            script.write(login.stat_script(agent.pid))
            script.seek(0)
            self._process = subprocess.Popen(
                [*ssh, "exec sh"] if is_remote else ["/bin/sh"],
                env=login.ssh_environment(),
                stdin=script,
                stdout=self._output,
                stderr=self._output,
                start_new_session=True,
            )

    def poll(self) -> ProbeResult | None:
        """Return the probe's result, or None if the login is still in progress."""
        has_ended = self._process.poll() is not None
        file = self._output.fileno()
        text = os.pread(file, os.fstat(file).st_size, 0).decode(errors="replace")
        if answer := re.search(f"{login.GREETING}(.*)\n", text):
            return (
                ProbeResult.ALIVE
                if tags.start_in(answer[1]) == self._agent.start
                else ProbeResult.GONE
            )
        if not has_ended:
            return None
        return ProbeResult.REFUSED if re.search(login.REFUSAL, text) else ProbeResult.NO_ANSWER

    def close(self) -> None:
        """Kill the ssh process if it is still running, and discard its output."""
        if self._process.poll() is None:
            # Kill the whole process group, which includes any ssh to a jump host.
            with suppress(OSError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()
        self._output.close()
