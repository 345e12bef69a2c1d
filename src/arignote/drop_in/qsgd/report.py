"""Count the bytes that `qsgd` sends, and report the chosen bit width and rule to the user."""

from __future__ import annotations

import math

from torch import Tensor

from arignote.base import wording
from arignote.comm.waiting import say
from arignote.drop_in.qsgd.choice import BitWidthTuner
from arignote.drop_in.qsgd.codec import BLOCK
from arignote.drop_in.qsgd.fastest import codec_for


class QsgdReporter:
    """Prints a message when the bit width is chosen, and when quantization is turned on or off.

    Attributes:
        obstacle: why `auto` stays on `qsgd` (empty if switching is not faster), or else None.
    """

    total_bytes = 0.0
    """The bytes that this host has sent for all models, excluding sparse gradients."""
    _models = 0
    """The number of models. Messages include a model's name only if there are several."""

    def __init__(self, name: str, choice: BitWidthTuner, hosts: int, *, prints: bool) -> None:
        QsgdReporter._models += 1
        self.name = name
        self.obstacle: str | None = None
        self.sent_bytes = 0.0
        """The bytes that a host sends in this backward pass, without padding; inf if unknown."""
        self._choice = choice
        self._copies = 2 * (hosts - 1) / hosts
        self._prints = prints
        self._was_rounded: bool | None = None

    @property
    def _shown_name(self) -> str:
        return self.name if QsgdReporter._models > 1 else ""

    def note(self, bucket: Tensor) -> None:
        """Add a gradient bucket to the bytes sent in the current backward pass."""
        row_bytes = codec_for(self._choice.bits, bucket.dtype, bucket.device).row_bytes
        rows = math.inf if bucket.is_sparse else bucket.numel() / BLOCK
        self.sent_bytes += (size := self._copies * rows * row_bytes)
        QsgdReporter.total_bytes += size if size < math.inf else 0

    def end_pass(self) -> None:
        """Reset the byte count, and print the bit width if there is a new choice to report."""
        choice, self.sent_bytes = self._choice, 0.0
        if self._prints and choice.settled and (choice.bits < 32) != self._was_rounded:
            self._was_rounded = choice.bits < 32
            facts = self._shown_name, choice.bits, choice.settled.sent_bytes, self.obstacle
            say(wording.gradients_travel(*facts, is_fixed=choice.is_fixed))

    def at_end(self) -> None:
        """Print `auto`'s decision if training ended before a bit width was chosen."""
        if self._prints and self._was_rounded is None:
            say(wording.ended_before_choice(self._shown_name, self.obstacle))
