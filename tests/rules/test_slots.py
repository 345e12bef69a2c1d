"""The argument in the docstring of `rules/slots.py`, for drawn scripts in drawn orders.

A worker here is a small rule like trickle within a small script. Its messages, its meetings and
the script's barriers really wait, so a wrong answer of `Slots` ends in a `DeadlockError`.
"""

import random
from dataclasses import dataclass, field

import pytest
import torch
from thread_communicator import run_threads, thread_comms

from arignote.base.errors import UserError
from arignote.rules.slots import Slots
from script import Script

TAG = 1


@dataclass
class Program:
    """What the workers do. Passes count from 1."""

    steps: list[list[int]]
    """For each worker, the number of steps after each pass."""
    delay: int = 1
    meetings: set[int] = field(default_factory=set)
    """After so many rounds, the rule cannot go on without a meeting."""
    wishes: set[tuple[int, int]] = field(default_factory=set)
    """The ranks and passes in which a worker asks for a meeting that it does not need."""
    barriers_before_steps: set[int] = field(default_factory=set)
    barriers_after_steps: set[int] = field(default_factory=set)
    unwaited: set[int] = field(default_factory=set)
    """After these passes, the script begins a collective for which it does not wait."""


class Worker:
    def __init__(self, comm, program):
        self.comm = comm
        self.program = program
        self.slots = Slots(comm)
        self.passes = 0
        self.received = 0
        self.round_passes = []
        """The pass of each round."""
        self.met = []
        """The passes and the rounds before each meeting."""

    def train(self):
        slots, program = self.slots, self.program
        for number, steps in enumerate(program.steps[self.comm.rank], start=1):
            self.passes = number
            for _ in range(slots.rounds_to_catch_up("a pass")):
                self.try_round()
            self.open(is_pass=True)
            if number in program.unwaited:
                slots.before_collective()
            self.barrier_if(number in program.barriers_before_steps)
            for _ in range(steps):
                if not slots.is_open:
                    self.open(is_pass=False)
                self.try_round()
                slots.after_step()
            self.barrier_if(number in program.barriers_after_steps)
        slots.before_collective()

    def barrier_if(self, is_due):
        if is_due:
            self.slots.before_collective()
            self.comm.allgather_object(None, "a barrier of the script")

    @property
    def needs_meeting(self):
        rounds = self.slots.rounds
        return rounds in self.program.meetings and all(rounds != then for _, then in self.met)

    def open(self, *, is_pass):
        wants = self.needs_meeting or (self.comm.rank, self.passes) in self.program.wishes
        if self.slots.open("a slot", is_pass=is_pass, wants_meeting=wants):
            own = [self.passes, self.slots.rounds]
            assert self.comm.allgather_object(own, "a meeting") == [own] * self.comm.size
            self.met.append(own)

    def try_round(self):
        needed = self.slots.rounds + 1 - self.program.delay
        if not self.needs_meeting and self.slots.all_have_made(needed, "a round"):
            self.make_round()

    def make_round(self):
        self.receive(self.slots.rounds + 1 - self.program.delay)
        self.slots.fill()
        self.round_passes.append(self.passes)
        for rank in self.comm.others:
            self.comm.send(torch.tensor([self.slots.rounds]), rank, TAG)

    def receive(self, rounds):
        while self.received < rounds:
            self.received += 1
            for rank in self.comm.others:
                message = torch.tensor([0])
                self.comm.wait([self.comm.receive(message, rank, TAG)], f"round {self.received}")
                assert message == self.received

    def end_together(self):
        for _ in range(self.slots.rounds_behind("the end")):
            self.make_round()
        self.receive(self.slots.rounds)
        self.slots.close("the end")

    def leave_alone(self):
        self.slots.leave(lambda: self.receive(self.slots.rounds), "the end")


def run(program, end=Worker.leave_alone, order=0):
    comms = thread_comms(len(program.steps), script=Script(order, patience=2000))

    def work(comm):
        worker = Worker(comm, program)
        worker.train()
        end(worker)
        return worker

    return run_threads(comms, work)


