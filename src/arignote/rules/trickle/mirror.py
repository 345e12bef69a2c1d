"""The copy of the messages on a GPU. Each message crosses once, on a stream of its own."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from arignote.base.accelerator import Mark, SideStream


class Mirror:
    """Copies rows between the pinned `host` buffer and `device`; the last pass must have ended.

    Args:
        written: the bytes of a row that the passes on this device write.
    """

    def __init__(self, host: torch.Tensor, device: torch.device, written: Sequence[slice]) -> None:
        self._host = host
        self.buffer = host.to(device)
        self._stream = SideStream(device)
        self._written: list[slice] = []
        # If all weights are on this device, the parts join to one.
        for part in sorted(written, key=lambda part: part.start):
            start = part.start
            if self._written and self._written[-1].stop == start:
                start = self._written.pop().start
            self._written.append(slice(start, part.stop))

    def upload(self, rows: Sequence[int]) -> None:
        """Copy neighboring rows to the device, while that is still busy with the backward pass."""
        if rows:
            part = slice(rows[0], rows[-1] + 1)
            self._stream.copy_(self.buffer[part], self._host[part]).precede()

    def download(self, row: int) -> list[Mark]:
        """Copy a row to the host when the queued passes have ended; return when it is there."""
        self._stream.follow()
        host = self._host[row]
        return [self._stream.copy_(host[part], self.buffer[row, part]) for part in self._written]
