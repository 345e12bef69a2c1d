"""Point-to-point messaging and a request-reply server, used by the asynchronous training rules.

A message consists of a few numbers and optionally a payload of bytes, which is sent and received in
place, without copies. Messages between two ranks arrive in the order they were sent; a *goodbye*
message marks the end.

    box.send(to, [1.0, 2.0], payload)
    box.next()                                           a message that has arrived, or None
    box.wait(box.expect(source, buffer), "step 17")      the next message from `source`

Parameter servers, and the batch counter across hosts, use a `RequestServer` and `Client`s. If a
rule has no server, its workers send messages to each other directly.
"""

from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch

from arignote.base.errors import LostWorkerError, UserError
from arignote.comm.base import Communicator, Request

NUMBERS = 11
"""The maximum number of scalars in a message header."""
_HEADER, _PAYLOAD = 11, 12
_MESSAGE, _GOODBYE = 0.0, 1.0
_YIELD_SECONDS, _SHORT_NAP_SECONDS = 0.005, 0.0001
_LEAST_NAP_SECONDS, _LONGEST_NAP_SECONDS = 0.0005, 0.002


@dataclass(eq=False)
class PeerMessage:
    """A message from another rank, which may still be arriving."""

    source: int
    header: torch.Tensor
    """The message type (regular or goodbye), followed by the message's numbers."""
    payload: torch.Tensor | None
    """A uint8 tensor. Pass it to `Mailbox.recycle` when you no longer need it."""
    requests: list[Request]

    def done(self) -> bool:
        """Return whether the whole message has arrived, without blocking."""
        return all(request.done() for request in self.requests)

    @property
    def numbers(self) -> list[float]:
        """The scalars in the message header, padded with zeros to length `NUMBERS`."""
        numbers: list[float] = self.header.tolist()
        return numbers[1:]


def _header(numbers: Sequence[float] = ()) -> torch.Tensor:
    """Return a float64 header tensor with `numbers`, zero-padded to length `1 + NUMBERS`."""
    padded = [*numbers, *([0.0] * (1 + NUMBERS - len(numbers)))]
    return torch.tensor(padded, dtype=torch.float64, device="cpu")


