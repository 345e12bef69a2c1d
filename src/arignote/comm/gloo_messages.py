"""Add MPI-style completion tests, probing and eager sends to Gloo's point-to-point messages.

Gloo sends only after the matching receive has begun. Its requests cannot be tested, and a wait that
times out closes all connections. So background threads wait for them, with no timeout:

- For each other worker, a listener thread keeps receives posted for *short* messages, and stores
  arrivals in inboxes. It also detects when that worker has exited.
- A large message (a *transfer*) goes directly between tensors, and is awaited on demand.

A *channel* is a positive integer tag. Messages between two workers on a channel arrive in order.
"""

from __future__ import annotations

import itertools
import struct
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

import numpy as np
import numpy.typing as npt
import torch

from arignote.base.internals import unprofiled
from arignote.comm.jobs import JobThread

type Bytes = npt.NDArray[np.uint8]

SHORT_BYTES = 1 << 16
"""The maximum payload of one Gloo message (an envelope), equal to Open MPI's TCP eager limit."""
_OPEN_RECEIVES = 64
"""The maximum number of envelopes in flight to a worker: 4 MiB, like TCP's default buffer."""
_HEADER = struct.Struct("<qi?3x")
"""The channel, the number of bytes in this envelope, and whether more envelopes follow."""
_ENVELOPES, _GOODBYE = 0, -1
"""Gloo's tag for all envelopes, and the channel of a worker's final (goodbye) envelope."""
_UNUSED_TAG = 1
"""Nothing is sent with this tag, since the channels of the first communicator lie above it."""
CHECK_SECONDS = 1.0
"""How often a wait checks its connections."""
_FOREVER = timedelta(days=3650)
_SENT_AT_ONCE = 64
"""Sent envelopes are awaited in batches of this size, only so that their memory is freed."""
_GRACE_SECONDS = 2.0
"""A thread may need this long to learn that a transfer was complete before its peer exited."""


@dataclass
class Inbox:
    """The short messages received from one worker on one channel, keyed by sequence number."""

    messages: dict[int, Bytes] = field(default_factory=dict)
    arrived: int = 0
    claimed: int = 0

    @property
    def has_unclaimed(self) -> bool:
        """Whether a message has arrived that is not yet assigned to a receive."""
        return self.claimed < self.arrived

    def claim(self) -> int:
        """Reserve the next message, which may not have arrived yet, and return its number."""
        self.claimed += 1
        return self.claimed - 1


@dataclass(eq=False)
class Transfer:
    """A zero-copy send or receive of a large message, with rank `other` as the peer.

    `work` is Gloo's request. It is None if Gloo failed to start the transfer, or once it is done.
    """

    other: int
    work: Any
    is_watched: bool = False
    is_done: bool = False
    awaited_since: float | None = None
    following: Transfer | None = None
    """The next transfer in the same channel and direction. Cleared once this transfer is watched.
    """


