"""Worker 0's buffers follow to the others."""

import gc
import sys
import threading
import weakref
from itertools import pairwise

import pytest
import torch
from limits import WAIT_SECONDS
from thread_communicator import run_threads, thread_comms
from torch import nn

from arignote.base.errors import UserError
from arignote.comm.notes import Notes, Topic
from arignote.drop_in.ddp.buffers import broadcast_at_start, follow_worker_0
from arignote.rules.slots import Slots
from script import Script


def holder(**buffers):
    module = nn.Module()
    for name, buffer in buffers.items():
        module.register_buffer(name, buffer, persistent=False)
    return module


def noise(seed, *shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def follow(module, comm, ignored):
    return follow_worker_0(module, Notes(comm, Topic.BUFFERS), ignored)


class Run:
    """Workers that take turns in one thread, where any wait for a later step would fail."""

    def __init__(self, make, size=2, ignored=frozenset()):
        self.comms = thread_comms(size, timeout_seconds=0.01)
        self.modules = [make() for _ in self.comms]
        pairs = zip(self.modules, self.comms, strict=True)
        self.broadcasts = [follow(module, comm, ignored) for module, comm in pairs]
        self.step = 0
        self.warnings = []
        self.messages = []
        """The step and the size of each message of worker 0."""
        send = self.comms[0].send

        def counted(buffer, to, tag):
            self.messages.append((self.step, buffer.nbytes))
            return send(buffer, to, tag)

        self.comms[0].send = counted

    def train(self, steps, change=lambda module, rank, step: None, sent=lambda step: 0):
        for _ in range(steps):
            self.step += 1
            # Worker 0 comes last, so nobody can need its frame of the same step.
            for rank in reversed(range(len(self.modules))):
                change(self.modules[rank], rank, self.step)
                if warning := self.broadcasts[rank].after_step(self.step, sent(self.step)):
                    self.warnings.append((rank, warning))

    def agrees(self, name):
        first, *others = (module.get_buffer(name) for module in self.modules)
        return all(torch.equal(first, other) for other in others)

    def sent_in(self, step):
        return sum(size for when, size in self.messages if when == step)


@pytest.mark.parametrize(("rows", "steps"), [(16, 5), (500, 6)])
def test_a_codebook_from_the_first_batch_is_common_after_a_fixed_delay(rows, steps):
    run = Run(lambda: holder(book=torch.zeros(rows, 64), own=torch.zeros(1)), 3, {"own"})
    for rank, module in enumerate(run.modules):
        module.book.data.copy_(noise(rank, rows, 64))
        module.own += rank
    run.train(steps - 1)
    assert not run.agrees("book")
    run.train(1)
    assert run.agrees("book")
    assert torch.equal(run.modules[0].book, noise(0, rows, 64))
    assert [module.own.item() for module in run.modules] == [0, 1, 2]


@pytest.mark.parametrize(
    "dtype", [torch.bool, torch.int64, torch.bfloat16, torch.float8_e5m2, torch.complex128]
)
def test_a_buffer_of_any_dtype_that_is_set_later_gets_the_bits_of_worker_0(dtype):
    run = Run(lambda: holder(table=None))
    run.train(20)
    for rank, module in enumerate(run.modules):
        module.table = (9 * noise(rank, 3, 5)).relu().to(dtype).T
    run.train(12)
    expected = (9 * noise(0, 3, 5)).relu().to(dtype)
    assert torch.equal(run.modules[1].table.T.view(torch.uint8), expected.view(torch.uint8))


def test_constant_buffers_cost_only_the_heads_of_a_few_frames():
    run = Run(lambda: holder(mask=torch.ones(512, 512), empty=torch.full([3], torch.nan)))
    run.train(64)
    assert [size for _, size in run.messages] == [64] * 11


def with_slots(make, change, steps, seed):
    """Train three workers in a drawn order; return the modules, and the step of each note."""
    comms = thread_comms(3, script=Script(seed))
    sent_in = []

    def work(comm):
        module = make()
        slots = Slots(comm)
        notes = Notes(comm, Topic.BUFFERS)
        broadcast = follow_worker_0(module, notes, set(), slots)
        send = notes.send
        notes.send = lambda *arguments: (sent_in.append(slots.rounds), send(*arguments))
        for step in range(1, steps + 1):
            slots.open("a pass", is_pass=True, wants_meeting=False)
            change(module, comm.rank, step)
            slots.fill()
            slots.after_step()
            broadcast.after_step(step, 0)
        return module

    return run_threads(comms, work), sent_in


def test_a_model_without_buffers_sends_no_frames():
    _, sent_in = with_slots(lambda: nn.Linear(2, 2), lambda *_: None, 40, seed=0)
    assert not sent_in


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    ("gained_at", "corrected_at"),
    [
        ((1, 1, 1), [None, 5, 5]),
        ((10, 10, 10), [None, 20, 20]),
        ((3, 20, None), [None, 28, None]),
        ((20, 3, 30), [None, 28, 36]),
        ((None, 3, None), [None, None, None]),
    ],
)
def test_a_first_buffer_that_comes_later_follows_in_a_fixed_step(gained_at, corrected_at, seed):
    found = [None] * 3

    def change(module, rank, step):
        if step == gained_at[rank]:
            module[0].add_module("new", holder(book=torch.full([3], rank + 0.5)))
        if rank and not found[rank] and any(one[0] == 0.5 for one in module.buffers()):
            found[rank] = step - 1

    with_slots(lambda: nn.Sequential(nn.Linear(2, 2)), change, 40, seed)
    assert found == corrected_at


