"""Connect all hosts to the master port on the first host, directly or through ssh tunnels."""

from __future__ import annotations

import os
import re
import shlex
import socket
import subprocess
import time
import uuid
from collections.abc import Iterable, Sequence
from contextlib import suppress
from ipaddress import ip_address
from itertools import chain
from typing import IO, NamedTuple, cast

from arignote.base import wording
from arignote.base.env_vars import CONNECT_VARIABLE
from arignote.base.errors import UserError
from arignote.base.files import memory_file
from arignote.base.orphans import die_with_parent
from arignote.comm.connect_mode import AUTO, DIRECT, TUNNEL
from arignote.ssh.connection import AgentConnection, LostHostError
from arignote.ssh.host.ports import LOOPBACK, Port
from arignote.ssh.hosts import Hosts
from arignote.ssh.login import destination, ssh_command, ssh_environment
from arignote.ssh.tags import TAG_VARIABLE

_DIRECT_SECONDS = 0.5
"""The timeout for testing a direct connection, which needs two round trips.

Behind a firewall that drops packets, every start takes this much longer.
"""
_ASKED_SECONDS = 5.0
"""The timeout for testing a direct connection if the user has ruled out a tunnel."""
_TRIAL_SECONDS, _TUNNEL_SECONDS = 3.0, 30.0
_IDLE_COMMAND = f"exec env {TAG_VARIABLE}={{}} cat"
"""The remote command of a tunnel's ssh. It exits when ssh closes its input, or is terminated by
the agent with the same tag.

Before OpenSSH 10.1, sshd only turns Nagle's algorithm off when a command starts. So with `ssh -N`,
many small messages would wait 40 ms for an acknowledgment.
"""


class Master(NamedTuple):
    """The address and port at which a host's torchrun reaches the rendezvous store."""

    address: str
    port: int


def is_public(addresses: Iterable[str]) -> bool:
    """Return whether any of these IP addresses is publicly routable."""
    return any(ip_address(address).is_global for address in addresses)


def why_no_open_port(connections: Sequence[AgentConnection], *, meets_over_ipv4: bool) -> str:
    """Return why opening the master port is unsafe (a public IP address), or an empty string.

    Many home routers give each machine a public IPv6 address. It is ignored if ssh uses private
    addresses and the rendezvous uses IPv4, because gloo and NCCL then listen on IPv4 too.
    """
    remote = [connection for connection in connections if connection.is_remote]
    is_at_home = meets_over_ipv4 and all(connection.facts.ssh_addresses for connection in remote)
    owners = [
        (f"{connection.name} has", address)
        for connection in connections
        for address in connection.facts.addresses
        if not (is_at_home and ip_address(address).version == 6)
    ]
    # A cloud VM knows only its private address, but sees ssh connect from a public one.
    owners += [
        (f"ssh to {connection.name} uses", address)
        for connection in connections
        for address in connection.facts.ssh_addresses
    ]
    for host_has, address in owners:
        if is_public([address]):
            return (
                f"{host_has} the public address {address}, where an open port could be reachable "
                "from the internet"
            )
    return ""


