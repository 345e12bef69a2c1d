"""Simulated CUDA streams and events, which defer their work until something waits for it."""

from __future__ import annotations

import os
import threading
from collections import Counter, deque
from contextlib import contextmanager
from dataclasses import dataclass, field

import torch

SKIP_WAITS = os.environ.get("ARIGNOTE_SIMULATED_GPU_SKIP_WAITS") == "1"
_PATIENCE = 500
"""After this many queries, an event is treated as being polled and is synchronized."""

counts = Counter()
"""`waits` of the host for a device, `bytes to host` and `generators set`, of all threads."""


@dataclass
class Machine:
    """The configuration and observable state of the simulated GPU machine."""

    devices: int = 4
    is_cuda_aware: bool = False
    capability: tuple[int, int] = (7, 0)
    can_pin: bool = True
    nccl_version: tuple[int, ...] = (2, 0, 0)
    nccl_error: str = ""
    pending_error: str = ""
    """CUDA keeps an error until the next kernel reports it."""
    contexts: set[int] = field(default_factory=set)
    """The devices that this process has used. Each would cost hundreds of megabytes."""
    nccl_groups: int = 0
    nccl_threads: set[str] = field(default_factory=set)
    """The names of the threads that have called NCCL."""
    draws: Counter[int] = field(default_factory=Counter)
    """The number of random operations on each device, used as its RNG state."""


machine = Machine()


class _Thread(threading.local):
    def __init__(self):
        self.device, self.streams = 0, {}


this_thread = _Thread()


@contextmanager
def plain():
    """Run operations immediately on host memory, bypassing autograd and the GPU simulation."""
    with (
        torch._C._DisableTorchDispatch(),
        torch._C._AutoDispatchBelowADInplaceOrView(),
        torch._C._DisableAutocast(),
    ):
        yield


def _count_wait():
    counts["waits"] += 1
    counts["waits of the main thread"] += threading.current_thread() is threading.main_thread()


def index_of(device=None):
    if not isinstance(device, int | None) and torch.device(device).type != "cuda":
        raise ValueError(f"Expected a cuda device, but got: {device}")
    index = device if isinstance(device, int | None) else torch.device(device).index
    if index is not None and not 0 <= index < machine.devices:
        raise RuntimeError("CUDA error: invalid device ordinal")
    return this_thread.device if index is None else index


class Stream:
    """A simulated CUDA stream, whose work runs in the first thread that needs the results."""

    def __init__(self, device=None):
        self.index = index_of(device)
        self.queued = self.finished = 0
        self._work = deque()
        self._adding, self._running = threading.Lock(), threading.RLock()

    def add(self, work):
        machine.contexts.add(self.index)
        with self._adding:
            self._work.append(work)
            self.queued += 1

    def run(self, until=None):
        until = self.queued if until is None else until
        while self.finished < until:
            # Another thread may run this stream beyond `until`, and then wait for ours.
            if not self._running.acquire(timeout=0.001):
                continue
            try:
                with plain():
                    while self.finished < until:
                        try:
                            self._work.popleft()()
                        finally:
                            self.finished += 1
            finally:
                self._running.release()

    def synchronize(self):
        _count_wait()
        self.run()

    def follow(self, other, until=None):
        """Make future work on this stream wait for the work queued on `other`."""
        until = other.queued if until is None else until
        if other is not self:
            self.add(lambda: other.run(until))

    def wait_event(self, event):
        if not SKIP_WAITS:
            self.follow(event.stream, event.position)


_default = [Stream(index) for index in range(machine.devices)]


def current_stream(device=None):
    index = index_of(device)
    return this_thread.streams.get(index, _default[index])


def set_device(device):
    if not isinstance(device, int) and torch.device(device).index is None:
        raise ValueError(f"Expected a torch.device with a specified index, but got: {device}")
    this_thread.device = index_of(device)
    machine.contexts.add(this_thread.device)


@contextmanager
def on_device(device):
    """Switch devices temporarily. As in PyTorch, switching back creates no CUDA context."""
    before = this_thread.device
    set_device(index_of(device))
    try:
        yield
    finally:
        this_thread.device = before


@contextmanager
def on_stream(stream):
    """Switch streams temporarily. As in PyTorch, this creates a context on the previous device."""
    before = current_stream(stream.index)
    machine.contexts.add(this_thread.device)
    this_thread.streams[stream.index] = stream
    try:
        with on_device(stream.index):
            yield
    finally:
        this_thread.streams[stream.index] = before


class Event:
    def __init__(self, enable_timing=False):
        self.stream, self.position, self._asked = None, 0, 0
        self._has_timing = enable_timing

    def record(self, stream=None):
        stream = stream or current_stream()
        if self.stream is not None and self.stream.index != stream.index:
            raise RuntimeError("Event device does not match recording stream's device")
        self.stream, self.position = stream, stream.queued

    def query(self):
        self._asked += 1
        if self._asked == _PATIENCE and self.stream.finished < self.position:
            self.synchronize()
        return self.stream.finished >= self.position

    def synchronize(self):
        _count_wait()
        self.stream.run(self.position)

    def elapsed_time(self, later):
        """Return a fake duration in milliseconds that counts one microsecond per operation."""
        if not (self._has_timing and later._has_timing):
            raise ValueError("Both events must be created with argument 'enable_timing=True'")
        if any(event.stream.finished < event.position for event in (self, later)):
            raise RuntimeError("Both events must be completed before calculating elapsed time")
        if self.stream.index != later.stream.index:
            raise RuntimeError("CUDA error: invalid resource handle")
        return (later.position - self.position) / 1000
