"""The Gloo communicator for process groups whose traffic goes through the gate or the relay."""

from __future__ import annotations

import json
import struct
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from arignote.base.errors import UserError
from arignote.comm.base import Peer, Request
from arignote.comm.diagnosis import checksum
from arignote.comm.gloo import GlooCommunicator
from arignote.comm.gloo_messages import CHECK_SECONDS, SHORT_BYTES, Bytes, Messages
from arignote.comm.group import GroupCommunicator

_MAILBOX_TAG = (1 << 15) - 1
_OBJECT_TAG = _MAILBOX_TAG - 1
_HEAD_TAG = _MAILBOX_TAG - 2
_REST_TAGS = range(1 << 14, _HEAD_TAG)
"""The message length selects a tag, because Gloo aborts if a message exceeds the receive buffer."""
_HEAD_BYTES = 1 << 20
"""The first bytes of a message (its head) can be sent without waiting for the receiver. This is the
total size of the heads for all other hosts. At 300 Mbit/s, it covers a latency of 28 ms."""
_OPEN_HEADS = 16
"""The number of receives posted in advance, which exceeds the usual number of gradient buckets."""
_HEADER = struct.Struct("<i?")
"""The header of a mailbox message: the script's tag, and whether it only announces a receive."""
_LOOK_SECONDS = 0.02


class GlooGroup(GroupCommunicator, GlooCommunicator):
    """A Gloo communicator with the extra operations that a PyTorch process group needs."""

    is_forwarded = True
    seconds_for_files = 0.0
    """The timeout of the process group already includes the time for fetching files."""

    def __init__(
        self,
        messages: Messages,
        rank: int,
        peers: tuple[Peer, ...],
        numbers: Sequence[int],
        timeout_seconds: float,
    ) -> None:
        super().__init__(messages, rank, peers, numbers, timeout_seconds)
        self.mailbox = _Mailbox(self)
        self._heads: dict[int, deque[tuple[Request, Bytes]]] = defaultdict(deque)

    def send(self, buffer: torch.Tensor | Bytes, to: int, tag: int) -> Request:
        data = buffer if isinstance(buffer, np.ndarray) else _memory(buffer)
        return GlooCommunicator.send(self, data, to, tag)

    def receive(self, buffer: torch.Tensor | Bytes, source: int, tag: int) -> Request:
        data = buffer if isinstance(buffer, np.ndarray) else _memory(buffer)
        return GlooCommunicator.receive(self, data, source, tag)

    def gather_bytes(self, own: bytes, what: str) -> bytes:
        return self.start_gather(own, what)()

    def start_gather(self, own: bytes, what: str) -> Callable[[], bytes]:
        """Start an all-gather of bytes, and return a function that waits for the result."""
        receipts = self._begin_gather(len(own), own)
        return lambda: b"".join(self._finish_gather(receipts, what))

    def allgather_object(self, item: Any, what: str) -> list[Any]:
        """All-gather a JSON-serializable `item`, and return the items in rank order.

        Objects use a separate tag, so the workers can still call this to diagnose a failed gather
        after later gathers have started.
        """
        receipts = self._begin_gather(-checksum(what), json.dumps(item).encode(), _OBJECT_TAG)
        return [json.loads(text) for text in self._finish_gather(receipts, what)]

    def start_exchange(
        self,
        sends: Mapping[int, torch.Tensor],
        receives: Mapping[int, torch.Tensor],
        what: str,
        *,
        is_eager: bool,
    ) -> Callable[[], None]:
        """Start point-to-point sends and receives, and return a function that waits for them.

        Args:
            is_eager: send the first bytes (the *head*) of each message without waiting for the
                receiver, into a receive that was posted in advance. All members must pass the same
                value.
        """
        size = _HEAD_BYTES // max(self.host_count - 1, 1) if is_eager else 0
        requests, copies = [], []
        # Post the receives first, or Gloo would queue their notifications behind our sends.
        for source, tensor in receives.items():
            data = _memory(tensor)
            if is_eager:
                request, head = self._next_head(source, size)
                requests.append(request)
                copies.append((data[:size], head))
            if len(data) > size:
                requests.append(self._receive_in_place(data[size:], source, _rest_tag(data)))
        for to, tensor in sends.items():
            data = _memory(tensor)
            if is_eager:
                requests.append(self._send_in_place(data[:size], to, _HEAD_TAG))
            if len(data) > size:
                requests.append(self._send_in_place(data[size:], to, _rest_tag(data)))

        def finish() -> None:
            self.wait(requests, what)
            for target, head in copies:
                target[:] = head[: len(target)]

        return finish

    def _next_head(self, source: int, size: int) -> tuple[Request, Bytes]:
        """Return the oldest receive that was posted in advance for `source`, and its buffer.

        A new receive takes its place. Gloo accepts a message that is shorter than the buffer.
        """
        heads = self._heads[source]
        while len(heads) <= _OPEN_HEADS:
            buffer = np.empty(size, np.uint8)
            heads.append((self._receive_in_place(buffer, source, _HEAD_TAG), buffer))
        return heads.popleft()

    def gather_rows(self, row: npt.NDArray[Any], what: str) -> npt.NDArray[Any]:
        rows = np.frombuffer(self.gather_bytes(row.tobytes(), what), row.dtype)
        return rows.reshape(self.size, *row.shape)

    def gather_vectors(self, vector: torch.Tensor, what: str) -> torch.Tensor:
        rows = vector.new_empty(self.size, len(vector))
        _memory(rows)[:] = self.gather_rows(_memory(vector), what).ravel()
        return rows

    def broadcast_from(self, root: int, data: torch.Tensor, what: str) -> None:
        """Broadcast `data` from `root` to one worker per host, which forwards it locally."""
        firsts = {peer.host: rank for rank, peer in reversed(list(enumerate(self.peers)))}
        firsts[self.peers[root].host] = root
        sources = [firsts[peer.host] for peer in self.peers]
        for first in firsts.values():
            sources[first] = root
        if self.rank != root:
            self.exchange({}, {sources[self.rank]: data}, what)
        self.exchange({to: data for to in self.others if sources[to] == self.rank}, {}, what)

    def wait_at_most(
        self, seconds: float, done: Callable[[], bool], what: str, peers: Sequence[int] = ()
    ) -> bool:
        begun = time.monotonic()
        awaited = [self.peers[peer].rank for peer in peers or self.others]
        while not done():
            waited = time.monotonic() - begun
            if waited > seconds:
                return False
            if all(rank in self._messages.gone for rank in awaited) and not done():
                self._tell_observers(what, begun)
                self._name_gone(what)
            with self._messages.changed:
                self._messages.changed.wait(_LOOK_SECONDS)
            if waited > CHECK_SECONDS:
                for rank in awaited:
                    self._messages.check_connection(rank)
            self.still_waiting(what, begun, peers)
        self._waited(what, begun)
        return True


