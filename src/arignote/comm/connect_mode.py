"""The values of ARIGNOTE_CONNECT, which says how workers without MPI reach the other hosts."""

from __future__ import annotations

import os

from arignote.base.env_vars import CONNECT_VARIABLE
from arignote.base.errors import UserError, unknown
from arignote.comm import waiting

AUTO = "auto"
"""The workers connect directly, or through the master port if a trial of that fails."""
ONE_PORT = "one-port"
TUNNEL = "tunnel"
"""As `one-port`, and everything listens on loopback only."""
DIRECT = "direct"
_MODES = (AUTO, ONE_PORT, TUNNEL, DIRECT)
OR_ONE_PORT = (
    f", or run a PyTorch launcher such as torchrun on every host with {CONNECT_VARIABLE}={ONE_PORT}"
)
"""The end of an advice about NCCL between hosts, which a forwarded run does not need."""


def mode() -> str:
    """Return the variable's value; raise a UserError if it is unknown."""
    value = os.environ.get(CONNECT_VARIABLE) or AUTO
    if value not in _MODES:
        raise UserError(unknown(CONNECT_VARIABLE, value, _MODES))
    return value


def is_forwarding_asked() -> bool:
    """Return whether the user does not want direct connections. A misspelled value counts too."""
    return (os.environ.get(CONNECT_VARIABLE) or AUTO) not in (AUTO, DIRECT)


def tunnel_command(host: str, port: int, its_port: int) -> str:
    """Return the command that leads `port` to a port of `host`.

    Before OpenSSH 10.1, sshd only turns Nagle's algorithm off when a command starts. So with
    `ssh -N`, many small messages would wait 40 ms for an acknowledgment. `-n` lets ssh run in the
    background, and the terminal of `-tt` ends `sleep` together with ssh.
    """
    # Without the option, ssh keeps a dead tunnel open for hours if it is idle.
    forward = f"-L {port}:localhost:{its_port} {host} -o ServerAliveInterval=30"
    return f"ssh -ntt {forward} sleep infinity"


def tunnel_recipe(host: str, port: int) -> str:
    """Return how to reach the first host through ssh."""
    return (
        f"run `{tunnel_command(host, port, port)}` on the other hosts, then set "
        f"{CONNECT_VARIABLE}={TUNNEL} and pass --master-addr localhost on all hosts"
    )


def way_to(host: str, port: int) -> str:
    """Return the name of the connection to the master port, as the subject of a sentence."""
    kind = "the tunnel at" if mode() == TUNNEL else "the connection to"
    return f"{kind} {host}, port {port},"


def advice_after_restart() -> str:
    """Return why a worker that has been there does not come back; empty before any restart."""
    if os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") == "0":
        return ""
    way = "tunnel" if mode() == TUNNEL else "connection to the master port"
    return (
        f"The {way} has probably been lost on that host, or torchrun has exited there. Restarting "
        "only the workers will not help. Check the connection and torchrun on that host, and then "
        "start torchrun again on all hosts."
    )


def keep_on_loopback() -> None:
    """With `tunnel`, let gloo, NCCL and torch's RPC listen only on loopback."""
    if os.environ.get(CONNECT_VARIABLE) != TUNNEL:
        return
    for name in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME", "TP_SOCKET_IFNAME"):
        given = os.environ.get(name) or "lo"
        if given != "lo" and os.environ.get("LOCAL_RANK", "0") == "0":
            waiting.say(
                f"using {name}=lo instead of {given}, because {CONNECT_VARIABLE}={TUNNEL} is set"
            )
        os.environ[name] = "lo"
