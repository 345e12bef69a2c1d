"""Warnings and errors that identify the late workers when communication stalls or times out."""

from __future__ import annotations

import time
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NoReturn

from arignote.base.errors import LostWorkerError, UserError
from arignote.base.log import logger
from arignote.comm.base import Communicator
from arignote.comm.watchdog import StatusQueries

ANSWER_AFTER_SECONDS = 0.2
LONG_WAIT_SECONDS = 20.0
"""Warn about a wait after this time, or after _LONG_WAIT_STEPS steps if that is longer."""
_LONG_WAIT_STEPS = 10

observers: list[Callable[[str, float], None]] = []
"""Callbacks that are called repeatedly during a wait, with its description and start time. A
callback can raise an error if it knows that the wait will never end."""
speaks_instead: Callable[[float], bool] = lambda _: False  # noqa: E731
"""Takes the start time of this thread's wait, and returns whether other code reports the wait."""
named_at = 0.0
"""When `name_wait` was last called."""


def name_wait(line: str) -> None:
    """Log a warning about a long wait, and record the time to avoid duplicate warnings."""
    global named_at
    named_at = time.monotonic()
    logger.warning(line)


def checksum(text: str) -> int:
    """Hash a collective's name into an ID, used to detect workers that make different calls.

    The ID is at least 2**32, so it cannot collide with the value counts that identify other calls.
    """
    return zlib.crc32(text.encode()) + (1 << 32)


class Diagnosing(Communicator):
    """A communicator that queries the other workers during long waits to report who is late."""

    _status: StatusQueries | None = None
    _long = _reported = 0.0
    """The start times of the last long wait, and of the last wait that this worker warned about."""

    def still_waiting(self, what: str, begun: float, peers: Sequence[int] = ()) -> None:
        waited = time.monotonic() - begun
        if self._status is None or waited < ANSWER_AFTER_SECONDS:
            return
        self._tell_observers(what, begun)
        self._status.answer(what)
        if speaks_instead(begun) or not self._is_long(waited) or self._long == begun:
            return
        self._long = begun
        here = self._here(what)
        if self.rank != min(here):
            return  # Only the lowest waiting rank reports.
        self._reported = begun
        missing = set(range(self.size)) - here.keys()
        # Prefer unresponsive ranks, because our peer may itself be waiting for another worker.
        late = missing & set(peers) or missing or set(peers)
        since = time.strftime("%H:%M:%S", time.localtime(time.time() - waited))
        if late:
            line = f"still waiting for {self._names(late)} at {what} (since {since})"
            name_wait(". ".join(filter(None, [line, self.long_wait_advice])))
        else:
            name_wait(
                f"the workers have been waiting since {since}, although all of them are "
                f"responding: {self._places(here)}"
            )

    def _tell_observers(self, what: str, begun: float) -> None:
        for observer in observers:
            observer(what, begun)

    def _waited(self, what: str, begun: float) -> None:
        """Log that a wait has ended, if this worker warned about it earlier."""
        if self._reported == begun:
            logger.warning(f"{what} is continuing after a wait of {time.monotonic() - begun:.0f} s")

    def _is_long(self, waited: float) -> bool:
        usual = max(LONG_WAIT_SECONDS, _LONG_WAIT_STEPS * self.step_seconds())
        return waited > (self.long_wait_seconds or usual)

    def _here(self, what: str) -> dict[int, str]:
        """Return a mapping from each responding rank to the operation that it is waiting for."""
        assert self._status is not None
        return {self.rank: what, **self._status.ask(what)}

    def _names(self, ranks: Iterable[int]) -> str:
        return ", ".join(str(self.peers[rank]) for rank in sorted(ranks))

    def _places(self, here: Mapping[int, str]) -> str:
        """Describe where workers wait, as in `worker 0 is at step 16, worker 1 is at step 17`."""
        by_place: dict[str, list[str]] = {}
        for rank, what in sorted(here.items()):
            by_place.setdefault(what, []).append(str(self.peers[rank].rank))
        return ", ".join(
            f"worker {ranks[0]} is at {what}"
            if len(ranks) == 1
            else f"workers {', '.join(ranks)} are at {what}"
            for what, ranks in by_place.items()
        )

    def _mismatch(self, what: str) -> UserError:
        """Build the error for workers that have called different collectives."""
        return UserError(
            f"{self._places(self._here(what))}. All workers must make the same calls in the same "
            "order. Look for a call that only some workers make. Common causes are a call under "
            "`if rank == 0`, a loop that runs longer on some workers, and calling backward() on a "
            "constant loss."
        )

    def _name_missing(self, what: str) -> NoReturn:
        here = self._here(what)
        missing = set(range(self.size)) - here.keys()
        if not missing and len(set(here.values())) > 1:
            raise self._mismatch(what)
        if not missing:
            raise LostWorkerError(
                f"{what} timed out after {self.longest_wait_seconds:g} s, although all workers "
                f"responded. Check the network between them, or increase {self.timeout_name}."
            )
        ranks = ", ".join(str(self.peers[rank].rank) for rank in sorted(here))
        raise LostWorkerError(
            f"{self._names(missing)} did not reach {what} within {self.longest_wait_seconds:g} s "
            f"(ranks waiting there: {ranks}). Check that worker, or increase {self.timeout_name}."
        )

    def _name_late(self, late: set[int], what: str) -> NoReturn:
        """Raise a timeout error for point-to-point messages with the ranks in `late`."""
        here = self._here(what)
        silent = set(range(self.size)) - here.keys()
        # Prefer unresponsive ranks, because in a ring our peer may be waiting for another worker.
        names = self._names(late & silent or silent or late)
        raise LostWorkerError(
            f"{names} did not finish {what} within {self.longest_wait_seconds:g} s. Check that "
            f"worker and its network connection, or increase {self.timeout_name}."
        )
