"""Keep a rule from deadlocking when some workers of a DDP script skip optimizer steps.

Each backward pass that synchronizes gradients opens a *slot*, an opportunity to communicate. If an
optimizer step follows, it fills the slot with a *round*, in which the rule sends its message.
Otherwise, the slot stays empty. Each worker notifies its peers when it opens or fills a slot. Empty
slots send no message, so the n-th rounds of all workers belong together.

If each backward pass is followed by at most one step, skipping steps cannot cause a deadlock:

1. All workers run the same backward passes, and DDP waits for all workers in each pass. It is
   therefore safe to wait for anything that a peer sends before or during the current pass.
2. A round depends on an earlier round of each peer. It waits until the peer has run that round *or*
   has opened the current slot without running it. By 1, one of the two happens.
3. In the second case, this worker leaves its slot empty too, and sends the step's update later. No
   worker gets further ahead than the rule's delay, which bounds memory use.
4. The rule cannot run a collective in a step, because a peer may skip that step. Collectives run in
   a *meeting* at the end of a backward pass, if all workers request one there after the same round.
   Only requesting workers wait for replies, and they leave their slots empty until the meeting so
   that the other workers can catch up.

This alone would pause the exchange while a worker skips steps. So when a worker has more empty
slots than it had before its last step, it asks its peers for their round counts and runs the
missing rounds without a step. This happens during the backward pass, which is safe by 1.
The argument above holds whether or not the worker asks.

A worker never reads what a peer sent after opening the current slot, so results do not depend on
timing. If all workers take the same steps and request the same meetings, every step is a round.

A step without a new backward pass opens an extra slot, for which 1 does not hold. A worker
therefore also announces when it stops opening extra slots: before a global collective, in another
module's backward pass, and on exit. Workers that `bsp` synchronizes within a host skip together, as
in DDP.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from enum import IntEnum
from typing import NamedTuple

from arignote.base.errors import UserError
from arignote.base.step_numbers import pass_count
from arignote.comm.base import Communicator
from arignote.comm.notes import Notes, Topic


class _Stage(IntEnum):
    """A worker's progress since its last backward pass."""

    IN_STEPS = 0
    BEFORE_PASS = 1
    """The worker will open no further slot before its next backward pass."""
    ENDED = 2
    """The worker needs nothing more from its peers."""


class _State(NamedTuple):
    """The progress that a worker reports to its peers.

    The first four fields identify the worker's slot, and sort in slot order. Each of them is reset
    when an earlier field changes.
    """

    passes: int = 0
    stage: int = _Stage.IN_STEPS
    closings: int = 0
    extra_steps: int = 0
    rounds: int = 0
    wants_meeting: bool = False


