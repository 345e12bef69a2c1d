"""Leave large buffers that are equal on all ranks out of DDP's broadcast, under `qsgd`.

DDP broadcasts every buffer before each forward pass, including constants such as rotary tables.
Sending a buffer that all ranks already have changes nothing, so the ranks compare checksums first.
They compare every time, because version counters miss writes through `.data`.

Each choice here determines which collective comes next, so it depends only on all-reduced values
and on the sizes of the buffers, which DDP requires to be the same on all ranks.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from statistics import median_high
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from arignote.base import accelerator, internals, wording
from arignote.comm.links import measure_rate
from arignote.comm.waiting import say
from arignote.drop_in.qsgd.start import cpu_checksums, equal_on_all_ranks
from arignote.drop_in.speedup import traffic
from arignote.replica.constants import mixed_sum_on_device

LARGE_BYTES = 1 << 14
"""This includes the index tables of windowed attention, but not the statistics of batch norms."""
LEAST_TOTAL_BYTES = 1 << 18
"""The large buffers are compared only if they have at least this size together."""
_MOST_PROBE_BYTES = 1 << 23
_PROBE_SECONDS = 0.03
_PROBE_LATENCIES = 4
"""A probe must also outlast this many latencies, so that an extra round trip changes little."""
_LEAST_SECONDS = 1e-6
"""Keeps the rate positive and finite if noise makes a probe as fast as a one-byte broadcast."""
_TIMED_CHECKS = 3
_MARGIN = 2
"""The broadcast must take this many times as long as the comparison. The comparison is wasted on
buffers that differ, and it keeps the CPU from running ahead of the GPU."""
_PASSES = 8
"""The warning uses the median of this many backward passes, so it ignores an occasional change."""
_SLOW_SHARE = 0.2
_SLOW_SECONDS = 0.01
"""A broadcast is slow if it exceeds both this time and `_SLOW_SHARE` of a step."""

Send = Callable[[list[Tensor]], None]


class BufferBroadcast:
    """Broadcasts the buffers of one DDP module whose workers are on several hosts.

    Args:
        device: a device whose tensors `group` can all-reduce.
    """

    def __init__(self, group: Any, device: torch.device) -> None:
        self._group = group
        self._device = device
        self._measured_bytes = 0
        """The total size of the large buffers at the last measurement."""
        self._bytes_per_second: float | None = None
        self._compares = False
        self._is_on_cpus = False
        self._sent: Counter[str] = Counter()
        """The bytes that were sent in the current window of backward passes, by buffer name."""
        self._bytes_by_pass = [0]
        self._has_warned = False

    def run(self, buffers: Mapping[str, Tensor], send: Send) -> None:
        """Call `send` with the buffers that may differ between ranks. All ranks must call this."""
        sizes = {name: one.numel() * one.element_size() for name, one in buffers.items()}
        large = {
            name: buffers[name]
            for name, size in sizes.items()
            if size >= LARGE_BYTES and _is_plain(buffers[name])
        }
        tensors, size = list(large.values()), sum(sizes[name] for name in large)
        # A CUDA graph would replay the outcome of one comparison.
        if size >= LEAST_TOTAL_BYTES and not accelerator.is_capturing(self._device):
            if not self._measured_bytes / 2 < size < self._measured_bytes * 2:
                self._measure(tensors, size, send)
            if self._compares:
                for name, is_equal in zip(large, self._are_equal(tensors), strict=True):
                    if is_equal:
                        del sizes[name]
        if sizes:
            send([buffers[name] for name in sizes])
            traffic.note("DDP's buffer broadcast", sum(sizes.values()), self._group)
        if not self._has_warned:
            self._sent.update(sizes)
            self._bytes_by_pass[-1] += sum(sizes.values())

    def on_pass(
        self, model: str, step_seconds: float | None, bytes_per_second: float | None
    ) -> None:
        """Count a backward pass, and warn once if the broadcast takes a large part of each step.

        Args:
            step_seconds: qsgd's measurement of a step, or None while it chooses the bit width.
            bytes_per_second: qsgd's measurement of the network, if it has one.
        """
        if self._has_warned:
            return
        if len(self._bytes_by_pass) >= _PASSES:
            size = median_high(self._bytes_by_pass)
            rate = self._bytes_per_second or bytes_per_second
            if (
                rate
                and step_seconds
                and size / rate > max(_SLOW_SHARE * step_seconds, _SLOW_SECONDS)
            ):
                self._has_warned = True
                names = [name for name, _ in self._sent.most_common()]
                say(wording.buffers_are_slow(model, names, size, size / rate))
            self._sent.clear()
            self._bytes_by_pass.clear()
        self._bytes_by_pass.append(0)

    def _measure(self, tensors: Sequence[Tensor], size: int, send: Send) -> None:
        """Decide whether to compare `tensors`, which have `size` bytes, before sending them."""
        self._measured_bytes = size
        self._is_on_cpus = not self._largest(any(not tensor.is_cpu for tensor in tensors))
        # Time DDP's own broadcast, because NCCL may use a faster network than Arignote's messages.
        latency = min(self._send_seconds(send, 1) for _ in range(_TIMED_CHECKS))
        self._bytes_per_second = measure_rate(
            lambda probe: max(self._send_seconds(send, probe) - latency, _LEAST_SECONDS),
            LEAST_TOTAL_BYTES // 2,
            min(size, _MOST_PROBE_BYTES),
            max(_PROBE_SECONDS, _PROBE_LATENCIES * latency),
            confirms=True,
            skips_sizes=True,
        )
        check_seconds = min(self._check_seconds(tensors) for _ in range(_TIMED_CHECKS))
        self._compares = size / self._bytes_per_second > _MARGIN * check_seconds

    def _send_seconds(self, send: Send, size: int) -> float:
        probe = torch.zeros(size, dtype=torch.uint8, device=self._device)
        return self._seconds(partial(send, [probe]))

    def _check_seconds(self, tensors: Sequence[Tensor]) -> float:
        return self._seconds(partial(self._are_equal, tensors))

    def _seconds(self, run: Callable[[], object]) -> float:
        """Return how long `run` takes on the slowest rank."""
        begun = time.perf_counter_ns()
        run()
        if accelerator.is_gpu(self._device):
            accelerator.wait_for_stream(self._device)
        return self._largest(time.perf_counter_ns() - begun) / 1e9

    def _largest(self, value: int) -> int:
        values = torch.full((1,), value, dtype=torch.int64, device=self._device)
        dist.all_reduce(values, dist.ReduceOp.MAX, self._group)
        return int(values)

    def _are_equal(self, tensors: Sequence[Tensor]) -> list[bool]:
        """Return whether each tensor has the same bits on all ranks. This waits for a GPU once."""
        if self._is_on_cpus:
            # This hash is much faster on a CPU, but a GPU cannot compute it.
            own = cpu_checksums((one.resolve_conj().resolve_neg() for one in tensors), self._device)
        else:
            own = torch.stack([mixed_sum_on_device(one).to(self._device) for one in tensors])
        return equal_on_all_ranks(own, self._group)


def _is_plain(tensor: Tensor) -> bool:
    """Return whether a checksum of the tensor's memory covers all that DDP would send."""
    is_special = tensor.is_meta or tensor.is_quantized or tensor.is_nested
    return tensor.layout == torch.strided and not (is_special or internals.is_wrapper(tensor))
