"""Keep the workers' rules in step, although their scripts may decide differently.

Under DDP all workers have the same gradients and weights, so they skip the same steps, lower their
learning rates together, and stop together. If their weights differ, one worker may do so alone.

- A worker that has **skipped a step** lets its rule run without an update. It cannot tell a skipped
  step from an accumulation by itself. So where a step may be missing, and the script does something
  else than the last time, it waits until the journal shows whether the others have made one.
- **Learning rates** that differ are reported.
- A worker that waits for one that has **left its loop** stops, and names that cause.

At **the end of its script**, a worker leaves if it can, and otherwise waits as long as the
others' hosts answer.
"""

from __future__ import annotations

import math
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from arignote.base import internals
from arignote.base.errors import LostWorkerError, UserError
from arignote.base.log import logger
from arignote.comm.base import Communicator
from arignote.comm.keepalive import Keepalive
from arignote.ddp.journal import ENDED, LEFT_GROUP, Journal, Peer, Position, StepEntry

_PASS = "a backward pass"
_STEP = "a step"
_AMONG_SOME = "the call of "
_MOST_COUNTED = 64
"""Longer runs of passes or collectives without a step count as one situation."""
_KEPT_RATES = 4096
_RATE_TOLERANCE = 0.01
_STUCK_SECONDS = 3.0
"""A collective that does not wait for all workers, such as a broadcast, has ended by then."""
_IDLE_NAP_SECONDS = 0.02
_UNEVEN_ADVICE = (
    "give every worker the same number of batches, and decide an early stop by a value that all "
    "workers share, such as an all_reduce of the loss"
)
_MakeStep = Callable[[Callable[["Clock"], None]], None]


@dataclass(eq=False)
class Clock:
    """The steps of one module whose rule runs in `optimizer.step()`."""

    number: int
    make_skipped_step: weakref.WeakMethod[_MakeStep]
    """It runs the rule without an update, and so the rules of modules with the same optimizer.
    Before that, it passes the clocks of those modules to its argument, which counts their step."""
    steps: int = 0
    open_passes: int = 0
    """Its synchronizing backward passes since its last step."""
    rates: deque[float] = field(default_factory=lambda: deque(maxlen=_KEPT_RATES))
    """The learning rates of its last steps."""
    matched: dict[int, int] = field(default_factory=dict)
    """For each peer, the number of its steps that were compared with ours."""