def calls_of_steady_steps(layers, **buffers):
    """Count the calls of Python's and of built-in functions in 32 steps of two workers."""

    def make():
        copies = [{name: one.clone() for name, one in buffers.items()} for _ in range(layers)]
        return nn.Sequential(*(holder(**one) for one in copies))

    run = Run(make)
    run.train(8)
    events = []
    gc.collect()
    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        run.train(32)
    finally:
        sys.setprofile(None)
    return events.count("call") + events.count("c_call")


@pytest.mark.parametrize("buffers", [{}, {"mask": torch.ones(9, 9), "scale": torch.tensor(2)}])
def test_constant_buffers_cost_no_call_for_each_module_or_tensor(buffers):
    assert calls_of_steady_steps(100, **buffers) < calls_of_steady_steps(2, **buffers) + 98


@pytest.mark.parametrize(
    "edit",
    [
        lambda module: module.small.data.add_(1),
        lambda module: module.large.data.add_(1),
        lambda module: setattr(module.small, "data", module.small + 1),
        lambda module: setattr(module, "small", module.small + 1),
        lambda module: module.small.t_(),
    ],
)
@pytest.mark.parametrize("rank", range(2))
def test_a_buffer_that_was_constant_for_long_still_follows(edit, rank):
    run = Run(lambda: holder(small=noise(0, 3, 3), large=torch.zeros(70_000)))
    run.train(40)
    edit(run.modules[rank])
    run.train(70)
    assert run.agrees("small")
    assert run.agrees("large")


def test_counters_never_go_backward_and_one_that_lags_catches_up():
    names = "steps", "time", "pointer", "tokens", "float_tokens"
    floats = {"time", "float_tokens"}
    zeros = {name: 0.0 if name in floats else 0 for name in names}
    run = Run(lambda: holder(**{name: torch.tensor(zero) for name, zero in zeros.items()}), 3)
    tokens = [[], [], []]

    def count(module, rank, step):
        assert module.steps == step - 1
        assert module.time == (step - 1) / 4
        assert module.pointer == (step - 1) * 3 % 7
        tokens[rank].append((module.tokens.item(), module.float_tokens.item()))
        module.steps += 1
        module.time += 0.25
        module.pointer = (module.pointer + 3) % 7
        module.tokens += (100, 10, 300)[rank]
        module.float_tokens += (100, 10, 300)[rank]

    run.train(60, count)
    for history in tokens:
        assert all(new[0] > old[0] and new[1] > old[1] for old, new in pairwise(history))
    assert run.modules[1].tokens >= 5600
    assert run.modules[1].float_tokens >= 5600


