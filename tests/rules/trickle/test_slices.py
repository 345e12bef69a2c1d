"""Trickle with senders that each average one slice, with threads as workers."""

from __future__ import annotations

import re
from functools import partial

import pytest
import rule_setup
import torch
from thread_communicator import run_threads, thread_comms
from torch import nn

from arignote.base.errors import UserError
from arignote.comm.serial import SerialCommunicator
from arignote.config.rule_spec import RuleSpec
from arignote.exchange.exchange import open_exchange
from arignote.recorder.phases import Recorder
from arignote.replica.torch_replica import TorchReplica
from arignote.rules.base import StepInput
from arignote.rules.trickle import amount
from arignote.rules.trickle.amount import Amount, GatherCost
from arignote.rules.trickle.codec import SparseCodec
from arignote.rules.trickle.follower import Follower
from arignote.rules.trickle.messages import HEADER_BYTES
from arignote.rules.trickle.slices import Slices

RULE = "trickle:one_in=7,delay=3,slices=on"
ELEMENTS = 30_011


class Worker:
    """Random steps of SGD from 0, so that the sum of a worker's work is known."""

    def __init__(self, comm, text=RULE, seed=None):
        spec = RuleSpec(text)
        self.rule = spec.type(spec.options, comm, open_exchange("asa", comm), Recorder())
        module = nn.ParameterList([torch.zeros(11), torch.zeros(ELEMENTS - 11)])
        optimizer = torch.optim.SGD(module.parameters(), lr=1.0)
        self.replica = TorchReplica(module, optimizer, allocate=self.rule.exchange.route.allocate)
        self.rule.start(self.replica)
        self.outer = getattr(self.rule, "outer", self.rule)
        self.seed = comm.rank if seed is None else seed
        self.work = torch.zeros(ELEMENTS)

    def train(self, steps):
        for _ in range(steps):
            generator = torch.Generator().manual_seed(1000 * self.seed + self.rule.steps)
            self.work -= self.replica.gradients[0].normal_(generator=generator)
            self.rule.step(self.replica, StepInput(1))
        return self

    def resumed(self, text=RULE, edit=lambda state: None):
        state = rule_setup.copied(self.rule.state_dict())
        edit(state)
        new = Worker(self.rule.comm, text)
        new.replica.parameters[0].copy_(self.end()[0])
        new.rule.load_state_dict(state)
        new.work = self.work
        return new

    def end(self):
        """Return the weights, the common weights, the work, and the remainder in its place."""
        self.rule.finish(self.replica)
        self.outer._drop_messages()
        remainder = torch.zeros(ELEMENTS)
        if stored := self.outer.state_dict()["remainder"]:
            remainder[stored["first"] :][: len(stored["values"])] = stored["values"]
        vectors = self.replica.parameters[0], self.outer.common_state()[0], self.work, remainder
        return torch.stack(vectors)


def on_hosts(work, hosts="abcd"):
    return torch.stack(run_threads(thread_comms(len(hosts), hosts=hosts), work))


def check_that_no_work_is_lost(found):
    own, common, work, remainder = found.unbind(1)
    torch.testing.assert_close(own.mean(0) + remainder.sum(0), work.mean(0), rtol=0, atol=1e-4)
    assert rule_setup.same_bits(common, [common[0]] * len(common))
    # Every slice must have reached the common weights.
    for found_part, wanted in zip(common[0].chunk(16), work.mean(0).chunk(16), strict=True):
        assert torch.cosine_similarity(found_part, wanted, 0) > 0.5


@pytest.mark.parametrize(
    ("inner", "hosts", "delay"), [("", "abc", 1), ("", "abcdefgh", 2), ("bsp/", "aabcc", 5)]
)
def test_no_work_is_lost(inner, hosts, delay):
    rule = f"{inner}trickle:one_in=7,delay={delay},slices=on"
    check_that_no_work_is_lost(on_hosts(lambda comm: Worker(comm, rule).train(24).end(), hosts))


def test_the_remainder_follows_its_elements_to_new_owners(monkeypatch):
    # With one in 361, there are fewer blocks than senders.
    amounts = [Amount(3, 3), Amount(361, 2), Amount(15, 4), Amount(2, 2)]
    used = set()

    def observe(follower, _):
        follower.amount = amounts[(amounts.index(follower.amount) + 1) % len(amounts)]
        used.add(follower.amount)
        return GatherCost(0.0, 1e6), 1.0

    monkeypatch.setattr(amount, "measure", lambda *_: GatherCost(0.0, 1e6))
    monkeypatch.setattr(amount, "choose", lambda *_: amounts[0])
    monkeypatch.setattr(Follower, "observe", observe)
    found = on_hosts(lambda comm: Worker(comm, "trickle:slices=on").train(30).end())
    assert used == set(amounts)
    check_that_no_work_is_lost(found)


@pytest.mark.parametrize("first", [RULE, "trickle:one_in=5,delay=2"])
def test_a_resume_with_other_options_loses_no_work(first):
    def work(comm):
        stopped = Worker(comm, first).train(12)
        return stopped.resumed("trickle:one_in=5,delay=2,slices=on").train(8).end()

    check_that_no_work_is_lost(on_hosts(work))


