"""Use plain sockets to test whether workers can reach the addresses that Gloo or NCCL would use.

Those libraries take minutes to time out and cannot be interrupted. This test takes seconds.
"""

from __future__ import annotations

import socket
import threading
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict
from typing import Any

from arignote.comm.interfaces import Endpoint, likely_cause

CONNECT_SECONDS = 5.0
"""Linux retransmits a lost SYN after 1 s and 3 s, so this tolerates two lost packets."""
_LOOK_SECONDS = 0.02
_MOST_THREADS = 256

Gather = Callable[[str, Any], list[Any]]
"""All-gathers a JSON value under a given name, like `Members.gather`."""


def unreachable(
    own: Sequence[Endpoint],
    rank: int,
    gather: Gather,
    dials: Callable[[Endpoint], bool] = lambda _: True,
) -> dict[Endpoint, str]:
    """Test the connections between workers, and return an error message per unreachable endpoint.

    All ranks must call this, and all get the same result. If several workers have the same
    endpoints, only the first runs the test, so a single-host run opens no ports.

    Args:
        own: this worker's endpoints. There must be at least one.
        dials: returns whether this worker needs to connect to a given endpoint.
    """
    told = gather("trial/endpoints", [asdict(one) for one in own])
    acting = [worker for worker, its in enumerate(told) if told.index(its) == worker]
    if len(acting) == 1:
        return {}
    with ExitStack() as stack:
        offers = [stack.enter_context(_listening(one)) for one in own if rank in acting]
        targets = [
            offer | {"worker": worker}
            for worker, its in enumerate(gather("trial/ports", offers))
            for offer in its
        ]

        def dial(target: dict[str, Any]) -> str:
            is_other = rank in acting and target["worker"] != rank
            return _dial(target) if is_other and dials(Endpoint(**target["endpoint"])) else ""

        with ThreadPoolExecutor(_MOST_THREADS) as pool:
            causes = gather("trial/causes", list(pool.map(dial, targets)))
    lines = {}
    for number, target in enumerate(targets):
        if failed := [worker for worker in acting if causes[worker][number]]:
            endpoint = Endpoint(**target["endpoint"])
            sources = ", ".join(told[worker][0]["host"] for worker in failed)
            port = f"port {target['place'][1]} of " if "place" in target else ""
            lines[endpoint] = (
                f"{sources} cannot reach {port}{endpoint} ({causes[failed[0]][number]}). "
                f"{likely_cause([endpoint])}"
            )
    return lines


@contextmanager
def _listening(endpoint: Endpoint) -> Iterator[dict[str, Any]]:
    """Listen on a free port of `endpoint`, and yield the details that peers need to connect."""
    offer: dict[str, Any] = {"endpoint": asdict(endpoint), "word": uuid.uuid4().hex}
    address = endpoint.address
    if address.startswith("fe80:"):
        address += f"%{endpoint.interface}"
    try:
        family, _, _, _, place = socket.getaddrinfo(address, 0, type=socket.SOCK_STREAM)[0]
        listener = socket.create_server(place, family=family, backlog=socket.SOMAXCONN)
    except OSError as error:
        yield offer | {"failure": error.strerror or str(error)}
        return
    listener.settimeout(_LOOK_SECONDS)
    ended = threading.Event()

    def answer() -> None:
        while not ended.is_set():
            with suppress(OSError), listener.accept()[0] as connection:
                connection.sendall(offer["word"].encode())

    thread = threading.Thread(target=answer, name="arignote-ports", daemon=True)
    thread.start()
    try:
        yield offer | {"place": list(listener.getsockname())}
    finally:
        ended.set()
        thread.join()
        listener.close()


def _dial(offer: dict[str, Any]) -> str:
    """Connect to another worker's test socket, and return the error message, or "" on success."""
    if "failure" in offer:
        return str(offer["failure"])
    place = tuple(offer["place"])
    word = offer["word"].encode()
    try:
        with socket.socket(socket.AF_INET6 if ":" in place[0] else socket.AF_INET) as connection:
            connection.settimeout(CONNECT_SECONDS)
            connection.connect(place)
            with connection.makefile("rb") as stream:
                answer = stream.read(len(word))
    except OSError as error:
        return error.strerror or str(error)
    # A proxy may accept any connection, and a private address may belong to another machine.
    return "" if answer == word else "a different program answered"