class Mailbox:
    """Sends and receives point-to-point messages over a dedicated communicator.

    Args:
        payload_bytes: tells `next` the size of a payload, given its source and header numbers.
        most_arriving: maximum number of payloads that `next` receives at a time.
        background: call MPI from a thread while messages are pending; over TCP they would
            otherwise make no progress.
    """

    def __init__(
        self,
        comm: Communicator,
        payload_bytes: Callable[[int, Sequence[float]], int] = lambda source, numbers: 0,
        *,
        most_arriving: int = 2**30,
        background: bool = False,
    ) -> None:
        self.comm = comm
        self.gone: set[int] = set()
        """The ranks that have sent their final (goodbye) message."""
        self._payload_bytes, self._most_arriving = payload_bytes, most_arriving
        self._sent, self._received = [0] * comm.size, [0] * comm.size
        self._arriving: list[PeerMessage] = []
        self._sending: list[tuple[list[Request], torch.Tensor, torch.Tensor | None, bool]] = []
        self._free: dict[int, list[torch.Tensor]] = defaultdict(list)
        self._progress = _Progress(comm) if background else None

    @property
    def sending(self) -> int:
        """Number of messages that are still being sent."""
        self._reap()
        return len(self._sending)

    def _reap(self) -> None:
        left = []
        for one in self._sending:
            requests, _, payload, recycle = one
            if not all(request.done() for request in requests):
                left.append(one)
            elif recycle:
                self.recycle(payload)
        self._sending = left

    @property
    def busy(self) -> bool:
        """Whether any message is still being sent or received."""
        return bool(self._arriving or self._sending)

    def buffer(self, size: int) -> torch.Tensor:
        """Return a uint8 payload buffer of `size` bytes, reusing a recycled buffer if possible."""
        free = self._free[size]
        return free.pop() if free else torch.empty(size, dtype=torch.uint8, device="cpu")

    def recycle(self, payload: torch.Tensor | None) -> None:
        """Return a payload buffer to the pool so that it can be reused."""
        if payload is not None:
            self._free[payload.numel()].append(payload)

    def send(
        self,
        to: int,
        numbers: Sequence[float],
        payload: torch.Tensor | None = None,
        *,
        recycle: bool = False,
    ) -> None:
        """Start sending a message. Do not modify the uint8 `payload` until it has been sent.

        Args:
            recycle: whether to recycle the payload's memory afterwards.
        """
        self._send(to, _header([_MESSAGE, *numbers]), payload, recycle=recycle)

    def say_goodbye(self, ranks: Sequence[int] | None = None) -> None:
        """Tell `ranks` (by default, all other ranks) that this rank will send no more messages."""
        others = [rank for rank in range(self.comm.size) if rank != self.comm.rank]
        for rank in others if ranks is None else ranks:
            self._send(rank, _header([_GOODBYE]), None, recycle=False)

    def _send(
        self, to: int, header: torch.Tensor, payload: torch.Tensor | None, *, recycle: bool
    ) -> None:
        self._reap()
        requests = [self.comm.send(header, to, _HEADER)]
        if payload is not None:
            requests.append(self.comm.send(payload, to, _PAYLOAD))
        self._sending.append((requests, header, payload, recycle))
        self._sent[to] += 1
        self._update_progress()

    def next(self) -> PeerMessage | None:
        """Return the next fully received message, or None if there is none, without blocking."""
        self._reap()
        while len(self._arriving) < self._most_arriving:
            source = self.comm.probe(_HEADER)
            if source is None:
                break
            self._accept(source, "a message")
        blocked = set()
        for message in self._arriving:
            if message.source not in blocked and message.done():
                return self._take(message)
            blocked.add(message.source)
        self._update_progress()
        return None

    def _accept(self, source: int, what: str) -> None:
        """Read the next header from `source`, and start receiving its payload."""
        header = _header()
        self.comm.wait([self.comm.receive(header, source, _HEADER)], what)
        self._received[source] += 1
        if header[0] == _GOODBYE:
            self.gone.add(source)
            return
        message = PeerMessage(source, header, None, [])
        if size := self._payload_bytes(source, message.numbers):
            message.payload = self.buffer(size)
            message.requests = [self.comm.receive(message.payload, source, _PAYLOAD)]
        self._arriving.append(message)

    def _take(self, message: PeerMessage) -> PeerMessage:
        self._arriving.remove(message)
        return message

    def expect(self, source: int, payload: torch.Tensor | None = None) -> PeerMessage:
        """Start receiving the next message from `source`, into the uint8 `payload` if given.

        Do not combine `expect` and `next` for messages from the same rank.
        """
        header = _header()
        requests = [self.comm.receive(header, source, _HEADER)]
        if payload is not None:
            requests.append(self.comm.receive(payload, source, _PAYLOAD))
        message = PeerMessage(source, header, payload, requests)
        self._arriving.append(message)
        self._received[source] += 1
        self._update_progress()
        return message

    def wait(self, message: PeerMessage, what: str) -> PeerMessage:
        """Block until `message`, a handle returned by `expect`, has arrived.

        Raises:
            LostWorkerError: the message did not arrive before the timeout.
            UserError: the sender has already finished its training loop.
        """
        self.comm.wait(message.requests[:1], what)
        if message.header[0] == _GOODBYE:
            raise UserError(
                f"{self.comm.peers[message.source]} finished its training loop while other workers "
                f"are still at {what}. Make sure that every worker has the same number of batches."
            )
        self.comm.wait(message.requests[1:], what)
        return self._take(message)

    def wait_until_sent(self, what: str, *, except_last: int = 0) -> None:
        """Wait until all messages are sent, except the last `except_last`.

        Raises:
            LostWorkerError: a message was not sent before the timeout.
        """
        oldest = self._sending[: max(0, len(self._sending) - except_last)]
        self.comm.wait([request for requests, *_ in oldest for request in requests], what)
        self._reap()

    def drain(self, handle: Callable[[PeerMessage], None], what: str, rounds: int = 1) -> None:
        """Receive and handle all outstanding messages to this rank. All ranks must call this.

        This method waits for its outgoing messages only at the end, because the other ranks may not
        receive them until the next round.

        Args:
            handle: called with each message; may send replies.
            rounds: 1, or 2 if messages get replies.

        Raises:
            LostWorkerError: a message did not arrive before the timeout.
        """
        for _ in range(rounds):
            sent = [
                counts[self.comm.rank] for counts in self.comm.allgather_object(self._sent, what)
            ]
            for source, count in enumerate(sent):
                while True:
                    arriving = [one for one in self._arriving if one.source == source]
                    if arriving:
                        self.comm.wait(arriving[0].requests, what)
                        handle(self._take(arriving[0]))
                    elif self._received[source] < count:
                        self._accept(source, what)
                    else:
                        break
        self.wait_until_sent(what)
        self._update_progress()

    def close(self, what: str) -> None:
        """Free the communicator. All ranks must call this, after calling `say_goodbye`."""
        for source in range(self.comm.size):
            if source != self.comm.rank and source not in self.gone:
                self._accept(source, what)
        self.wait_until_sent(what)
        if self._progress is not None:
            self._progress.close()
        self.comm.close()

    def _update_progress(self) -> None:
        if self._progress is not None:
            self._progress.set_busy(self.busy)


