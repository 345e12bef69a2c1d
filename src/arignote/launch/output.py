"""Filter a run's output: show what workers print, and hold back the MPI launcher's messages."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Protocol

from arignote.base.control import LOST, RELAYED
from arignote.base.failure import ERROR_PREFIX
from arignote.launch.flavors.base import Flavor
from arignote.launch.outcome import Outcome
from arignote.launch_common import gpu_advice

_KEPT_LINES = 200


class Screen(Protocol):
    """Interface for displaying a run's output and tracking whether it has started or ended."""

    joined: bool
    """All workers have joined."""
    ended: bool
    """The run is over."""

    def line(self, text: str, *, error: bool) -> None:
        """Show a line that a worker printed."""

    def refresh(self) -> None:
        """Update the display. Called many times per second during the run."""


class Output:
    """Displays worker output as it arrives, and holds back the MPI launcher's own messages."""

    def __init__(self, flavor: Flavor, screen: Screen) -> None:
        self._flavor = flavor
        self._screen = screen
        self.noise: list[str] = []
        """Lines of the MPI launcher's messages."""
        self.errors: list[str] = []
        """Errors printed by remote workers, which cannot write to the control directory."""
        self._last_stderr = deque[str](maxlen=_KEPT_LINES)

    def read(self, stream: Iterable[bytes], error: bool, folder: Path | None = None) -> None:
        """Read stdout (or stderr, if `error`) until EOF, and display the workers' lines.

        Status markers that remote workers print are saved as files in the control directory
        `folder`.
        """
        held: list[str] = []
        sifted = error or self._flavor.noise_on_stdout
        for raw in stream:
            # Open MPI ends the message of an aborting worker with a zero byte.
            text = raw.decode(errors="replace").rstrip("\n").strip("\0")
            if folder is not None and (mark := re.search(RELAYED + r"([\w-]+)$", text)):
                _touch(folder / mark[1])
                # The empty line before a relayed marker may look like the start of a launcher
                # message.
                text, held = text[: mark.start()], held if any(held) else []
                if not text:
                    continue
            if sifted and (held or self._flavor.starts_noise(text)):
                held.append(text)
                while held and self._flavor.ends_noise(held):
                    held = self._release(held, error)
                    death = self._flavor.death("\n".join(self.noise))
                    if folder is not None and death is not None and death.signal:
                        _touch(folder / LOST)
            elif error and text.startswith(ERROR_PREFIX):
                self.errors.append(text)
            elif text.strip() or not error:
                self._screen.line(text, error=error)
                if error:
                    self._last_stderr.append(text)
        while held:
            held = self._release(held, error)

    def show_held_lines(self, outcome: Outcome, *, by_script: bool) -> None:
        """Print the held-back error messages that `outcome` does not already report."""
        reported = outcome.report.text() if outcome.report is not None else None
        # Several workers may report the same error.
        for line in dict.fromkeys(self.errors):
            if line != reported:
                self._screen.line(line, error=True)
        has_cause = by_script or outcome.report is not None or outcome.death is not None
        if outcome.exit_code and not (has_cause or outcome.asked_to_stop or outcome.overdue):
            # No cause was identified, so show the launcher's raw messages.
            for line in self.noise:
                self._screen.line(line, error=True)
        # A worker that has not joined the run writes no report, and only prints its traceback.
        is_unreported = outcome.exit_code and outcome.report is None
        if is_unreported and (advice := gpu_advice.about_fork("\n".join(self._last_stderr))):
            self._screen.line(f"arignote: {advice}", error=True)

    def _release(self, lines: list[str], error: bool) -> list[str]:
        """Store the buffered lines if they are a launcher message, and display them otherwise.

        If the last line could start a new launcher message, it is returned to stay buffered.
        """
        if self._flavor.is_noise(lines):
            self.noise += lines
            return []
        again = lines[-1:] if len(lines) > 1 and self._flavor.starts_noise(lines[-1]) else []
        for line in lines[: len(lines) - len(again)]:
            self._screen.line(line, error=error)
        return again


def _touch(mark: Path) -> None:
    """Create a marker file, keeping any earlier timestamp so that failures can be ordered."""
    with suppress(OSError):
        mark.touch(exist_ok=False)