def addresses_to_try(first: AgentConnection, other: AgentConnection) -> list[str]:
    """Return the addresses at which `other` may reach the `first` host, in order of preference.

    The address in `--hosts` comes first, followed by the address that the ssh connection uses.
    """
    seen = first.facts.ssh_addresses[1:] if first.is_remote else other.facts.ssh_addresses[:1]
    meant = {name := destination(first.name)}
    # ssh has already resolved a remote host's name, which may be an alias in the ssh config.
    with suppress(OSError, ValueError):
        meant |= (
            set() if first.is_remote else {str(one[4][0]) for one in socket.getaddrinfo(name, 0)}
        )
    named = [address for address in first.facts.addresses if address in meant]
    found = map(ip_address, dict.fromkeys([*named, *seen, *first.facts.addresses]))
    # Link-local IPv6 addresses need a scope ID. Keep IPv4 ones, which a direct cable may use.
    return [
        str(address)
        for address in found
        if not (address.is_loopback or (address.is_link_local and address.version == 6))
    ]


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
    """An ssh process that forwards one port.

    Only the main thread may create a tunnel, because ssh dies with the thread that started it.
    """

    def __init__(self, connection: AgentConnection, option: str, port: int, to_port: int) -> None:
        host = self.host = connection.name
        self._port = port
        self._forward = f"{option}{LOOPBACK}:{port}:{LOOPBACK}:{to_port}"
        self._errors = os.fdopen(memory_file("errors"), "w+b")
        # The user's own port forwardings may fail harmlessly, so we test ours separately.
        options = ["-oExitOnForwardFailure=no", "-oForkAfterAuthentication=no"]
        options += [*options_for_speed(host), self._forward]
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
        """Return ssh's error message if it cannot forward the port, or an empty string."""
        said = os.pread(self._errors.fileno(), 1 << 16, 0).decode(errors="replace").strip()
        if self.has_broken:
            return said.rpartition("\n")[2].strip() or "ssh exited"
        # A banner or a login script may say that something else is prohibited.
        refusals = f"administratively prohibited|failed for listen port {self._port}"
        found = re.search(rf".*({refusals})\b[^\r\n]*", said)
        return found[0] if found else ""

    def close(self) -> None:
        """Stop ssh, and cancel the port forwarding in case a ControlMaster connection holds it."""
        self._process.kill()
        self._process.wait()
        cast("IO[bytes]", self._process.stdin).close()
        self._errors.close()
        with suppress(subprocess.TimeoutExpired):
            command = ssh_command(self.host, "-Ocancel", self._forward)
            quiet = subprocess.DEVNULL
            subprocess.run(command, stdin=quiet, stdout=quiet, stderr=quiet, timeout=3, check=False)


