"""The ssh tunnels between hosts that cannot reach each other's gate (see `routes.py`)."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from typing import IO, NamedTuple, cast

from arignote.base.files import memory_file
from arignote.base.orphans import die_with_parent
from arignote.comm.gate.users import LOOPBACK
from arignote.ssh.connection import AgentConnection
from arignote.ssh.login import ssh_command, ssh_environment
from arignote.ssh.tags import TAG_VARIABLE

_IDLE_COMMAND = f"exec env {TAG_VARIABLE}={{}} cat"
"""The remote command of a tunnel's ssh. It exits when ssh closes its input, or is terminated by
the agent with the same tag.

Before OpenSSH 10.1, sshd only turns Nagle's algorithm off when a command starts. So with `ssh -N`,
many small messages would wait 40 ms for an acknowledgment.
"""


class Forward(NamedTuple):
    """A port forwarding between two loopback ports, with ssh's option `-L` or `-R`."""

    option: str
    port: int
    to_port: int

    def __str__(self) -> str:
        return f"{self.option}{LOOPBACK}:{self.port}:{LOOPBACK}:{self.to_port}"


def options_for_speed(host: str) -> list[str]:
    """Return the ssh options that minimize the CPU cost of tunneling the workers' traffic.

    AES-GCM takes about half the time of ssh's first choice, ChaCha20. We only change the order of
    the ciphers that the user's configuration allows.
    """
    options = ["-oCompression=no"]
    with suppress(subprocess.TimeoutExpired):
        command = ssh_command(host, "-G")
        said = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=3, check=False
        )
        if found := re.search(
            r"^ciphers (\S+)", said.stdout.decode(errors="replace"), re.MULTILINE
        ):
            ciphers = sorted(found[1].split(","), key=lambda name: "-gcm@" not in name)
            options.append(f"-oCiphers={','.join(ciphers)}")
    return options


class Tunnel:
    """An ssh process that forwards ports to and from one host.

    Only the main thread may create a tunnel, because ssh dies with the thread that started it.
    """

    def __init__(self, connection: AgentConnection, forwards: Sequence[Forward]) -> None:
        host = self.host = connection.name
        self._forwards = forwards
        self._errors = os.fdopen(memory_file("errors"), "w+b")
        # The user's own port forwardings may fail harmlessly, so we test ours separately.
        options = ["-oExitOnForwardFailure=no", "-oForkAfterAuthentication=no"]
        options += [*options_for_speed(host), *map(str, forwards)]
        # OpenSSH before 8.7 does not know ForkAfterAuthentication. Only the first IgnoreUnknown
        # counts, so it must also cover the user's options, such as UseKeychain on macOS.
        ssh = ssh_command(
            host, "-oIgnoreUnknown=*", *options, patience_seconds=connection.patience_seconds
        )
        self._process = subprocess.Popen(
            [*ssh, _IDLE_COMMAND.format(connection.tag)],
            env=ssh_environment(),
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=self._errors,
            start_new_session=True,
            preexec_fn=die_with_parent,
        )

    @property
    def has_broken(self) -> bool:
        """Whether ssh has failed.

        Exit code 0 is not a failure, because a shared connection may still forward the port.
        """
        return bool(self._process.poll())

    def refusal(self) -> str:
        """Return ssh's error message if it cannot forward a port, or an empty string."""
        said = os.pread(self._errors.fileno(), 1 << 16, 0).decode(errors="replace").strip()
        if self.has_broken:
            return said.rpartition("\n")[2].strip() or "ssh exited"
        # A banner or a login script may say that something else is prohibited.
        ports = "|".join(str(forward.port) for forward in self._forwards)
        refusals = f"administratively prohibited|failed for listen port ({ports})"
        found = re.search(rf".*({refusals})\b[^\r\n]*", said)
        return found[0] if found else ""

    def close(self) -> None:
        """Stop ssh, and cancel the port forwarding in case a ControlMaster connection holds it."""
        self._process.kill()
        self._process.wait()
        cast("IO[bytes]", self._process.stdin).close()
        self._errors.close()
        with suppress(subprocess.TimeoutExpired):
            command = ssh_command(self.host, "-Ocancel", *map(str, self._forwards))
            quiet = subprocess.DEVNULL
            subprocess.run(command, stdin=quiet, stdout=quiet, stderr=quiet, timeout=3, check=False)