@pytest.mark.parametrize("slices", ["on", "off"])
def test_stored_codes_of_two_bytes_lose_no_work(slices):
    rule = f"trickle:one_in=130,delay=2,slices={slices}"

    def as_in_0_4_0(state):
        del state["step_samples"], state["squares"], state["densest"]
        for number, messages in enumerate(state["flights"]):
            header, body = messages.tensor_split([HEADER_BYTES], 1)
            state["flights"][number] = torch.cat([header, body.new_ones(len(body), 1024), body], 1)

    def work(comm):
        stopped = Worker(comm, rule)
        weights = stopped.rule._weights
        weights.allocate_messages = partial(weights.allocate_messages, has_bands=False)
        assert stopped.train(12).rule._weights._code.dtype == torch.int16
        return stopped.resumed(rule, as_in_0_4_0).train(150).end()

    check_that_no_work_is_lost(on_hosts(work, "abc"))


def test_a_resume_cannot_turn_the_slices_off():
    def work(comm):
        with pytest.raises(UserError, match="slices=off would lose updates"):
            Worker(comm).train(6).resumed("trickle:slices=off")

    run_threads(thread_comms(3, hosts="abc"), work)


def test_equal_steps_leave_the_weights_of_one_process():
    own, _, work, _ = on_hosts(lambda comm: Worker(comm, seed=0).train(20).end(), "abc").unbind(1)
    torch.testing.assert_close(own, work, rtol=0, atol=1e-4)


def test_validating_and_resuming_change_no_bit():
    def interrupted(comm):
        worker = Worker(comm)
        for steps in (2, 2, 1, 5):
            with worker.train(steps).rule.consensus(worker.replica):
                pass
            worker = worker.train(1).resumed()
        return worker.train(4).end()

    assert torch.equal(on_hosts(interrupted), on_hosts(lambda comm: Worker(comm).train(18).end()))


def test_loading_the_own_state_changes_no_bit():
    def work(comm):
        worker = Worker(comm).train(8)
        worker.rule.load_state_dict(worker.rule.state_dict())
        return worker.train(2).end()

    assert torch.equal(on_hosts(work), on_hosts(lambda comm: Worker(comm).train(10).end()))


def test_the_remainders_of_all_amounts_are_allocated_on_one_stream():
    streams = set()
    for one_in in (15, 21):
        slices = Slices(SparseCodec(one_in, [ELEMENTS]), [ELEMENTS], SerialCommunicator())
        slices.use_kernel(print, torch.device("cpu"))
        streams.add(slices._on_gpu[-1])
    assert len(streams) == 1


def test_unequal_shares_lose_no_work():
    shares = torch.tensor([0.5, 0.125, 0.375])

    def work(comm):
        worker = Worker(comm)
        worker.rule._batch_sizes[:] = [4, 1, 3]
        return worker.train(12).end()

    own, common, done, remainder = on_hosts(work, "abc").unbind(1)
    torch.testing.assert_close(shares @ own + remainder.sum(0), shares @ done, rtol=0, atol=1e-4)
    assert rule_setup.same_bits(common, [common[0]] * 3)


def test_loaded_weights_get_no_old_remainder():
    def work(comm):
        worker = Worker(comm).train(12)
        worker.rule.adopt(worker.replica)
        return worker.end()[3]

    assert not on_hosts(work).any()


def test_eight_senders_send_less_than_two_messages():
    def work(comm):
        worker = Worker(comm).train(8)
        senders = worker.rule._transport.gathers.comm
        send, sizes = senders.send, []
        senders.send = lambda buffer, *rest: sizes.append(buffer.nbytes) or send(buffer, *rest)
        worker.train(1)
        sent = sum(sizes) - 7 * HEADER_BYTES
        worker.end()
        return torch.tensor(sent / (ELEMENTS / 7 * 68 / 64))

    messages = on_hosts(work, "abcdefgh")
    assert 1.6 < messages.min() <= messages.max() < 2


@pytest.mark.parametrize("delay", [2, 6])
def test_a_worker_that_leaves_early_is_named(delay):
    def work(comm):
        worker = Worker(comm, f"trickle:one_in=7,delay={delay},slices=on")
        with pytest.raises(UserError, match="1 of 3 workers left the training loop"):
            worker.train(30 if comm.rank else 12).end()

    run_threads(thread_comms(3, hosts="abc"), work)


@pytest.mark.parametrize(
    ("rule", "hosts", "one_in", "is_sliced"),
    [
        ("trickle", "abcd", 180, True),
        ("trickle", "abcd", 15, False),
        ("trickle", "abc", 180, False),
        ("trickle:one_in=180", "abcd", 180, False),
        ("trickle:slices=off", "abcd", 180, False),
    ],
)
def test_the_printed_choice_repeats_the_bits(rule, hosts, one_in, is_sliced, monkeypatch):
    printed = []

    def work(comm, text):
        worker = Worker(comm, text).train(9)
        message = worker.rule._state.choice.announcement["message"]
        printed.extend(re.findall(r"\[(trickle:.*)\]", message))
        return worker.resumed(text).train(3).end()

    monkeypatch.setattr(amount, "measure", lambda *_: GatherCost(0.0, 1e6))
    monkeypatch.setattr(
        amount, "choose", lambda link, *_: Amount(one_in // link.hops**2, link.hops)
    )
    chosen = on_hosts(lambda comm: work(comm, rule), hosts)
    assert (printed[0] == "trickle:one_in=45,delay=2,slices=on") == is_sliced
    assert torch.equal(chosen, on_hosts(lambda comm: work(comm, printed[0]), hosts))


def test_each_hop_gets_its_latency():
    def delay(latency, hops):
        return amount.choose(
            GatherCost(latency, 1e6, hops), 1.0, lambda _: 700_000, Amount(0, 0)
        ).delay

    assert [delay(0.0, 1), delay(0.0, 2), delay(1.0, 1), delay(1.0, 2)] == [2, 3, 3, 5]
