"""Keep the other users of a host away from the run's loopback ports, without root privileges.

If our own code accepts a connection, it asks the kernel who owns the other end. If PyTorch accepts
it, the listening socket requires a TCP signature instead. A socket filter would need root.
"""

from __future__ import annotations

import os
import socket
import struct
from functools import cache

Place = tuple[str, int]
LOOPBACK = "127.0.0.1"
_NOWHERE = "0.0.0.0", 0
_TCP_MD5SIG_EXT, _HAS_PREFIX = 32, 1
_SIGNATURE = struct.Struct("=H126xBBHi80s")
"""Linux's `tcp_md5sig`: an address, flags, a prefix length, the key's size, a device, the key."""
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _IS_REQUEST = 4, 20, 1
_HEADER = struct.Struct("=IHH8x")
_QUERY = struct.Struct("!BB2xIHH4s12x4s12x4x8s")
"""Linux's `inet_diag_req_v2`: family, protocol, states, ports, addresses and a cookie."""
_REPLY = struct.Struct("=4xH10x6x2s56xII")
"""From the header and `inet_diag_msg`: the type of the reply, the remote port, owner and inode."""
_CREDENTIALS = struct.Struct("=4xI4x")


def _owner(local: Place, remote: Place) -> int | None:
    """Return the user ID of the open TCP socket with these addresses, or None if there is none."""
    ends = local[1], remote[1], socket.inet_aton(local[0]), socket.inet_aton(remote[0])
    query = _QUERY.pack(socket.AF_INET, socket.IPPROTO_TCP, 0xFFFFFFFF, *ends, b"\xff" * 8)
    header = _HEADER.pack(_HEADER.size + len(query), _SOCK_DIAG_BY_FAMILY, _IS_REQUEST)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as kernel:
        kernel.send(header + query)
        kind, port, user, inode = _REPLY.unpack_from(kernel.recv(4096).ljust(_REPLY.size))
    # If the connection is gone, Linux returns a listener. A closed socket has no reliable owner.
    is_found = kind == _SOCK_DIAG_BY_FAMILY and int.from_bytes(port, "big") == remote[1]
    return int(user) if is_found and inode else None


@cache
def knows_owners() -> bool:
    """Return whether the kernel reports who owns a socket."""
    try:
        with socket.create_server((LOOPBACK, 0)) as listener:
            return _owner(listener.getsockname(), _NOWHERE) == os.geteuid()
    except OSError:
        return False


@cache
def has_signatures() -> bool:
    """Return whether the kernel supports TCP signatures. The kernel of WSL may not."""
    try:
        with socket.socket() as trial:
            _sign(trial, b"trial")
    except OSError:
        return False
    return True


def is_own(connection: socket.socket) -> bool:
    """Return whether an accepted loopback connection comes from this user."""
    ends = connection.getpeername(), connection.getsockname()
    return not knows_owners() or _owner(*ends) == os.geteuid()


def is_own_listener(place: Place) -> bool:
    """Return whether a process of this user is listening at `place`."""
    return not knows_owners() or _owner(place, _NOWHERE) == os.geteuid()


def is_own_channel(channel: socket.socket) -> bool:
    """Return whether the other end of a Unix socket belongs to this user."""
    peer = channel.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return _CREDENTIALS.unpack(peer) == (os.geteuid(),)


def require_key(connection: socket.socket, key: bytes) -> None:
    """Make the kernel sign a socket's packets with `key`, and drop all packets without it.

    An empty key ends this. A listening socket passes the key on to its future connections.
    """
    if has_signatures():
        _sign(connection, key)


def _sign(connection: socket.socket, key: bytes) -> None:
    # The prefix 0.0.0.0/0 covers every source address that a local process could choose.
    option = _SIGNATURE.pack(socket.AF_INET, _HAS_PREFIX, 0, len(key), 0, key)
    connection.setsockopt(socket.IPPROTO_TCP, _TCP_MD5SIG_EXT, option)
