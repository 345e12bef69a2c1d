"""Keep workers in sync when one of them skips an optimizer step that the others take.

Under a rule that waits for all workers in each round, the worker that skipped the step runs the
rule without a weight update. `trickle` does not need this (see `rules/slots.py`).

A worker cannot distinguish a skipped step from gradient accumulation by itself. So when a step may
be missing and the script deviates from its previous behavior, the worker waits until the journal
shows whether the others took a step.
"""

from __future__ import annotations

import math
import weakref
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass

from arignote.drop_in.checks.journal import STEP, Journal, StepEntry
from arignote.drop_in.checks.stalls import LEFT_GROUP

_MOST_COUNTED = 64
"""The cap on the counts that make up a *situation* (see `_situation`), to limit memory use."""
MakeStep = Callable[[Callable[[int], None]], None]
"""Before that, it calls its argument with the id of each other module, to count the step."""


@dataclass
class _Module:
    make_step: weakref.WeakMethod[MakeStep]
    open_passes: int = 0
    """The number of synchronizing backward passes since the module's last step."""


class Skips:
    """Detects optimizer steps that this worker skipped, and runs the rule to make up for them."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._rank = journal.own.rank
        self._modules: dict[int, _Module] = {}
        self._steps: Counter[tuple[int, int]] = Counter()
        """The latest known step number, keyed by (rank, module)."""
        self._unmatched = {peer.rank: deque[StepEntry]() for peer in journal.peers}
        self._collectives_since_pass = 0
        self._last_time: dict[tuple[int, ...], str] = {}
        """What the script did next when it was last in each situation (see `_situation`)."""
        self._stepped_last = -1
        self._may_have_skipped = False

    def add(self, module: int, make_step: MakeStep) -> None:
        """Start tracking a module; `make_step` runs its rule without a weight update."""
        self._modules[module] = _Module(weakref.WeakMethod(make_step))

    def on_step(self, rank: int, step: StepEntry) -> None:
        """Record a step that any worker, including this one, has started."""
        self._steps[rank, step.module] = step.number
        if rank != self._rank:
            self._unmatched[rank].append(step)

    def lacks_steps(self, rank: int, other: int, *, of_any_module: bool = False) -> bool:
        """Return whether worker `rank` has yet to start a step that worker `other` has started."""
        modules = {module for _, module in self._steps} if of_any_module else self._modules
        return any(self._steps[rank, module] < self._steps[other, module] for module in modules)

    def on_pass(self, module: int) -> None:
        """Record a synchronizing backward pass, and flag a step that may have been skipped."""
        if module in self._modules:
            # One pass may reach several modules, so only this module's own step can be missing.
            if self._modules[module].open_passes:
                self._note("a backward pass")
            self._modules[module].open_passes += 1
        self._collectives_since_pass = 0

    def before_step(self, module: int) -> None:
        """Make up for any skipped steps before an optimizer step begins."""
        if not self._modules:
            # The rule handles skipped steps itself (`rules/slots.py`), so drop the peers' steps.
            for steps in self._unmatched.values():
                steps.clear()
            return
        if module in self._modules:
            self._note(f"{STEP} of module {module}", stepping=module)
        self._catch_up(STEP)

    def after_rule(self, module: int) -> None:
        """Record that the module's step has ended, including its closure's backward passes."""
        if module in self._modules:
            self._modules[module].open_passes = 0
            self._stepped_last = module

    def before_collective(self, place: str) -> None:
        """Make up for any skipped steps before the script calls a collective or ends.

        The journal's position must already include this call.
        """
        # The script may continue alone for a long time, so wait only if a step usually follows.
        if place != LEFT_GROUP or self._last_time.get(self._situation(), "").startswith(STEP):
            self._note(place)
        self._collectives_since_pass += 1
        self._journal.read()
        self._catch_up(place)

    def _situation(self) -> tuple[int, ...]:
        passes = [module.open_passes for module in self._modules.values()]
        counts = [self._collectives_since_pass, *passes]
        return self._stepped_last, *(min(count, _MOST_COUNTED) for count in counts)

    def _note(self, event: str, stepping: int | None = None) -> None:
        """Flag a possibly skipped step if the script deviates from its previous behavior."""
        without_step = {number for number, module in self._modules.items() if module.open_passes}
        if not without_step:
            return
        situation = self._situation()
        usual = self._last_time.get(situation, "")
        if without_step - {stepping} and usual != event:
            self._may_have_skipped = True
        if usual.startswith(STEP) and stepping is None:
            # All workers may have skipped this step, which must not hide a later skip by only one.
            del self._last_time[situation]
        else:
            self._last_time[situation] = event

    def _catch_up(self, what: str) -> None:
        """Run the rules for the steps that other workers have taken but this worker skipped."""
        journal = self._journal
        if self._may_have_skipped:
            self._may_have_skipped = False
            journal.exchange()
            for peer in journal.peers:
                self._match_steps()
                while peer.position < journal.own.position and not peer.has_left:
                    journal.wait_for(peer, what)
                    self._match_steps()
        self._match_steps()

    def _match_steps(self) -> None:
        position = self._journal.own.position
        queues = self._unmatched.values()
        # New updates can arrive while a rule waits, so rescan all queues after each step.
        while earlier := [steps for steps in queues if steps and steps[0].position < position]:
            step = earlier[0].popleft()
            if step.module in self._modules and step.number > self._steps[self._rank, step.module]:
                self._make_step(step)

    def _make_step(self, theirs: StepEntry) -> None:
        def count(module: int) -> None:
            number = self._steps[self._rank, module] + 1
            self._journal.add(StepEntry(module, number, math.nan, theirs.position))
            # Only backward passes that came after the peer's step still need a step.
            later = self._journal.own.position.passes - theirs.position.passes
            self._modules[module].open_passes = min(self._modules[module].open_passes, later)

        count(theirs.module)
        # What the script did instead of the step must not count as usual.
        self._last_time.clear()
        if make_step := self._modules[theirs.module].make_step():
            make_step(count)
