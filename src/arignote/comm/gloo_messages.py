"""Gloo's messages, with what MPI's have and they lack: tests, probes, and short sends at once.

Gloo sends only after the matching receive has begun. Its requests cannot be tested, and a wait that
times out closes all connections. So threads do the waiting, without a deadline:

- For each other worker, a thread keeps receives open for *short* messages, and files what arrives.
  It also notices when that worker has ended.
- A *transfer* goes straight from one tensor to another, and a thread waits for it on request.

A channel is a positive number; the messages of one channel between two workers keep their order.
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
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt
import torch

from arignote.base.internals import unprofiled
from arignote.comm.jobs import JobThread

Bytes: TypeAlias = npt.NDArray[np.uint8]

SHORT_BYTES = 1 << 16
"""What fits into one envelope; as much as Open MPI sends at once over TCP."""
_OPEN_RECEIVES = 64
"""So many envelopes may be under way to a worker: 4 MiB, as much as TCP buffers by default."""
_HEADER = struct.Struct("<qi?3x")
"""The channel, the number of bytes in this envelope, and whether more envelopes follow."""
_ENVELOPES, _GOODBYE = 0, -1
"""Gloo's tag for all envelopes, and the channel of a worker's last one."""
_UNUSED_TAG = 1
"""Nothing is sent with this tag, since the channels of the first communicator lie above it."""
CHECK_SECONDS = 1.0
"""How often a wait checks its connections."""
_FOREVER = timedelta(days=3650)
_SENT_AT_ONCE = 64
"""A thread waits for this many envelopes together, only to free their memory."""
_GRACE_SECONDS = 2.0
"""A thread may need this long to learn that a transfer was complete before its peer ended."""


@dataclass
class Inbox:
    """The short messages from one worker on one channel, by their number."""

    messages: dict[int, Bytes] = field(default_factory=dict)
    arrived: int = 0
    claimed: int = 0

    @property
    def has_unclaimed(self) -> bool:
        """Whether a message has arrived that no receive has asked for."""
        return self.claimed < self.arrived

    def claim(self) -> int:
        """Return the number of the next message, which may not have arrived yet."""
        self.claimed += 1
        return self.claimed - 1


@dataclass(eq=False)
class Transfer:
    """A long message from or to worker `other`; `work` is None if gloo has refused it."""

    other: int
    work: Any
    is_watched: bool = False
    is_done: bool = False
    awaited_since: float | None = None
    following: Transfer | None = None
    """The next one in the same channel and direction; only while this one is not watched."""


class Messages:
    """Sends and receives for all communicators and threads of a process, over one group of gloo.

    Attributes:
        changed: notified when a short message has arrived, or watched transfers are complete.
        gone: when each worker ended or lost its connection, in the order in which we noticed.
        numbers: gives each communicator of this process a number of its own.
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
        """The workers to which this one has said goodbye."""
        self._checked_at: dict[int, float] = defaultdict(float)
        self._closed_since: dict[int, float] = {}
        self._open: set[Transfer] = set()
        """Gloo forgets a message whose request is dropped."""
        self._newest: dict[tuple[bool, int, int], Transfer] = {}
        """The last transfer, by whether it is a send, the other worker, and the channel."""
        self._receives = {other: deque[tuple[Any, Bytes]]() for other in self._others}
        # Some versions of Python start no thread in an exit handler, where a script's run ends.
        self._waiters = [JobThread("gloo") for _ in range(3)]
        self._listeners = [
            threading.Thread(target=self._listen, args=(other,), name="gloo", daemon=True)
            for other in self._others
        ]
        for listener in self._listeners:
            listener.start()

    def inbox(self, source: int, channel: int) -> Inbox:
        """Return the short messages from `source` on a channel."""
        with self.changed:
            return self._inboxes[source, channel]

    def post(self, data: Bytes, to: int, channel: int) -> None:
        """Send a copy of `data`, of any length, to an inbox; a worker that has ended misses it."""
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
        """Start to send `data` in place."""
        return self._start(data, to, channel, is_send=True)

    def receive(self, data: Bytes, source: int, channel: int) -> Transfer:
        """Start to receive into `data`."""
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
        """Return whether a thread has seen the end of a transfer, and let one look for it.

        That thread goes on to the later transfers of the channel. Otherwise a caller that tests
        the pieces of a message in their order would find only one more in each poll.
        """
        if transfer.is_watched:
            return transfer.is_done
        with self.changed:
            queue = [transfer]
            while queue[-1].following is not None:
                queue.append(queue[-1].following)
            queue = self._take_unwatched(queue)
            # They have one peer, so none of them is held up by a worker that is only slow.
            for one in queue:
                one.awaited_since = time.monotonic()
            self._in_background(lambda: self._wait_for_each(queue))
        return transfer.is_done

    def _wait_for_each(self, transfers: Sequence[Transfer]) -> None:
        """Announce each end, because somebody may wait for only the first ones."""
        for transfer in transfers:
            self._wait_for([transfer])

    def watch(self, transfers: Sequence[Transfer]) -> None:
        """Let a thread set `is_done` of these transfers, one after the other."""
        if new := self._take_unwatched(transfers):
            self._in_background(lambda: self._wait_for(new))

    def _take_unwatched(self, transfers: Sequence[Transfer]) -> list[Transfer]:
        """Mark and return those that no thread has yet; a second wait of gloo would never end."""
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
        """Return whether it will never be complete; gloo misses a death in mid-message."""
        if transfer.is_done or transfer.awaited_since is None or transfer.other not in self.gone:
            return False
        since = max(transfer.awaited_since, self.gone[transfer.other])
        return time.monotonic() - since > _GRACE_SECONDS

    def check_connection(self, other: int) -> None:
        """Notice that `other` has ended, if gloo has not told the listener; call it in long waits.

        Gloo closes a connection with a reset, which discards what is still queued. It wakes nobody
        for a message that is cut off. And a full link may drop the reset, which is only repeated
        in answer to a packet. A new receive sends one, and fails if the connection is closed.
        """
        now = time.monotonic()
        if other not in self._others or now - self._checked_at[other] < CHECK_SECONDS:
            return
        self._checked_at[other] = now
        try:
            _begin(self._group.recv, np.empty(1, np.uint8), other, _UNUSED_TAG)
        except RuntimeError:
            # The listener must first file what has arrived.
            if now - self._closed_since.setdefault(other, now) > _GRACE_SECONDS:
                self._note_gone(other)

    def _in_background(self, job: Callable[[], object]) -> None:
        """Run `job` in a thread that has nothing else to do, since any job may block."""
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
        # If the connection is closed, what has arrived before must still be read.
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
        """End all connections and threads; return the workers that did not answer in `seconds`.

        The other workers' threads answer a goodbye at once, which shows that they have received
        everything before it. So this does not wait for the end of their scripts.

        If two goodbyes cross, neither worker needs anything more. The first to get one may close
        while its own is still queued, so a closed connection counts as an answer too.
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
        # A thread that returned from gloo while Python shuts down would abort the process. The
        # only way to wake them all now is a wait that times out.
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
    """Return the request of gloo's `send` or `recv`, which may outlast a script's profile."""
    return unprofiled(call, [torch.from_numpy(data)], other, tag)


def _has_ended_well(work: Any) -> bool:
    """Wait for a request of gloo; return False if its connection was closed."""
    try:
        return bool(work.wait(_FOREVER))
    except RuntimeError:
        return False