class _Progress:
    """A background thread that polls MPI so that pending messages make progress."""

    def __init__(self, comm: Communicator) -> None:
        self._comm = comm.split(0)
        self._busy, self._closed = threading.Event(), False
        self._thread = threading.Thread(target=self._run, name="messages", daemon=True)
        self._thread.start()

    def set_busy(self, busy: bool) -> None:
        """Set whether any message is pending."""
        (self._busy.set if busy else self._busy.clear)()

    def close(self) -> None:
        """Stop the thread and free its communicator. All ranks must call this."""
        self._closed = True
        self._busy.set()
        self._thread.join()
        self._comm.close()

    def _run(self) -> None:
        while self._busy.wait() and not self._closed:
            self._comm.probe(_HEADER)
            time.sleep(_LEAST_NAP_SECONDS)


type Reply = tuple[Sequence[float], torch.Tensor | None]
type Handler = Callable[[int, Sequence[float], torch.Tensor | None], Reply]
"""Takes a request's source, numbers and payload, and returns the reply's numbers (at most NUMBERS -
1) and payload. The handler may modify the payload and return it."""


class RequestServer:
    """Serves requests from other ranks, in the calling thread (`run`) or a new thread (`start`).

    Every reply starts with the load of this server: the fraction of its time that it was busy.

    Args:
        handle: computes the reply to a request.
        clients: number of clients; the server stops after their goodbye messages.
    """

    def __init__(self, box: Mailbox, handle: Handler, clients: int) -> None:
        self._box, self._handle, self._clients = box, handle, clients
        self._begun = self._last_active = time.perf_counter()
        self._busy_seconds = 0.0
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._error: BaseException | None = None

    def run(self) -> None:
        """Serve requests until all clients have disconnected and all replies have been sent."""
        while len(self._box.gone) < self._clients or self._box.busy:
            begun = time.perf_counter()
            message = self._box.next()
            if message is None:
                time.sleep(self._nap_seconds())
                continue
            numbers, payload = self.handle(message.source, message.numbers, message.payload)
            own = payload is message.payload
            if not own:
                self._box.recycle(message.payload)
            self._box.send(message.source, numbers, payload, recycle=own)
            self._last_active = time.perf_counter()
            self._busy_seconds += self._last_active - begun

    def start(self) -> None:
        """Start serving requests in a background thread."""

        def run() -> None:
            try:
                self.run()
            except BaseException as error:
                self._error = error

        self._thread = threading.Thread(target=run, name="server", daemon=True)
        self._thread.start()

    def handle(self, source: int, numbers: Sequence[float], payload: torch.Tensor | None) -> Reply:
        """Compute the reply to a request; other threads of this process may call this directly."""
        if self._error is not None:
            raise self._error
        with self._lock:
            reply, payload = self._handle(source, numbers, payload)
        return [self._busy_seconds / (time.perf_counter() - self._begun), *reply], payload

    def join(self) -> None:
        """Wait for the server thread to finish, and re-raise any exception that it raised.

        Raises:
            LostWorkerError: a client did not disconnect before the timeout.
        """
        assert self._thread is not None
        comm = self._box.comm
        self._thread.join(comm.timeout_seconds)
        if self._error is not None:
            raise self._error
        if self._thread.is_alive():
            done = {comm.rank, *self._box.gone}
            names = [str(peer) for rank, peer in enumerate(comm.peers) if rank not in done]
            raise LostWorkerError(
                f"{', '.join(names)} did not finish within {comm.timeout_seconds:g} s. Check that "
                f"worker, or increase {comm.timeout_name}."
            )

    def _nap_seconds(self) -> float:
        """Return how long the server should sleep when no request is pending.

        A dedicated server that was just active expects the next chunk immediately. A server thread
        competes with training for the GIL and the CPU, so the longer it has been idle, the longer
        it sleeps. Over TCP, messages only make progress while MPI is called.
        """
        silent = time.perf_counter() - self._last_active
        if self._thread is None and silent < _YIELD_SECONDS:
            return _SHORT_NAP_SECONDS if self._box.comm.yield_when_idle else 0.0
        if self._box.busy:
            return _SHORT_NAP_SECONDS
        return min(max(silent / 4, _LEAST_NAP_SECONDS), _LONGEST_NAP_SECONDS)


