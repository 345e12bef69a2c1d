"""Parse ARIGNOTE_CONNECT, which selects how hosts connect to each other.

In a run over ssh, every value but `direct` means the gate (`gate/`). For users who start torchrun
themselves, the values select the relay (`relay/`). This module also builds the advice that error
messages give about connection problems.
"""

from __future__ import annotations

import os

from arignote.base.env_vars import CONNECT_VARIABLE, GATE_VARIABLE
from arignote.base.errors import UserError, unknown
from arignote.comm import waiting

AUTO = "auto"
"""The workers connect directly, and fall back to the master port if a connection test fails."""
ONE_PORT = "one-port"
TUNNEL = "tunnel"
"""Like `one-port`, but all sockets listen only on the loopback interface."""
DIRECT = "direct"
GATE = "gate"
"""The mode of the processes that the ssh launcher has put behind a gate. Users cannot set it."""
_MODES = (AUTO, ONE_PORT, TUNNEL, DIRECT)
OR_ONE_PORT = (
    f", or run a PyTorch launcher such as torchrun on every host with {CONNECT_VARIABLE}={ONE_PORT}"
)
"""A suffix for advice about NCCL problems between hosts, which one-port mode avoids."""


def mode() -> str:
    """Return the value of ARIGNOTE_CONNECT, or GATE. Raise a UserError if the value is invalid."""
    value = os.environ.get(CONNECT_VARIABLE) or AUTO
    if value not in _MODES:
        raise UserError(unknown(CONNECT_VARIABLE, value, _MODES))
    return GATE if has_gate() and value != DIRECT else value


def has_gate() -> bool:
    """Return whether this process connects to other hosts through its host's gate."""
    return GATE_VARIABLE in os.environ


def is_forwarding_asked() -> bool:
    """Return whether the traffic between hosts must go through the gate or the relay."""
    return has_gate() or (os.environ.get(CONNECT_VARIABLE) or AUTO) not in (AUTO, DIRECT)


def tunnel_command(host: str, port: int, its_port: int) -> str:
    """Return the ssh command that forwards the local `port` to `its_port` on `host`.

    Before OpenSSH 10.1, sshd only turns Nagle's algorithm off when a command starts. So with
    `ssh -N`, many small messages would wait 40 ms for an acknowledgment. `-n` lets ssh run in the
    background, and `-tt` allocates a terminal so that `sleep` exits together with ssh.
    """
    # Without ServerAliveInterval, ssh keeps a dead tunnel open for hours if it is idle.
    forward = f"-L {port}:localhost:{its_port} {host} -o ServerAliveInterval=30"
    return f"ssh -ntt {forward} sleep infinity"


def tunnel_recipe(host: str, port: int) -> str:
    """Return instructions for connecting to the first host through an ssh tunnel."""
    return (
        f"run `{tunnel_command(host, port, port)}` on the other hosts, then set "
        f"{CONNECT_VARIABLE}={TUNNEL} and pass --master-addr localhost on all hosts"
    )


def way_to(host: str, port: int) -> str:
    """Describe the connection to the master port, for use in an error message."""
    kind = "the tunnel at" if mode() == TUNNEL else "the connection to"
    return f"{kind} {host}, port {port},"


def advice_after_restart() -> str:
    """Return advice for a worker that is missing after a torchrun restart, or an empty string."""
    if os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") == "0":
        return ""
    way = "tunnel" if mode() == TUNNEL else "connection to the master port"
    return (
        f"The {way} has probably been lost on that host, or torchrun has exited there. Restarting "
        "only the workers will not help. Check the connection and torchrun on that host, and then "
        "start torchrun again on all hosts."
    )


def keep_on_loopback() -> None:
    """Behind a gate or a tunnel, restrict Gloo, NCCL and PyTorch RPC to the loopback interface."""
    if not (has_gate() or os.environ.get(CONNECT_VARIABLE) == TUNNEL):
        return
    for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME", "TP_SOCKET_IFNAME"):
        given = os.environ.get(name) or "lo"
        # The gate has already chosen its network by these variables.
        if given != "lo" and not has_gate() and os.environ.get("LOCAL_RANK", "0") == "0":
            waiting.say(
                f"using {name}=lo instead of {given}, because {CONNECT_VARIABLE}={TUNNEL} is set"
            )
        os.environ[name] = "lo"