def test_batch_norm_follows_and_its_variance_stays_positive():
    run = Run(lambda: nn.BatchNorm1d(4, momentum=0.5))

    def forward(module, rank, step):
        assert (module.running_var > 0).all()
        # Worker 1's variance falls by much more than worker 0 has while a frame is under way.
        scale = 100 if rank == 1 and step % 8 == 0 else 0.1
        module(scale * noise(2 * step + rank, 8, 4))

    run.train(30, forward)
    assert run.modules[1].num_batches_tracked == 30
    run.train(6)
    assert run.agrees("running_mean")
    assert run.agrees("running_var")


@pytest.mark.parametrize("loaded_at", [2, 3, 5, 9, 12, 13])
def test_an_old_frame_does_not_undo_a_checkpoint_or_a_flag(loaded_at):
    def make():
        return holder(mean=torch.zeros(4), tokens=torch.tensor(0), is_ready=torch.tensor(False))

    def change(module, rank, step):
        assert module.is_ready == (step > loaded_at)
        module.tokens += 100 + rank * (step < loaded_at)
        if step < loaded_at:
            module.mean += noise(2 * step + rank, 4)
        if step == loaded_at:
            module.mean.zero_()
            module.tokens.fill_(-5000)
            module.is_ready.fill_(True)

    run = Run(make)
    run.train(32, change)
    assert not run.modules[1].mean.any()
    assert run.agrees("tokens")


def test_a_buffer_that_changes_only_on_another_worker_is_reset():
    run = Run(lambda: holder(scale=torch.ones(3)))
    run.train(10)
    run.modules[1].scale *= 2
    run.train(12)
    assert run.modules[1].scale.tolist() == [1, 1, 1]


def test_what_cannot_be_matched_is_skipped_and_the_rest_follows():
    def make():
        names = "grown", "cast", "dropped", "late", "expanded", "cached"
        module = holder(**{name: torch.zeros(2) for name in names})
        module.register_buffer("sparse", torch.eye(2).to_sparse())
        module.register_buffer("meta", torch.empty(2, device="meta"))
        module.lazy = nn.LazyBatchNorm1d()
        return module

    run = Run(make)
    first, second = run.modules
    first.grown = torch.ones(5)
    first.cast = torch.ones(2, dtype=torch.float64)
    first.dropped = None
    second.dropped += 7
    first.late += 3
    second.late = None
    first.expanded += torch.arange(2)
    second.expanded = torch.zeros(1).expand(2)
    with torch.inference_mode():
        second.cached = torch.ones(2)
    run.train(10)
    assert second.late is None
    second.late = torch.ones(2)
    run.train(10)
    assert second.grown.tolist() == second.expanded.tolist() == [0, 0]
    torch.testing.assert_close(second.cast, torch.ones(2))
    assert second.dropped.tolist() == [7, 7]
    assert second.late.tolist() == [3, 3]
    assert second.cached.tolist() == [0, 0]


def test_large_buffers_have_no_copy_and_still_follow(monkeypatch):
    monkeypatch.setattr("arignote.drop_in.ddp.buffers._DEVICE_BYTES", 0)
    monkeypatch.setattr("arignote.drop_in.ddp.buffers._HOST_BYTES", 40)
    run = Run(lambda: holder(small=torch.ones(3), set=torch.ones(99), stray=torch.ones(99)))
    run.train(10)
    for broadcast in run.broadcasts:
        known = broadcast._buffers.known
        assert [name for name in known if not known[name].is_meta] == ["small"]
    run.modules[0].set.data[7] = 5
    run.modules[1].small += 1
    run.modules[1].stray += 1
    run.train(30)
    assert run.agrees("set")
    assert run.agrees("small")
    [(rank, warning)] = run.warnings
    assert rank == 1
    assert "stray changed on this worker but not on worker 0" in warning


