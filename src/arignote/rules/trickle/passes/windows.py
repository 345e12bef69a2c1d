"""Stream state from pinned host memory through the GPU, one window (a range of elements) at a time.

While the pass computes on one window, one stream uploads the next window and another stream
downloads the previous one. The GPU buffers exist only during the pass, when the activations have
been freed.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from arignote.base.accelerator import Mark, SideStream

ELEMENTS = 1 << 23
"""The approximate size of a window."""
BUFFERS = 3
"""One buffer each for the upload, the computation and the download."""


class Windows:
    """Copies windows of host vectors to `device` and back, without blocking the host."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._up, self._down = SideStream(device), SideStream(device)
        self.done = Mark(device)
        """The host may access the vectors only after the device has reached this point."""

    def update(
        self, vectors: Sequence[Tensor], windows: Sequence[range], work: Callable[..., None]
    ) -> None:
        """Upload each window to the GPU, call `work` on it, and copy the result back."""
        # Each buffer fits only its own windows, so that together they never exceed the vectors.
        sizes = [max(map(len, windows[turn::BUFFERS]), default=0) for turn in range(BUFFERS)]
        buffers = [
            [one.new_empty(min(size, len(one)), device=self._device) for one in vectors]
            for size in sizes
        ]
        is_free = [Mark(self._device)] * BUFFERS
        try:
            for number, window in enumerate(windows):
                turn = number % BUFFERS
                on_host = [one[window.start : window.stop] for one in vectors]
                on_device = [one[: len(window)] for one in buffers[turn]]
                self._up.follow(is_free[turn])
                for target, source in zip(on_device, on_host, strict=True):
                    self._up.copy_(target, source).precede()
                work(number, *on_device)
                self._down.follow()
                for target, source in zip(on_host, on_device, strict=True):
                    is_free[turn] = self._down.copy_(target, source)
        finally:
            # The allocator reuses the buffers on the current stream, also after an error.
            self._down.join()
            self.done = Mark(self._device)