class Slots:
    """Tracks each worker's synchronization progress, so that workers can safely skip steps.

    A *slot* is one opportunity to synchronize; see the module docstring.
    """

    def __init__(self, comm: Communicator) -> None:
        self.comm = comm
        self.is_open = False
        """Whether the current slot is still waiting for an optimizer step."""
        self.rounds = 0
        """The number of slots that this worker has filled."""
        self._notes = Notes(comm, Topic.SLOTS)
        self._own = _State()
        self._peers = dict.fromkeys(comm.others, self._own)
        self._slot: tuple[int, ...] = self._own[:4]
        self._passes_at_last_round = 0
        self._empty = 0
        """The number of empty slots since the last optimizer step."""
        self._usual_empty = 0

    def rounds_to_catch_up(self, what: str) -> int:
        """Return how many synchronization rounds this worker must run to catch up with its peers.

        Call this at the end of a backward pass, before `open`. The rounds run without a step.
        """
        self._empty += self.is_open
        # Do not ask in every pass of gradient accumulation: replies queue behind our messages.
        if self._empty <= self._usual_empty:
            return 0
        self._tell(_State(self._own.passes, _Stage.BEFORE_PASS, rounds=self.rounds))
        self._slot = self._own[:4]
        self._wait_for_all(self._has_opened, what)
        missing = max(0, *(peer.rounds - self.rounds for peer in self._peers.values()))
        if missing:
            self._empty = 0
        else:
            # A module may have many passes and no step at all, as a fixed critic does.
            self._usual_empty = 2 * self._empty
        return missing

    def open(self, what: str, *, is_pass: bool, wants_meeting: bool) -> bool:
        """Open the next synchronization slot; return whether all workers run collectives now."""
        passes, stage, closings, extra_steps, *_ = self._own
        slot = (passes + 1, 0, 0, 0) if is_pass else (passes, stage, closings, extra_steps + 1)
        self._tell(_State(*slot, self.rounds, wants_meeting))
        self._slot = slot
        self.is_open = True
        if wants_meeting:
            self._wait_for_all(self._has_opened, what)
        return wants_meeting and all(peer == self._own for peer in self._peers.values())

    def after_step(self) -> None:
        """Record that the script has run the optimizer step for the current slot."""
        self.is_open = False
        self._usual_empty = self._empty
        self._empty = 0

    def all_have_made(self, rounds: int, what: str) -> bool:
        """Return whether every peer has completed `rounds` rounds, waiting until that is known."""
        have_all = True
        for rank, known in self._peers.items():
            peer = known
            while peer.rounds < rounds and peer[:4] < self._slot:
                peer = self._peers[rank] = _State(*self._notes.next(rank, what).value)
            have_all = have_all and peer.rounds >= rounds
        return have_all

    def fill(self) -> None:
        """Record that this worker runs a synchronization round, and notify its peers."""
        self._passes_at_last_round = self._own.passes
        self.rounds += 1
        self._tell(self._own._replace(rounds=self.rounds, wants_meeting=False))

    def before_collective(self) -> None:
        """Notify the peers that the script is about to enter a collective or exit."""
        passes, stage, closings, *_ = self._own
        self._tell(_State(passes, stage, closings + 1, rounds=self.rounds))
        # Consume the peers' progress messages, which would pile up during a long validation.
        self._notes.poll()
        for rank in self._peers:
            while self._peers[rank][:4] < self._own[:4] and (note := self._notes.take(rank)):
                self._peers[rank] = _State(*note.value)

    def has_slower_peer(self) -> bool:
        """Return whether a peer has yet to end this worker's last backward pass. Does not block."""
        self._notes.poll()
        for rank in self._peers:
            while self._peers[rank].passes < self._own.passes and (note := self._notes.take(rank)):
                self._peers[rank] = _State(*note.value)
        return any(peer.passes < self._own.passes for peer in self._peers.values())

    def rounds_behind(self, what: str) -> int:
        """Return how many rounds this worker is behind the fastest one. All ranks must call this.

        Raises:
            UserError: a worker has left its loop before another one's last round.
        """
        own = [self.rounds, self._own.passes, self._passes_at_last_round]
        rounds, passes, needed = zip(*self.comm.allgather_object(own, what), strict=True)
        if min(passes) < max(needed):
            worker = self.comm.peers[passes.index(min(passes))]
            raise UserError(
                f"{worker} left the training loop after {pass_count(min(passes)):,} of "
                f"{pass_count(max(needed)):,} backward passes. Make sure that every worker gets "
                "the same number of batches."
            )
        return int(max(rounds)) - self.rounds

    def catch_up(self, make_round: Callable[[], None], what: str) -> None:
        """Call `make_round` until all workers have the same number of rounds.

        All ranks must call this. A round can then wait for every peer's earlier rounds, because the
        peers make them here at the latest.
        """
        missing = self.rounds_behind(what)
        slot, self._slot = self._slot, (sys.maxsize,)
        for _ in range(missing):
            make_round()
        self._slot = slot

    def leave(self, deliver: Callable[[], None], what: str) -> None:
        """Wait until no peer needs this worker, calling `deliver` to finish sending messages."""

        def is_settled(peer: _State) -> bool:
            # Never true for a peer that left its loop early; the wait's monitoring reports it.
            has_come = peer.passes >= self._passes_at_last_round
            return has_come and (peer.rounds >= self.rounds or peer.stage == _Stage.ENDED)

        self._wait_for_all(is_settled, what)
        is_ahead = any(peer.rounds < self.rounds for peer in self._peers.values())
        if not is_ahead:
            deliver()
        self._tell(_State(self._own.passes, _Stage.ENDED, rounds=self.rounds))
        if is_ahead:
            # Our last rounds will never be complete, but a third worker may need the earlier ones.
            self._wait_for_all(lambda peer: peer.stage == _Stage.ENDED, what)

    def close(self, what: str) -> None:
        """Close the channel for progress messages. All ranks must call this."""
        self._notes.close(what)

    def _tell(self, state: _State) -> None:
        self._own = state
        self._notes.send(self._peers, state)

    def _has_opened(self, peer: _State) -> bool:
        return peer[:4] >= self._slot

    def _wait_for_all(self, is_enough: Callable[[_State], bool], what: str) -> None:
        for rank in self._peers:
            while not is_enough(self._peers[rank]):
                self._peers[rank] = _State(*self._notes.next(rank, what).value)
