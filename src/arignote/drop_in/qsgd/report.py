"""Count the bytes that `qsgd` sends, and report the chosen bit width and rule to the user."""

from __future__ import annotations

import math
from collections.abc import Callable

from torch import Tensor

from arignote.base import wording
from arignote.base.errors import sentences
from arignote.comm.waiting import say
from arignote.drop_in.qsgd.choice import BitWidthTuner
from arignote.drop_in.qsgd.codec import BLOCK
from arignote.drop_in.qsgd.fastest import codec_for


class QsgdReporter:
    """Prints a message when the bit width is chosen, and when the kind of compression changes.

    Attributes:
        has_choice: whether the bit width is confirmed, and no switch to `trickle` is in sight.
        obstacle: why `auto` stays on `qsgd` for good although `trickle` seemed faster, if it does.
        late_obstacle: the reason to give if `trickle` later becomes faster.
        lack_of_gain: why `auto` has not switched so far. The reason may not last, so it is only
            added to a message that is due anyway.
        low_rank_obstacle: why low-rank gradients cannot be used, if they were called for.
        masked_matrices: the number of matrices that must not be sent as low-rank factors.
    """

    total_bytes = 0.0
    """The bytes that this host has sent for all models, excluding sparse gradients."""
    _models = 0
    """The number of models. Messages include a model's name only if there are several."""

    def __init__(self, name: str, choice: BitWidthTuner, hosts: int, *, prints: bool) -> None:
        QsgdReporter._models += 1
        self.name = name
        self.has_choice = False
        self.obstacle = self.late_obstacle = self.lack_of_gain = self.low_rank_obstacle = ""
        self.masked_matrices = 0
        self._hosts = hosts
        self.sent_bytes = 0.0
        """The bytes that a host sends in this backward pass, without padding; inf if unknown."""
        self._choice = choice
        self._copies = 2 * (hosts - 1) / hosts
        self._prints = prints
        self._shown: float | None = None
        """The last bit width that was printed, where 4 also stands for 8, and 1 for all below 4."""
        self._shown_reasons: set[str] = {""}
        self.passes_per_step: Callable[[], int | None] = lambda: 1
        """Returns the usual number of synchronizing passes per step, or None if it is unknown."""
        self.is_sharded = False
        self._has_reported_passes = False

    @property
    def _shown_name(self) -> str:
        return self.name if QsgdReporter._models > 1 else ""

    def note(self, bucket: Tensor) -> None:
        """Add a gradient bucket to the bytes sent in the current backward pass."""
        row_bytes = codec_for(self._choice.quantized_bits, bucket.dtype, bucket.device).row_bytes
        self._choice.exact_bits = 8 * bucket.element_size()
        rows = math.inf if bucket.is_sparse else bucket.numel() / BLOCK
        self.note_bytes(self._copies * rows * row_bytes)

    def note_bytes(self, size: float) -> None:
        """Add to the bytes sent in the current backward pass."""
        self.sent_bytes += size
        QsgdReporter.total_bytes += size if size < math.inf else 0

    def on_window(self) -> None:
        """Take up `late_obstacle` if the last timing shows that it matters."""
        if self.late_obstacle and (self._choice.bits < 4 or self._choice.trickle_pays(self._hosts)):
            self.obstacle = self.late_obstacle

    def end_pass(self, *, expects_trickle: bool) -> None:
        """Reset the byte count, and print the bit width if there is a new choice to report."""
        self.sent_bytes = 0.0
        timing = None if expects_trickle else self._choice.settled
        self.has_choice = timing is not None
        if timing is not None and self._prints:
            self._print(timing.sent_bytes)

    def _print(self, size: float) -> None:
        choice, passes = self._choice, self.passes_per_step()
        kind, obstacle = (
            1 if choice.bits < 4 else 4 if choice.bits == 8 else choice.bits,
            self.obstacle,
        )
        low_rank_obstacle = self.low_rank_obstacle if choice.bits == 4 else ""
        lack_of_gain, self.lack_of_gain = "" if obstacle else self.lack_of_gain, ""
        if kind != self._shown:
            self._shown = kind
            facts = self._shown_name, choice.bits, size, obstacle
            message = wording.gradients_travel(
                *facts,
                is_fixed=choice.is_fixed,
                is_step=passes == 1,
                script_bytes=choice.latest.script_bytes,
            )
            masked = wording.masked_matrices(self.masked_matrices if choice.bits < 4 else 0)
            say(sentences(message, lack_of_gain, wording.no_low_rank(low_rank_obstacle), masked))
        elif new := {obstacle, low_rank_obstacle} - self._shown_reasons:
            message = wording.same_bits(self._shown_name, choice.bits, obstacle * (obstacle in new))
            say(sentences(message, wording.no_low_rank(low_rank_obstacle)))
        self._shown_reasons |= {obstacle, low_rank_obstacle}
        is_costly = choice.bits < 32 or choice.is_fixed
        if passes and passes > 1 and is_costly and not self._has_reported_passes:
            self._has_reported_passes = True
            name = self._shown_name
            say(wording.syncs_several_passes(name, passes, size, is_sharded=self.is_sharded))

    def observe_again(self) -> None:
        """Announce that low-rank gradients pause, and report the next bit width in any case."""
        if self._prints:
            say(wording.observes_again(self._shown_name))
            self._shown = self._shown and math.inf

    def at_end(self) -> None:
        """Print why `auto` did not switch, if training ended before a bit width was chosen."""
        if self._prints and (self.lack_of_gain or self.obstacle not in self._shown_reasons):
            self._print(math.inf)
