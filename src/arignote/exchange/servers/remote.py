"""Message-based parameter servers, which run on dedicated ranks or in a thread of worker 0.

Each server holds a slice of every vector. A worker talks to all servers at once, in chunks: while
one chunk is being sent, another is updated, and a third is read. So both ends only need memory for
WINDOW chunks. Pushes and pulls use the codec; everything else is sent uncompressed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from itertools import zip_longest
from typing import Any

import numpy as np
import torch

from arignote.base.errors import UserError
from arignote.base.jit import load
from arignote.comm.base import Communicator
from arignote.comm.messages import Client, Mailbox, PeerMessage, Reply, RequestServer
from arignote.comm.process_groups import ProcessGroups
from arignote.exchange.base import Codec, cut
from arignote.exchange.servers.base import (
    WHAT,
    ParameterServer,
    Pull,
    Push,
    PushPull,
    ServerSide,
    SharedParameterServer,
)
from arignote.exchange.vector_messages import WireFormat

CHUNK_ELEMENTS = 1 << 20
WINDOW = 4
"""The maximum number of pending chunks between a worker and a server."""
_PUSH_PULL, _READ, _WRITE = range(3)
_START = "the start of the parameter server"


def chunks(part: slice) -> list[slice]:
    """Split a slice of a vector into chunks that are each sent as one message."""
    starts = range(part.start, part.stop, CHUNK_ELEMENTS)
    return [slice(start, min(start + CHUNK_ELEMENTS, part.stop)) for start in starts]


class Shard:
    """One parameter server's shard of a flat parameter vector."""

    def __init__(
        self, elements: int, dtype: torch.dtype, rule: ServerSide, codec: Codec, workers: int
    ) -> None:
        self._rule = rule
        self._format = WireFormat(codec, min(elements, CHUNK_ELEMENTS), dtype)
        rows = torch.zeros(1 + rule.state_rows(workers), elements, dtype=dtype, device="cpu")
        self._chunks = torch.split(rows, CHUNK_ELEMENTS, dim=1)
        self._updates = 0
        self._seen: dict[int, int] = {}
        """For each worker, the value of `_updates` at its last update."""
        self._staleness: dict[int, int] = {}
        """For each worker, the staleness of its current update."""

    def payload_bytes(self, operation: int, chunk: int) -> int:
        """Return the size of a request's payload."""
        if operation == _PUSH_PULL:
            return self._format.size(len(self._chunks[chunk][0]))
        return self._chunks[chunk][0].nbytes if operation == _WRITE else 0

    def handle(self, source: int, numbers: Sequence[float], wire: torch.Tensor | None) -> Reply:
        """Handle a read, write or push-pull request for one chunk, and return the reply.

        Args:
            numbers: the operation and the chunk, then the numbers of the rule, or the row to
                read or write.
            wire: the payload, which the reply overwrites.
        """
        operation, chunk = map(int, numbers[:2])
        rows = self._chunks[chunk]
        if operation == _READ:
            return [], rows[int(numbers[2])].view(torch.uint8)
        assert wire is not None
        if operation == _WRITE:
            rows[int(numbers[2])].view(torch.uint8).copy_(wire)
            return [], None
        if chunk == 0:
            self._staleness[source] = self._updates - self._seen.get(source, 0)
            self._updates += 1
            self._seen[source] = self._updates
        arrays = rows.numpy()
        payload = self._format.decode(wire, arrays.shape[1])

        def round_trip() -> None:
            self._format.encode(payload, wire)
            self._format.decode(wire, len(payload))

        staleness = self._staleness[source]
        self._rule.server_update(
            payload,
            arrays[0],
            arrays[1:],
            numbers[2:],
            staleness,
            None if self._format.lossless else round_trip,
        )
        self._format.encode(payload, wire)
        return [staleness], wire


class RemoteParameterServer(ParameterServer):
    """A worker's client for one parameter vector that is sharded across the parameter servers.

    Args:
        number: index of the vector.
        vector: a tensor with the length and dtype of the vector.
    """

    def __init__(
        self, client: Client, servers: int, number: int, vector: torch.Tensor, codec: Codec
    ) -> None:
        self._client, self._number, self._window = client, number, WINDOW * servers
        elements = vector.numel()
        self._elements, self._dtype = elements, vector.dtype
        self._format = WireFormat(codec, min(elements, CHUNK_ELEMENTS), vector.dtype)
        rounds = zip_longest(*(chunks(part) for part in cut(elements, servers)))
        self._chunks = [
            (server, chunk, place)
            for chunk, places in enumerate(rounds)
            for server, place in enumerate(places)
            if place is not None
        ]

    def push_pull(
        self,
        numbers: Sequence[float],
        push: Push,
        pull: Pull,
        what: str,
        fused: Pull | None = None,
    ) -> PushPull:
        codec, box, wire_bytes = self._format, self._client.box, 0

        def send(place: slice) -> tuple[torch.Tensor, torch.Tensor]:
            nonlocal wire_bytes
            values = push(place)
            reply = box.buffer(codec.size(len(values)))
            wire_bytes += 2 * len(reply)
            if codec.lossless:
                return torch.from_numpy(values).view(torch.uint8), reply
            codec.encode(values, wire := box.buffer(len(reply)))
            return wire, reply

        def receive(place: slice, sent: torch.Tensor, reply: torch.Tensor) -> None:
            pull(place, codec.decode(reply, place.stop - place.start))
            box.recycle(reply)
            if not codec.lossless:
                box.recycle(sent)

        replies = self._transfer(_PUSH_PULL, numbers, what, send, receive)
        load = max(reply[0] for reply in replies.values())
        return PushPull(int(replies[0][1]), wire_bytes, load)

    def read(self, row: int = 0) -> torch.Tensor:
        out = torch.empty(self._elements, dtype=self._dtype, device="cpu")
        self._transfer(_READ, [row], WHAT, lambda place: (None, out[place].view(torch.uint8)))
        return out

    def write(self, values: torch.Tensor, row: int = 0) -> None:
        self._transfer(_WRITE, [row], WHAT, lambda place: (values[place].view(torch.uint8), None))

    def close(self) -> None:
        if self._number == 0:
            # All vectors share the connection.
            self._client.close(WHAT)

    def _transfer(
        self,
        operation: int,
        numbers: Sequence[float],
        what: str,
        send: Callable[[slice], tuple[torch.Tensor | None, torch.Tensor | None]],
        receive: Callable[[slice, Any, Any], None] = lambda place, sent, reply: None,
    ) -> dict[int, list[float]]:
        """Send one pipelined request per chunk, and return the last reply header of each server.

        Args:
            send: returns the payload of a request, and a buffer for the reply.
            receive: called with both when the reply has arrived.
        """
        pending: deque[tuple[int, slice, torch.Tensor | None, PeerMessage]] = deque()
        replies: dict[int, list[float]] = {}

        def finish() -> None:
            server, place, payload, message = pending.popleft()
            replies[server] = self._client.finish(message, what)
            receive(place, payload, message.payload)

        for server, chunk, place in self._chunks:
            if len(pending) == self._window:
                finish()
            payload, reply = send(place)
            header = [self._number, operation, chunk, *numbers]
            message = self._client.request(server, header, payload, reply)
            pending.append((server, place, payload, message))
        while pending:
            finish()
        return replies