class Progress:
    """This worker's position in its script, for all of its modules; `comm` serves nothing else."""

    def __init__(self, comm: Communicator) -> None:
        self.comm = comm
        self.workers = comm.size
        self._keepalive = Keepalive(comm)
        self._journal = Journal(comm)
        self._clocks: list[Clock] = []
        self._position = Position(0, 0)
        self._collectives_since_pass = 0
        self._last_time: dict[tuple[int, ...], str] = {}
        """What the script did when it was last in a situation."""
        self._stepped_last = -1
        self._may_have_skipped = False
        self._doing = ""
        self._only_waits_for_ends = False
        self._warnings: set[str] = set()

    def add_clock(self, make_skipped_step: _MakeStep) -> Clock:
        """Return the clock for a further module; all workers add theirs in the same order."""
        clock = Clock(len(self._clocks), weakref.WeakMethod(make_skipped_step))
        self._clocks.append(clock)
        return clock

    def on_pass(self, clock: Clock | None) -> None:
        """A synchronizing backward pass reaches a module. No rule may run now, so we take note."""
        # One pass may reach several modules, so only this module's own step can be missing.
        if clock is not None and clock.open_passes:
            self._note(_PASS)
        self._position = Position(self._position.passes + 1, self._position.collectives)
        self._collectives_since_pass = 0
        self._doing = ""
        if clock is not None:
            clock.open_passes += 1

    def before_step(self, clock: Clock | None) -> None:
        """An optimizer's step begins."""
        if clock is not None:
            self._note(f"{_STEP} of module {clock.number}", stepping=clock)
        self._catch_up(_STEP)

    def before_rule(self, clock: Clock, learning_rate: float) -> None:
        """The module's rule is about to run."""
        self._count_step(StepEntry(clock.number, self._position, learning_rate))

    def after_rule(self, clock: Clock) -> None:
        """The module's step has ended. The passes of its closure belonged to it too."""
        clock.open_passes = 0
        self._stepped_last = clock.number

    def before_collective(self, place: str, *, blocks: bool = True) -> None:
        """The script calls a collective of all workers.

        Raises:
            UserError: another worker has left its loop, and will not make this call.
        """
        self._note(place)
        self._position = Position(self._position.passes, self._position.collectives + 1)
        self._collectives_since_pass += 1
        # The others would take this worker for stuck, if it named the place before it caught up.
        self._doing = ""
        self._journal.read()
        self._catch_up(place)
        self._doing = place if blocks else ""
        self._journal.send(self._position, self._doing)
        if blocks:
            self._refuse_other_collective(place)

    @contextmanager
    def waiting_for_some(self, place: str) -> Iterator[None]:
        """Within the block, the script waits for some of the workers, which has no position."""
        self._doing = f"{_AMONG_SOME}{place}"
        self._journal.send(self._position, self._doing)
        try:
            yield
        finally:
            self._doing = ""
            self._journal.send(self._position)

    def leave_group(self) -> None:
        """The script destroys its process group, and may go on alone for long."""
        # Waiting here is only worth it if a step usually follows.
        if self._last_time.get(self._situation(), "").startswith(_STEP):
            self._note(LEFT_GROUP)
        self._announce_end(LEFT_GROUP)

    def end(self) -> None:
        """Tell the others that the script has ended, after the steps that they still need."""
        self._note(ENDED)
        self._announce_end(ENDED)

    def wait_for_end_of_all(self) -> None:
        """Wait as long as the others live, because their scripts may take any time; collective."""
        self._only_waits_for_ends = True
        with self._without_deadline():
            for peer in self._journal.peers:
                while peer.doing != ENDED:
                    self._journal.wait_for(peer, ENDED)
        self._journal.close()

    def _announce_end(self, doing: str) -> None:
        # For the moment, the end counts as a collective. So workers that are all unsure of a step
        # see that the others have come as far.
        last = self._position
        self._position = Position(last.passes, last.collectives + 1)
        self._doing = ""
        self._journal.read()
        with self._without_deadline():
            self._catch_up(doing)
        self._position = last
        self._doing = doing
        self._journal.send(last, doing)

    @contextmanager
    def _without_deadline(self) -> Iterator[None]:
        comm = self.comm
        timeout_seconds = comm.timeout_seconds
        try:
            with self._keepalive:
                comm.timeout_seconds = math.inf
                comm.nap_seconds = _IDLE_NAP_SECONDS
                yield
        finally:
            comm.timeout_seconds = timeout_seconds
            comm.nap_seconds = 0.0

    def _refuse_vanished_host(self, what: str) -> None:
        awaited = [self.comm.peers[one.rank] for one in self._journal.peers if one.doing != ENDED]
        lost = [peer for peer in awaited if self._keepalive.has_vanished(peer.host)]
        # An error would make the launcher kill a worker that is still saving.
        if lost and (lost == awaited or not self._only_waits_for_ends):
            raise LostWorkerError(
                f"the host of {lost[0]} has not answered for {self._keepalive.timeout_seconds:g} "
                f"s, while worker {self.comm.rank} waits at {what}: check that host, and whether "
                "it has saved its results"
            )

    # Skipped steps

    def _situation(self) -> tuple[int, ...]:
        counts = [self._collectives_since_pass, *(clock.open_passes for clock in self._clocks)]
        return self._stepped_last, *(min(count, _MOST_COUNTED) for count in counts)

    def _note(self, event: str, stepping: Clock | None = None) -> None:
        """Compare what the script does now with the last time, if a step may be missing."""
        if not any(clock.open_passes for clock in self._clocks):
            return
        situation = self._situation()
        usual = self._last_time.get(situation, "")
        is_missing = any(clock.open_passes and clock is not stepping for clock in self._clocks)
        if is_missing and usual != event:
            self._may_have_skipped = True
        if usual.startswith(_STEP) and stepping is None:
            # All workers may have skipped this one step. That must not hide a later skip by one.
            del self._last_time[situation]
        else:
            self._last_time[situation] = event

    def _catch_up(self, what: str) -> None:
        """Run the rules for the steps that other workers have begun before this position."""
        journal = self._journal
        if journal.is_due or self._may_have_skipped:
            journal.send(self._position, self._doing)
            journal.read()
        self._match_steps()
        if not self._may_have_skipped:
            return
        self._may_have_skipped = False
        for peer in journal.peers:
            while peer.position < self._position and not peer.has_left:
                journal.wait_for(peer, what)
                self._match_steps()

    def _match_steps(self) -> None:
        # While a rule waits, messages of any peer may come in, so we begin anew after each step.
        while any(self._match_next_step(peer) for peer in self._journal.peers):
            pass

    def _match_next_step(self, peer: Peer) -> bool:
        """Match the peer's oldest step with one of ours, and return whether that was possible."""
        # The peer may have wrapped a module that this worker has not yet.
        if not peer.steps or peer.steps[0].module >= len(self._clocks):
            return False
        theirs = peer.steps[0]
        clock = self._clocks[theirs.module]
        number = clock.matched.get(peer.rank, 0) + 1
        if number > clock.steps:
            if theirs.position >= self._position:
                return False
            self._make_skipped_step(clock, theirs)
        self._compare_rates(clock, number, peer, theirs.learning_rate)
        clock.matched[peer.rank] = number
        peer.steps.popleft()
        return True

    def _make_skipped_step(self, clock: Clock, theirs: StepEntry) -> None:
        def count(one: Clock) -> None:
            self._count_step(StepEntry(one.number, theirs.position, math.nan))
            # Only the passes that have followed the other worker's step still wait for one.
            one.open_passes = min(one.open_passes, self._position.passes - theirs.position.passes)

        count(clock)
        # What the script did instead of the step must not count as usual.
        self._last_time.clear()
        step = clock.make_skipped_step()
        if step is not None:
            step(count)

    def _count_step(self, step: StepEntry) -> None:
        clock = self._clocks[step.module]
        clock.steps += 1
        clock.rates.append(step.learning_rate)
        self._journal.add(step)
        if self._journal.is_due:
            self._journal.send(self._position, self._doing)
            self._journal.read()

    # What is reported

    def _compare_rates(self, clock: Clock, number: int, peer: Peer, theirs: float) -> None:
        age = clock.steps - number
        if self.comm.rank > 0 or age >= len(clock.rates):
            return
        own = clock.rates[-1 - age]
        # The rate of a skipped step is NaN, for which this is false.
        if abs(own - theirs) > _RATE_TOLERANCE * max(own, theirs):
            self._warn(
                "rates",
                f"the learning rate of step {number}, as a mean over the parameter groups, is "
                f"{own:g} on worker 0, but {theirs:g} on "
                f"worker {peer.rank}, whereas DDP keeps it equal: a schedule follows a worker's "
                "own loss, or has missed a step that this worker skipped; give ReduceLROnPlateau "
                "an all_reduce of the loss",
            )

    def while_waiting(self, what: str, begun: float) -> None:
        """This worker has waited for others since `begun`; tell them, and look for the cause.

        Raises:
            UserError: the wait would never end.
            LostWorkerError: a host has vanished.
        """
        # The threads of an exchange wait too, but they must not use the journal beside the script.
        is_main = threading.current_thread() is threading.main_thread()
        if not (is_main or internals.is_in_backward()):
            return
        self._journal.send(self._position, self._doing)
        self._journal.read()
        self._refuse_vanished_host(what)
        is_long = time.monotonic() - begun > _STUCK_SECONDS
        for peer in self._journal.peers:
            if is_long and self._waits_for_us(peer):
                raise self._stuck(peer, what)
            if is_long and self._may_wait_for_us(peer):
                self._warn("skipped", str(self._stuck(peer, what)))
            if self._only_waits_for_ends or not (peer.has_left and self._is_behind(peer)):
                continue
            if peer.doing == ENDED:
                raise self._stuck(peer, what)
            # An error would make the launcher kill that worker, which may be saving now.
            self._warn("left", f"{self._stuck(peer, what)}; the run stops when it has ended")

    def explain_failure(self) -> None:
        """Raise a UserError if a collective has failed because a worker never came to it."""
        self._journal.read()
        for peer in self._journal.peers:
            is_absent = peer.position.collectives < self._position.collectives
            # A worker that was further has stopped with the same diagnosis.
            if is_absent and (peer.has_left or peer.position.passes > self._position.passes):
                raise self._stuck(peer, self._doing or "a collective") from None

    def _refuse_other_collective(self, place: str) -> None:
        name = place.partition(" ")[0]
        for peer in self._journal.peers:
            if peer.position.passes >= self._position.passes or not peer.doing:
                continue
            if peer.doing.startswith(_AMONG_SOME):
                continue
            is_same_turn = peer.position.collectives == self._position.collectives
            is_other = is_same_turn and not peer.has_left and peer.doing.partition(" ")[0] != name
            has_ended = peer.doing == ENDED and not is_same_turn
            if is_other or has_ended:
                raise self._stuck(peer, place)

    def _is_behind(self, peer: Peer) -> bool:
        """Return whether `peer` lacks passes or steps that this worker has begun."""
        return peer.position.passes < self._position.passes or self._lacks_steps(peer)

    def _lacks_steps(self, peer: Peer) -> bool:
        return any(self._steps_of(peer, clock) < clock.steps for clock in self._clocks)

    def _steps_of(self, peer: Peer, clock: Clock) -> int:
        unmatched = sum(step.module == clock.number for step in peer.steps)
        return clock.matched.get(peer.rank, 0) + unmatched

    def _waits_for_us(self, peer: Peer) -> bool:
        """Return whether `peer` is in a collective that this worker cannot reach without it."""
        is_in_collective = bool(peer.doing) and not peer.has_left
        if not is_in_collective or peer.position.collectives <= self._position.collectives:
            return False
        return self._doing == ENDED or self._is_behind(peer)

    def _may_wait_for_us(self, peer: Peer) -> bool:
        """Return whether `peer` has skipped a step, and waits where it cannot catch up."""
        if peer.position != self._position or not self._lacks_steps(peer):
            return False
        # It may also be in the step of another module, which this worker has not begun.
        return peer.doing.startswith(_AMONG_SOME) or self._has_other_step(peer)

    def _has_other_step(self, peer: Peer) -> bool:
        return any(self._steps_of(peer, clock) > clock.steps for clock in self._clocks)

    def _stuck(self, peer: Peer, what: str) -> UserError:
        theirs = peer.position.passes
        own = self._position.passes
        places = (
            f"worker {peer.rank} is at {peer.doing or _STEP} after {theirs:,} backward passes, but "
            f"worker {self.comm.rank} has made {own:,} and waits at {what}"
        )
        if theirs != own:
            return UserError(f"{places}, so one of them has left its loop: {_UNEVEN_ADVICE}")
        if self._lacks_steps(peer):
            return UserError(
                f"{places}, because the first has skipped an optimizer.step(): decide that by a "
                "value that all workers share, such as an all_reduce of the gradient's norm"
            )
        return UserError(f"{places}: all workers must call the same collectives")

    def _warn(self, kind: str, line: str) -> None:
        if kind not in self._warnings:
            self._warnings.add(kind)
            logger.warning(line)