def drift(module, rank, step):
    for buffer in module.buffers():
        buffer.fill_(step + rank / 2 + 0.25)


def test_the_statistics_of_a_resnet_50_get_through_on_the_floor():
    widths = [64] * 7 + [128] * 8 + [256] * 16 + [512] * 11 + [1024] * 7 + [2048] * 4
    run = Run(lambda: holder(**{f"b{n}": torch.zeros(w) for n, w in enumerate(widths * 2)}))
    run.train(72, drift)
    run.train(68)
    assert not run.warnings
    assert max(run.sent_in(step) for step in range(5, 141)) <= 8192 + 24
    assert all(run.agrees(name) for name, _ in run.modules[0].named_buffers())


def test_the_bytes_are_an_eighth_of_the_rules_and_come_without_bursts():
    run = Run(lambda: holder(queue=torch.zeros(250_000)), 3)
    run.train(128, drift, sent=lambda step: step // 16 * 16 * 2_000_000)
    assert not run.warnings
    assert 125_000 < max(run.sent_in(step) for step in range(1, 129)) <= 250_048
    assert max(size for _, size in run.messages) <= 60_000


def test_a_large_buffer_is_named_once_arrives_late_and_starves_no_other():
    run = Run(lambda: holder(a=torch.zeros(200_000), book=torch.zeros(8000), c=torch.zeros(4)))
    run.modules[0].a += 0.5
    run.train(10)
    drift(holder(book=run.modules[0].book, c=run.modules[0].c), 0, 0)
    run.train(30)
    assert run.agrees("book")
    assert run.agrees("c")
    assert not run.agrees("a")
    run.train(50)
    assert run.agrees("a")
    [(rank, warning)] = run.warnings
    assert rank == 0
    assert "buffers that changed on worker 0 are too large" in warning
    assert "the largest is a, 800 kB" in warning


@pytest.mark.parametrize("steps", [(1, 40, 0), (40, 3, 20), (17, 17, 17)])
@pytest.mark.parametrize("seed", range(2))
def test_workers_may_end_after_different_steps_and_leave_no_message(steps, seed):
    comms = thread_comms(3, script=Script(seed))

    def work(comm):
        module = holder(book=torch.zeros(4), large=torch.zeros(100_000))
        broadcast = follow(module, comm, set())
        module.book += comm.rank + 0.5
        module.large += 1
        for step in range(1, steps[comm.rank] + 1):
            broadcast.after_step(step, 0)
        broadcast.end()
        broadcast._notes.close("the end")
        return module.book[0].item()

    expected = [0.5 if count >= 5 else rank + 0.5 for rank, count in enumerate(steps)]
    assert run_threads(comms, work) == expected
    assert not comms[0]._hub.messages


def test_sends_move_on_while_worker_0_is_elsewhere():
    was_polled = threading.Event()

    class Send:
        peer = 1

        def done(self):
            if threading.current_thread() is not threading.main_thread():
                was_polled.set()
            return was_polled.is_set()

    comm = thread_comms(2)[0]
    comm.send = lambda buffer, to, tag: Send()
    broadcast = follow(holder(), comm, set())
    broadcast.after_step(1, 0)
    assert was_polled.wait(WAIT_SECONDS)


def test_the_module_is_not_kept_alive():
    comms = thread_comms(2)
    module = holder(book=torch.zeros(4))
    broadcasts = [follow(module, comm, set()) for comm in comms]
    reference = weakref.ref(module)
    del module
    gc.collect()
    assert reference() is None
    for step in range(1, 10):
        assert [broadcast.after_step(step, 0) for broadcast in broadcasts] == ["", ""]


def test_buffers_of_other_sizes_are_refused_at_the_start():
    def start(comm):
        broadcast_at_start([torch.ones(2 + comm.rank)], comm)

    with pytest.raises(UserError, match="buffers differ in number or size"):
        run_threads(thread_comms(2), start)