class Messages:
    """Point-to-point messaging over one Gloo process group, shared by a process's communicators.

    Attributes:
        changed: notified when a short message has arrived, or watched transfers are complete.
        gone: maps each worker that has exited or disconnected to the time when we noticed.
        numbers: generates a unique ID for each communicator of this process.
    """

    def __init__(self, group: Any) -> None:
        self._group = group
        self._others = [rank for rank in range(group.size()) if rank != group.rank()]
        self.changed = threading.Condition()
        self.gone: dict[int, float] = {}
        self.numbers = itertools.count(1)
        self._inboxes: dict[tuple[int, int], Inbox] = defaultdict(Inbox)
        self._sending = threading.RLock()
        self._sent: list[Any] = []
        self._dismissed: set[int] = set()
        """The ranks to which this worker has sent its final (goodbye) message."""
        self._checked_at: dict[int, float] = defaultdict(float)
        self._closed_since: dict[int, float] = {}
        self._open: set[Transfer] = set()
        """Keeps pending transfers alive, because Gloo drops a message whose request is freed."""
        self._newest: dict[tuple[bool, int, int], Transfer] = {}
        """The most recent transfer for each (is_send, peer rank, channel)."""
        self._receives = {other: deque[tuple[Any, Bytes]]() for other in self._others}
        # Start these now: some Python versions cannot start threads in an exit handler.
        self._waiters = [JobThread("gloo") for _ in range(3)]
        self._listeners = [
            threading.Thread(target=self._listen, args=(other,), name="gloo", daemon=True)
            for other in self._others
        ]
        for listener in self._listeners:
            listener.start()

    def inbox(self, source: int, channel: int) -> Inbox:
        """Return the inbox that collects short messages from `source` on `channel`."""
        with self.changed:
            return self._inboxes[source, channel]

    def post(self, data: Bytes, to: int, channel: int) -> None:
        """Send a copy of `data` to rank `to` without blocking; drop it if that rank has exited."""
        with self._sending:
            if to in self._dismissed:
                return
            for start in range(0, len(data) or 1, SHORT_BYTES):
                part = data[start : start + SHORT_BYTES]
                envelope = np.empty(_HEADER.size + len(part), np.uint8)
                has_more = start + SHORT_BYTES < len(data)
                _HEADER.pack_into(envelope.data, 0, channel, len(part), has_more)
                envelope[_HEADER.size :] = part
                tensors = [torch.from_numpy(envelope)]
                try:
                    self._sent.append(unprofiled(self._group.send, tensors, to, _ENVELOPES))
                except RuntimeError:
                    return
            if len(self._sent) >= _SENT_AT_ONCE:
                sent, self._sent = self._sent, []
                self._in_background(lambda: [_has_ended_well(work) for work in sent])

    def send(self, data: Bytes, to: int, channel: int) -> Transfer:
        """Start sending `data` without copying it."""
        return self._start(data, to, channel, is_send=True)

    def receive(self, data: Bytes, source: int, channel: int) -> Transfer:
        """Start receiving a message from `source` directly into `data`."""
        return self._start(data, source, channel, is_send=False)

    def _start(self, data: Bytes, other: int, channel: int, *, is_send: bool) -> Transfer:
        transfer = Transfer(other, None)
        call = self._group.send if is_send else self._group.recv
        with suppress(RuntimeError):
            transfer.work = _begin(call, data, other, channel)
        self._open.add(transfer)
        with self.changed:
            before = self._newest.get((is_send, other, channel))
            if before is not None and not before.is_watched:
                before.following = transfer
            self._newest[is_send, other, channel] = transfer
        return transfer

    def test(self, transfer: Transfer) -> bool:
        """Return whether a transfer is complete, and make sure that a thread is waiting for it.

        That thread then waits for the channel's later transfers. Otherwise, a caller that tests the
        chunks of a message in order would see only one more chunk complete per poll.
        """
        if transfer.is_watched:
            return transfer.is_done
        with self.changed:
            queue = [transfer]
            while queue[-1].following is not None:
                queue.append(queue[-1].following)
            queue = self._take_unwatched(queue)
            # These transfers share one peer, so an unrelated slow worker cannot delay them.
            for one in queue:
                one.awaited_since = time.monotonic()
            self._in_background(lambda: self._wait_for_each(queue))
        return transfer.is_done

    def _wait_for_each(self, transfers: Sequence[Transfer]) -> None:
        """Wait for the transfers in order, and notify waiting threads after each completion."""
        for transfer in transfers:
            self._wait_for([transfer])

    def watch(self, transfers: Sequence[Transfer]) -> None:
        """Wait for these transfers in a background thread, which sets their `is_done` flags."""
        if new := self._take_unwatched(transfers):
            self._in_background(lambda: self._wait_for(new))

    def _take_unwatched(self, transfers: Sequence[Transfer]) -> list[Transfer]:
        """Claim and return the transfers that no thread is waiting for yet.

        Waiting twice on the same Gloo request would block forever.
        """
        with self.changed:
            new = [transfer for transfer in transfers if not transfer.is_watched]
            for transfer in new:
                transfer.is_watched, transfer.following = True, None
        return new

    def _wait_for(self, transfers: Sequence[Transfer]) -> None:
        for transfer in transfers:
            transfer.awaited_since = time.monotonic()
            if transfer.work is None or not _has_ended_well(transfer.work):
                self._note_gone(transfer.other)
                continue
            self._open.discard(transfer)
            transfer.work, transfer.is_done = None, True
        with self.changed:
            self.changed.notify_all()

    def is_lost(self, transfer: Transfer) -> bool:
        """Return whether a transfer will never complete because its peer has exited.

        Gloo itself does not detect a peer that dies in the middle of a message.
        """
        if transfer.is_done or transfer.awaited_since is None or transfer.other not in self.gone:
            return False
        since = max(transfer.awaited_since, self.gone[transfer.other])
        return time.monotonic() - since > _GRACE_SECONDS

    def check_connection(self, other: int) -> None:
        """Check whether the connection to rank `other` has closed. Call this during long waits.

        Gloo does not always wake the listener thread. It closes a connection with a TCP reset,
        which discards queued data, and it wakes no thread for a truncated message. A congested link
        may also drop the reset, which is resent only in response to a packet. Posting a new receive
        sends such a packet, and fails if the connection is closed.
        """
        now = time.monotonic()
        if other not in self._others or now - self._checked_at[other] < CHECK_SECONDS:
            return
        self._checked_at[other] = now
        try:
            _begin(self._group.recv, np.empty(1, np.uint8), other, _UNUSED_TAG)
        except RuntimeError:
            # Give the listener time to store the messages that have already arrived.
            if now - self._closed_since.setdefault(other, now) > _GRACE_SECONDS:
                self._note_gone(other)

    def _in_background(self, job: Callable[[], object]) -> None:
        """Run `job` on an idle background thread, starting a new thread if all are busy."""
        with self.changed:
            waiter = next((one for one in self._waiters if one.is_idle()), None)
            if waiter is None:
                self._waiters.append(waiter := JobThread("gloo"))
            waiter.submit(job, Future())

    def _listen(self, source: int) -> None:
        receives, parts = self._receives[source], []
        for _ in range(_OPEN_RECEIVES):
            self._open_receive(source)
        while receives and _has_ended_well(receives[0][0]):
            envelope = receives.popleft()[1]
            channel, length, has_more = _HEADER.unpack_from(envelope.data)
            if channel == _GOODBYE:
                self._say_goodbye(source)
                break
            parts.append(envelope[_HEADER.size : _HEADER.size + length])
            if not has_more:
                self._file(parts[0] if len(parts) == 1 else np.concatenate(parts), source, channel)
                parts = []
            self._open_receive(source)
        self._note_gone(source)

    def _open_receive(self, source: int) -> None:
        # Gloo accepts a message that is shorter than the tensor.
        envelope = np.empty(_HEADER.size + SHORT_BYTES, np.uint8)
        # If the connection is closed, the messages that arrived earlier must still be read.
        with suppress(RuntimeError):
            work = _begin(self._group.recv, envelope, source, _ENVELOPES)
            self._receives[source].append((work, envelope))

    def _file(self, message: Bytes, source: int, channel: int) -> None:
        with self.changed:
            inbox = self._inboxes[source, channel]
            inbox.messages[inbox.arrived] = message
            inbox.arrived += 1
            self.changed.notify_all()

    def _note_gone(self, other: int) -> None:
        with self.changed:
            self.gone.setdefault(other, time.monotonic())

    def _say_goodbye(self, other: int) -> None:
        with self._sending:
            self.post(np.empty(0, np.uint8), other, _GOODBYE)
            self._dismissed.add(other)

    def close(self, seconds: float) -> list[int]:
        """Close all connections and threads, and return the ranks that did not reply in time.

        The other workers' threads answer a goodbye at once, which shows that they have received
        everything before it. So this method does not wait for their scripts to finish.

        If two workers say goodbye at the same time, the first to receive a goodbye may close the
        connection while its own goodbye is still queued. A closed connection therefore also counts
        as a reply.
        """
        for other in self._others:
            self._say_goodbye(other)
        deadline = time.monotonic() + seconds
        for other, listener in zip(self._others, self._listeners, strict=True):
            while other not in self.gone and time.monotonic() < deadline:
                listener.join(min(seconds, CHECK_SECONDS))
                if listener.is_alive():
                    self.check_connection(other)
        silent = [other for other in self._others if other not in self.gone]
        # A thread that returns from Gloo during interpreter shutdown would abort the process. The
        # only way to wake all threads now is a wait that times out, which closes the connections.
        for other in self._others:
            with suppress(RuntimeError):
                work = _begin(self._group.recv, np.empty(1, np.uint8), other, _ENVELOPES)
                work.wait(timedelta(milliseconds=1))
        for waiter in self._waiters:
            waiter.stop()
        for thread in (*self._listeners, *self._waiters):
            thread.join(_GRACE_SECONDS)
        return silent


def _begin(call: Callable[..., Any], data: Bytes, other: int, tag: int) -> Any:
    """Call Gloo's `send` or `recv` without profiling, as the request may outlive the profiler."""
    return unprofiled(call, [torch.from_numpy(data)], other, tag)


def _has_ended_well(work: Any) -> bool:
    """Wait for a Gloo request, and return False if its connection was closed."""
    try:
        return bool(work.wait(_FOREVER))
    except RuntimeError:
        return False
