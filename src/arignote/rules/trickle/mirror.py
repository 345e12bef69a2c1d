"""Keep a GPU copy of `trickle`'s message buffer, transferring each message on a side stream."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from arignote.base.accelerator import Mark, SideStream


class Mirror:
    """Copies message rows between a pinned host buffer and its copy on a GPU.

    The previous update pass must have finished before rows are copied.

    Args:
        written: the byte ranges in a row that the update passes on this device write.
    """

    def __init__(self, host: torch.Tensor, device: torch.device, written: Sequence[slice]) -> None:
        self._host = host
        self.buffer = host.to(device)
        self._stream = SideStream(device)
        self._written: list[slice] = []
        # Merge adjacent ranges. If all weights are on this device, only one range remains.
        for part in sorted(written, key=lambda part: part.start):
            start = part.start
            if self._written and self._written[-1].stop == start:
                start = self._written.pop().start
            self._written.append(slice(start, part.stop))

    def upload(self, rows: Sequence[int]) -> None:
        """Copy consecutive rows to the GPU, overlapping with work that is already queued."""
        if rows:
            part = slice(rows[0], rows[-1] + 1)
            self._stream.copy_(self.buffer[part], self._host[part]).precede()

    def download(self, row: int) -> list[Mark]:
        """Start copying a row to the host after the queued work; return completion events."""
        self._stream.follow()
        host = self._host[row]
        copies = []
        for part in self._written:
            copies.append(self._stream.copy_(host[part], self.buffer[row, part]))
        return copies