class ConnectionPlan:
    """Chooses and sets up the route to the master port: a direct connection or ssh tunnels.

    Each start or restart of the workers gets a new plan.

    Args:
        asked: the user's value of ARIGNOTE_CONNECT.
        port: the user's master port, or 0 to pick a free port.
    """

    def __init__(self, hosts: Hosts, asked: str, port: int) -> None:
        self._hosts, self._port = hosts, port
        self.mode = asked
        self.masters: dict[str, Master] = {}
        self.tunnels: list[Tunnel] = []
        self.reason = ""
        """Why a tunnel was chosen automatically, or empty if it was not."""
        self.admitted: list[str] = []
        """The client addresses that the relay accepts; empty with a tunnel or without a relay."""
        self._may_have_proxy = False
        self._word = uuid.uuid4().hex
        """A random token that proves that a test connection reached this run's first host."""
        self._between = Port()
        """The local port that joins the tunnels if the first host is remote."""

    def open(self) -> None:
        """Set up a working route to the master port, and store the chosen mode in `self.mode`."""
        first, *others = connections = self._hosts.connections
        # After an outage, a remote sshd may still hold the old tunnel's port, so reserve new ones.
        ports = self._hosts.each(
            lambda connection: connection.agent.port.reserve(
                self._port if connection is first else 0
            )
        )
        if self.mode == AUTO and others:
            self.reason = why_no_open_port(connections, meets_over_ipv4=True)
        if self.mode == AUTO and (self.reason or not others):
            self.mode = TUNNEL
        first.agent.port.listen(self._word, everywhere=self.mode != TUNNEL)
        if self.mode in (AUTO, TUNNEL):
            # Start the tunnels now, so that ssh logs in while we try to connect directly.
            self._open_tunnels(first, others, ports)
        if self.mode != TUNNEL and self._go_directly(first, others, ports[first.name]):
            self.close()
        else:
            self.mode = TUNNEL
            self._hosts.each(self._try_tunnel, [connection.name for connection in others])
        first.agent.port.stop_listening()

    @property
    def may_be_open(self) -> bool:
        """Whether machines outside the run may be able to use the master port."""
        return self.mode == DIRECT or self._may_have_proxy

    def describe(self) -> str:
        """Describe how the workers connect, for the startup message; empty for a single host."""
        connections = self._hosts.connections
        if self.may_be_open:
            alarm = wording.open_to_all(self.masters[connections[0].name].port)
            return f"directly, so {'behind a proxy, ' if self.admitted else ''}{alarm}"
        if self.mode != TUNNEL:
            return "directly"
        if not self.tunnels:
            return ""
        detour = " via the local host" if len(self.tunnels) == len(connections) else ""
        return f"through an ssh tunnel{detour}" + (self.reason and f", because {self.reason}")

    def close(self) -> None:
        """Close all ssh tunnels and release the local port between them."""
        while self.tunnels:
            self.tunnels.pop().close()
        self._between.close()

    def _go_directly(
        self, first: AgentConnection, others: list[AgentConnection], port: int
    ) -> bool:
        # With `auto`, skip the public IPv6 addresses that `why_no_open_port` has ignored.
        addresses = {
            other.name: [
                address
                for address in addresses_to_try(first, other)
                if self.mode != AUTO or not is_public([address])
            ]
            for other in others
        }
        seconds = _DIRECT_SECONDS if self.mode == AUTO else _ASKED_SECONDS
        found = self._hosts.each(
            lambda connection: connection.agent.port.dial(
                addresses[connection.name], port, self._word, seconds
            ),
            [other.name for other in others],
        )
        if missing := [name for name, trial in found.items() if trial is None]:
            if self.mode == AUTO:
                which = f"port {port}" if self._port else "a port and pass it with --master-port"
                self.reason = (
                    f"a firewall or NAT blocks connections from {missing[0]} (on a trusted "
                    f"LAN, you can open {which})"
                )
                return False
            which = (
                "that port in the firewall"
                if self._port
                else "a port in the firewall and pass it with the --master-port option"
            )
            raise UserError(
                f"{missing[0]} cannot reach port {port} on {first.name}, but "
                f"{CONNECT_VARIABLE}={self.mode} requires a direct connection. Unset "
                f"{CONNECT_VARIABLE}, or open {which}."
            )
        reached = {name: trial.address for name, trial in found.items() if trial}
        if self.mode == AUTO and any(":" in address for address in reached.values()):
            self.reason = why_no_open_port([first, *others], meets_over_ipv4=False)
            if self.reason:
                return False
        if self.mode != DIRECT:
            known = [address for host in (first, *others) for address in host.facts.addresses]
            trials = [trial for trial in found.values() if trial]
            self.admitted = sorted({*known, *(trial.source for trial in trials)})
            # Rootless Docker forwards a port so that all connections come from one address.
            self._may_have_proxy = any(
                trial.address not in first.facts.addresses
                and trial.source.removeprefix("::ffff:") not in known
                for trial in trials
            )
        # Behind NAT, the first host does not have the address under which the others reach it.
        tried = chain(reached.values(), *addresses.values())
        own = [one for one in tried if one in first.facts.addresses]
        reached[first.name] = own[0] if own else LOOPBACK
        self.masters = {name: Master(address, port) for name, address in reached.items()}
        return True

    def _open_tunnels(
        self, first: AgentConnection, others: list[AgentConnection], ports: dict[str, int]
    ) -> None:
        here = ports[first.name]
        if first.is_remote and others:
            # The hosts may not reach each other, so their tunnels meet on the launcher's host.
            own = [ports[connection.name] for connection in others if not connection.is_remote]
            here = own[0] if own else self._between.reserve(0)
            self.tunnels.append(Tunnel(first, "-L", here, ports[first.name]))
        for connection in others:
            if connection.is_remote:
                self.tunnels.append(Tunnel(connection, "-R", ports[connection.name], here))
            else:
                ports[connection.name] = here
        self.masters = {name: Master(LOOPBACK, port) for name, port in ports.items()}

    def _try_tunnel(self, connection: AgentConnection) -> None:
        port = self.masters[connection.name].port
        used = [
            tunnel
            for tunnel in self.tunnels
            if tunnel.host in (connection.name, self._hosts.connections[0].name)
        ]
        deadline = time.monotonic() + _TUNNEL_SECONDS
        while not connection.agent.port.dial([LOOPBACK], port, self._word, _TRIAL_SECONDS):
            refused = [tunnel for tunnel in used if tunnel.refusal()]
            if refused or time.monotonic() > deadline:
                tunnel = (refused or used)[-1]
                raise LostHostError(
                    f"could not open an ssh tunnel to {tunnel.host} "
                    f"({tunnel.refusal() or 'no response'}). Its sshd must be configured with "
                    f"`AllowTcpForwarding yes`. Run `ssh {shlex.quote(destination(tunnel.host))} "
                    "sudo sshd -T` to check the setting."
                )
        if connection.agent.port.is_exposed(port):
            raise UserError(
                f"sshd on {connection.name} is configured with `GatewayPorts yes`, which would "
                "expose the ssh tunnel to the whole network. Set GatewayPorts to clientspecified, "
                f"or list {connection.name} first in the --hosts option."
            )