type _Sizes = Sequence[tuple[int, str]]
"""The number of elements and the dtype of each vector."""


def open_parameter_servers(
    groups: ProcessGroups,
    vectors: Sequence[torch.Tensor],
    description: Any,
    rule: ServerSide,
    codec: Codec,
) -> list[ParameterServer]:
    """Create a zero-initialized parameter server for each vector. All ranks must call this.

    The vectors must be float32 or float64 and on the CPU. On one host without dedicated servers,
    the weights are in shared memory.

    Args:
        description: tells the servers which rule to load; any JSON value.

    Raises:
        UserError: there are more servers than elements, or a lossy codec for shared memory.
    """
    sizes = [(vector.numel(), str(vector.dtype).removeprefix("torch.")) for vector in vectors]
    load(rule.loops, [np.dtype(name) for _, name in sizes])
    if not groups.servers and groups.one_host:
        if not codec.lossless:
            raise UserError(
                f"the codec {codec.name} has no benefit here, because the workers access the "
                "weights through shared memory. Remove the codec, or start a parameter server "
                "with --servers 1."
            )
        return [
            SharedParameterServer(groups.workers, vector.numel(), vector.dtype, rule)
            for vector in vectors
        ]
    setup = {"rule": description, "codec": codec.name, "sizes": sizes}
    groups.whole.allgather_object(setup, _START)
    comm = _connect(groups, sizes)
    ranks, local = list(range(groups.workers.size, comm.size)) or [0], None
    if not groups.servers and comm.rank == 0:
        local = _server(groups, comm, sizes, rule, codec)
        local.start()
    client = Client(Mailbox(comm), ranks, local)
    return [
        RemoteParameterServer(client, len(ranks), number, vector, codec)
        for number, vector in enumerate(vectors)
    ]


def serve(groups: ProcessGroups, find: Callable[[Any, str], tuple[ServerSide, Codec]]) -> None:
    """Run a dedicated parameter server until the last worker has disconnected.

    All server ranks must call this while the workers call `open_parameter_servers`.

    Args:
        find: returns the rule and the codec, given the rule's description and the codec's name.

    Raises:
        UserError: see `open_parameter_servers`.
    """
    setup = groups.whole.allgather_object(None, _START)[0]
    rule, codec = find(setup["rule"], setup["codec"])
    load(rule.loops, [np.dtype(name) for _, name in setup["sizes"]])
    comm = _connect(groups, setup["sizes"])
    _server(groups, comm, setup["sizes"], rule, codec).run()


def _connect(groups: ProcessGroups, sizes: _Sizes) -> Communicator:
    """Create a separate communicator over all ranks for parameter server traffic."""
    least = min(elements for elements, _ in sizes)
    if groups.servers > least:
        raise UserError(
            f"cannot split a tensor of {least} elements across {groups.servers} parameter servers. "
            f"Pass --servers {least} or a smaller number."
        )
    comm = groups.whole.split(0)
    comm.yield_when_idle = comm.oversubscribed
    return comm


def _server(
    groups: ProcessGroups, comm: Communicator, sizes: _Sizes, rule: ServerSide, codec: Codec
) -> RequestServer:
    """Create this rank's server, with its slice of every vector."""
    workers = comm.size - groups.servers
    # Without dedicated servers, worker 0 is the only one.
    own, servers = (comm.rank - workers, groups.servers) if groups.servers else (0, 1)
    shards = []
    for elements, dtype in sizes:
        part = cut(elements, servers)[own]
        shards.append(Shard(part.stop - part.start, getattr(torch, dtype), rule, codec, workers))

    def payload_bytes(source: int, numbers: Sequence[float]) -> int:
        number, operation, chunk = map(int, numbers[:3])
        return shards[number].payload_bytes(operation, chunk)

    def handle(source: int, numbers: Sequence[float], payload: torch.Tensor | None) -> Reply:
        return shards[int(numbers[0])].handle(source, numbers[1:], payload)

    return RequestServer(Mailbox(comm, payload_bytes), handle, clients=comm.size - servers)
