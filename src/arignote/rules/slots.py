"""Keep a rule from deadlocking when some workers of a DDP script skip optimizer steps.

A synchronizing backward pass opens a *slot*. The following step fills it with a *round*, in which
the rule sends its message. Otherwise the next pass leaves it empty. Each worker tells the others
when it opens a slot, and when it fills one. Empty slots have no message, so the n-th rounds of all
workers belong together.

With at most one step after each pass, no skip can cause a deadlock, whatever the script calls:

1. All workers make the same passes, and DDP waits for all of them in each. So it is safe to wait
   for anything that a peer sends before or in this worker's pass.
2. A round needs an earlier round of each peer. It waits until the peer has made that one, *or* has
   opened the present slot without it. By 1, one of the two happens.
3. In the second case, this worker leaves its slot empty too, and sends that step with later ones.
   So nobody gets further ahead than the rule's delay, which bounds the memory.
4. A collective of the rule cannot lie in a step, which a peer may skip. It is a *meeting* at the
   end of a pass, and happens if all ask for it there after the same round. Only those that ask
   wait for the answers. Until the meeting, they leave their slots empty, so the others catch up.

That alone would pause the exchange while a worker skips. So a worker with more empty slots than
before its last step asks the others for their rounds, and makes the missing rounds without a step.
It does so in the pass, which is safe by 1. The argument holds whether it asks or not.

Nothing that a peer has sent after its opening of the present slot is read, so no result depends on
timing. If all workers make the same steps and ask for the same meetings, each step is a round.

A step without a new pass opens a slot of its own, for which 1 does not hold. So a worker also tells
the others when it opens no more of those: before a collective of all, in another module's pass,
and at its end. The workers of a host that `bsp` keeps equal skip together, as under DDP.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import NamedTuple

from arignote.base.errors import UserError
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

    The first four fields name its slot, and compare in the order of the slots. Each of them starts
    anew when one before it changes.
    """

    passes: int = 0
    stage: int = _Stage.IN_STEPS
    closings: int = 0
    extra_steps: int = 0
    rounds: int = 0
    wants_meeting: bool = False


class Slots:
    """Tracks each worker's opportunities to synchronize (slots), and which of them were used."""

    def __init__(self, comm: Communicator) -> None:
        self.comm = comm
        self.is_open = False
        """Whether the present slot has had no step yet."""
        self.rounds = 0
        """The slots that this worker has filled."""
        self._notes = Notes(comm, Topic.SLOTS)
        self._own = _State()
        self._peers = dict.fromkeys(comm.others, self._own)
        self._slot: tuple[int, ...] = self._own[:4]
        self._passes_at_last_round = 0
        self._empty = 0
        """The slots without a step since the last step."""
        self._usual_empty = 0

    def rounds_to_catch_up(self, what: str) -> int:
        """Return how many synchronization rounds this worker must run to catch up with its peers.

        Call this at the end of a backward pass, before `open`. The rounds run without a step.
        """
        self._empty += self.is_open
        # An accumulation must not ask in each pass, since the answer waits behind our messages.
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
        # In a long validation, nothing else would take these notes out of memory.
        self._notes.poll()
        for rank in self._peers:
            while self._peers[rank][:4] < self._own[:4] and (note := self._notes.take(rank)):
                self._peers[rank] = _State(*note.value)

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
                f"{worker} left the training loop after {min(passes):,} of {max(needed):,} "
                "backward passes. Make sure that every worker gets the same number of batches."
            )
        return int(max(rounds)) - self.rounds

    def leave(self, deliver: Callable[[], None], what: str) -> None:
        """Wait until no peer needs this worker, calling `deliver` to finish sending messages."""

        def is_settled(peer: _State) -> bool:
            # A peer that has left its loop never is, and whoever observes the wait names it.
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