def drawn(seed, passes=12):
    """Return a program whose workers skip steps alone, and in every third one also add some."""
    draw = random.Random(seed)
    size = draw.choice([2, 2, 3])

    def some(share):
        return {number for number in range(1, passes + 1) if draw.random() < share}

    steps = []
    for _ in range(size):
        skipped = some(draw.choice([0, 0.2, 0.5, 0.9]))
        doubled = some(0.2 * (seed % 3 == 0))
        steps.append(
            [(one not in skipped) * (1 + (one in doubled)) for one in range(1, passes + 1)]
        )
    wishes = {(rank, number) for rank in range(size) for number in some(0.2)}
    barriers = some(draw.choice([0, 0.3])), some(draw.choice([0, 0.3, 1]))
    return Program(steps, draw.randint(1, 3), some(0.2), wishes, *barriers, some(0.5))


@pytest.mark.parametrize("seed", range(30))
def test_no_drawn_script_deadlocks_and_no_round_depends_on_timing(seed):
    program = drawn(seed)
    alone = run(program, Worker.leave_alone, order=seed)
    together = run(program, Worker.end_together, order=seed + 1000)
    rounds = [worker.slots.rounds for worker in alone]
    assert max(rounds) - min(rounds) <= program.delay
    for one, other in zip(alone, together, strict=True):
        assert one.met == other.met == alone[0].met
        assert one.round_passes == other.round_passes[: one.slots.rounds]
        assert other.slots.rounds == other.received == max(rounds)
        # A worker that is ahead has rounds that will never be complete.
        assert (one.received == one.slots.rounds) == (one.slots.rounds == min(rounds))


@pytest.mark.parametrize("delay", [1, 3])
@pytest.mark.parametrize("steps", [[1] * 8, [0, 0, 1] * 4, [1, 0, 0, 1, 2, 0, 1, 3]])
def test_each_step_is_a_round_if_all_make_the_same_steps(steps, delay):
    passes = [number for number, count in enumerate(steps, start=1) for _ in range(count)]
    for worker in run(Program([steps] * 3, delay, meetings={2, 3})):
        assert worker.round_passes == passes
        assert [rounds for _, rounds in worker.met] == [2, 3]


def test_the_exchange_goes_on_while_a_worker_skips():
    busy, skipping = run(Program([[1] * 8, [1, 1, 0, 0, 0, 0, 1, 1]]))
    assert busy.round_passes == [1, 2, 3, 4, 5, 6, 7, 8]
    # It makes each round that it lacks in the following pass.
    assert skipping.round_passes == [1, 2, 4, 5, 6, 7, 7, 8]


def test_a_meeting_waits_until_all_have_made_the_same_round():
    # Worker 1 has skipped once before, so it does not ask, and needs a step for its second round.
    program = Program([[0, 1, 1, 1, 1, 1], [0, 1, 0, 1, 1, 1]], delay=2, meetings={2})
    first, second = run(program)
    assert first.met == second.met == [[5, 2]]
    assert first.round_passes == [2, 3, 5, 6]
    assert second.round_passes == [2, 4, 5, 6]


def test_a_wish_of_one_worker_is_no_meeting():
    workers = run(Program([[1] * 4] * 2, wishes={(0, 2), (0, 3), (1, 3), (1, 4)}))
    assert [worker.met for worker in workers] == [[[3, 2]]] * 2


@pytest.mark.parametrize("order", range(6))
def test_a_worker_that_is_ahead_stays_while_a_third_one_needs_its_messages(order):
    workers = {}

    def end(worker):
        workers[worker.comm.rank] = worker
        worker.leave_alone()
        if worker.comm.rank == 0:
            assert workers[2].slots.rounds == 5

    run(Program([[1, 1, 1], [1, 1, 0], [1, 1, 3]], delay=3), end, order)


def test_a_worker_that_has_left_its_loop_before_a_round_of_another_is_named():
    program = Program([[1] * 5, [1] * 4], delay=2)
    with pytest.raises(
        UserError, match=r"worker 1 .*left the training loop after 4 of 5 backward pass"
    ):
        run(program, Worker.end_together)


@pytest.mark.parametrize("end", [Worker.leave_alone, Worker.end_together])
def test_a_worker_may_leave_before_a_pass_that_has_no_round(end):
    workers = run(Program([[1, 1, 1, 0], [1, 1, 1]]), end)
    assert [worker.received for worker in workers] == [3, 3]