class Client:
    """Sends requests to servers. Each server replies in the order of the requests.

    Args:
        servers: the servers' ranks.
        local: the server, if there is only one and it runs in this process. It is called directly.
    """

    def __init__(
        self, box: Mailbox, servers: Sequence[int], local: RequestServer | None = None
    ) -> None:
        self.box, self._servers, self._local = box, servers, local

    def request(
        self,
        server: int,
        numbers: Sequence[float],
        payload: torch.Tensor | None = None,
        reply: torch.Tensor | None = None,
    ) -> PeerMessage:
        """Send a request to server `server` (an index into `servers`) without waiting.

        Args:
            payload: must not change until the reply has arrived.
            reply: the buffer for the reply's payload, or None if the reply has no payload.
        """
        rank = self._servers[server]
        if self._local is None:
            message = self.box.expect(rank, reply)
            self.box.send(rank, numbers, payload)
            return message
        if payload is not None and reply is not None:
            payload = reply.copy_(payload)
        answer, back = self._local.handle(rank, numbers, payload)
        if back is not None and reply is not None and back is not reply:
            reply.copy_(back)
        header = torch.tensor([_MESSAGE, *answer], dtype=torch.float64, device="cpu")
        return PeerMessage(rank, header, reply, [])

    def finish(self, message: PeerMessage, what: str) -> list[float]:
        """Wait for the server's reply to a request, and return the scalars in its header.

        Raises:
            LostWorkerError: the message did not arrive before the timeout.
        """
        if self._local is not None:
            return message.numbers
        return self.box.wait(message, what).numbers

    def close(self, what: str) -> None:
        """Disconnect from the servers, or wait for the server thread if it is local."""
        if self._local is not None:
            self._local.join()
        else:
            self.box.say_goodbye(self._servers)
            self.box.wait_until_sent(what)