@dataclass(eq=False)
class _Message:
    """The handle for a pending point-to-point send or receive started by the training script."""

    mailbox: _Mailbox
    peer: int | None
    tag: int
    is_complete: Callable[[], bool]
    awaited: bool = False
    error: Exception | None = None

    def done(self) -> bool:
        self.mailbox.match()
        return self.is_complete()


class _Mailbox:
    """Implements `isend` and `irecv` over Gloo by buffering messages at the receiver.

    A copy of each message is sent immediately. The receiver announces each receive, and a large
    send completes only after that announcement, so a fast sender cannot fill the receiver's memory.
    """

    largest_tag = (1 << 31) - 1

    def __init__(self, comm: GlooGroup) -> None:
        self._comm = comm
        self._lock = threading.Lock()
        self._sent: Counter[tuple[int, int]] = Counter()
        self._announced: Counter[tuple[int, int]] = Counter()
        """Both counters are keyed by (peer, tag)."""
        self._arrived: list[tuple[int, int, Bytes]] = []
        self._receives: dict[_Message, tuple[torch.Tensor, Callable[[], object]]] = {}

    def send(self, data: torch.Tensor, to: int, tag: int) -> _Message:
        with self._lock:
            self._post(to, tag, _memory(data))
            self._sent[to, tag] += 1
            needed = self._sent[to, tag] if data.nbytes > SHORT_BYTES else 0
        return _Message(self, to, tag, lambda: self._announced[to, tag] >= needed)

    def receive(
        self, data: torch.Tensor, source: int | None, tag: int, arrived: Callable[[], object]
    ) -> _Message:
        message: _Message = _Message(self, source, tag, lambda: message not in self._receives)
        with self._lock:
            self._receives[message] = data, arrived
            if source is not None:
                self._post(source, tag, None)
        return message

    def _post(self, to: int, tag: int, data: Bytes | None) -> None:
        header = np.frombuffer(_HEADER.pack(tag, data is None), np.uint8)
        whole = header if data is None else np.concatenate([header, data])
        if to == self._comm.rank:
            self._file(to, whole)
        else:
            self._comm._post(whole, to, _MAILBOX_TAG)

    def _file(self, source: int, whole: Bytes) -> None:
        tag, is_announcement = _HEADER.unpack_from(whole.data)
        if is_announcement:
            self._announced[source, tag] += 1
        else:
            self._arrived.append((source, tag, whole[_HEADER.size :]))

    def match(self) -> None:
        """Match the messages that have arrived to pending receives, in posting order."""
        with self._lock:
            for source in self._comm.others:
                inbox = self._comm._inbox(source, _MAILBOX_TAG)
                while inbox.has_unclaimed:
                    self._file(source, inbox.messages.pop(inbox.claim()))
            for message in list(self._receives):
                for index, (source, tag, content) in enumerate(self._arrived):
                    if tag == message.tag and message.peer in (None, source):
                        del self._arrived[index]
                        self._complete(message, source, content)
                        break

    def _complete(self, message: _Message, source: int, content: Bytes) -> None:
        data, arrived = self._receives[message]
        if message.peer is None:
            message.peer = source
            self._post(source, message.tag, None)
        try:
            if len(content) != data.nbytes:
                raise UserError(
                    f"recv: {self._comm.peers[source]} sent {len(content)} bytes, but the "
                    f"receiving tensor has {data.nbytes} bytes. Both tensors must have the same "
                    "shape and dtype."
                )
            _memory(data)[:] = content
            arrived()
        except RuntimeError as error:
            # Store the error, because the script may be waiting for a different message.
            message.error = error
        del self._receives[message]


def _rest_tag(message: Bytes) -> int:
    return _REST_TAGS[len(message) % len(_REST_TAGS)]


def _memory(tensor: torch.Tensor) -> Bytes:
    """Return a byte view of a contiguous CPU tensor, keeping its storage resizable for FSDP."""
    if not tensor.numel():
        return np.empty(0, np.uint8)
    layout = {"data": (tensor.data_ptr(), False), "shape": (tensor.nbytes,), "typestr": "|u1"}
    return np.asarray(SimpleNamespace(__array_interface__=layout | {"version": 3}, owner=tensor))
