"""The rule trickle, with threads as workers."""

from __future__ import annotations

import copy
import math
import re

import numpy as np
import pytest
import rule_setup
import torch
from attached_run import Run, attach_to, flat, on_workers
from thread_communicator import run_threads, thread_comms
from torch import nn

from arignote.base.errors import UserError
from arignote.comm.serial import SerialCommunicator
from arignote.config.rule_spec import RuleSpec
from arignote.exchange.exchange import open_exchange
from arignote.recorder.phases import Recorder
from arignote.replica.base import Replica
from arignote.replica.groups import Groups, is_normalizing
from arignote.replica.torch_replica import TorchReplica
from arignote.rules import trickle
from arignote.rules.trickle.coefficients import Ratios, disagreement_for, sampled_elements
from arignote.rules.trickle.state import TRIAL_STEPS


def quantized(values, levels):
    """Fewer than 64 values are one row of one block, so all of them are candidates."""
    if not values.any():
        return values
    multiples = np.floor(np.abs(values) / np.abs(values).max() * (levels + 0.49) + 0.5)
    return np.sign(values) * multiples * (multiples @ np.abs(values)) / (multiples @ multiples)


def squares_of(steps):
    """Return the two sums of r for each element. A message has 14 weights and all biases."""
    rounded = torch.from_numpy(steps).bfloat16().double().numpy()
    tensors = rounded[:, :42:3], rounded[:, 42:]
    sums = [[(samples**2).sum(1).mean(), (samples.mean(0) ** 2).sum()] for samples in tensors]
    return np.repeat(sums, [42, 7], axis=0).T


@pytest.mark.parametrize("is_stretched", [False, True])
@pytest.mark.parametrize(
    ("workers", "one_in", "delay"), [(2, 1, 1), (2, 16, 2), (3, 16, 2), (4, 100, 6)]
)
def test_the_formula(workers, one_in, delay, is_stretched, monkeypatch):
    # The workers decay their weights differently, and their scripts change them too.
    decays = 0.1 * np.arange(1, workers + 1)[:, None]
    edits = 0.01 * np.random.default_rng(0).standard_normal((20, workers, 49))

    def work(comm):
        rule, replica = rule_setup.make(f"trickle:one_in={one_in},delay={delay}", comm)
        replica.optimizer.param_groups[0]["weight_decay"] = decays[comm.rank].item()
        for step, edit in enumerate(edits):
            replica.parameters[0].add_(torch.from_numpy(edit[comm.rank]))
            rule_setup.train(rule, replica, range(step, step + 1))
        rule.finish(replica)
        return torch.stack([replica.parameters[0], rule.common_state()[0]])

    monkeypatch.setattr(TorchReplica, "normalizes_steps", is_stretched)
    betas = np.array([0.9, 0.0])
    monkeypatch.setattr(Groups, "noise_left", lambda _: 1 - betas)
    own, common = on_workers(work, workers).unbind(1)

    z, u, sums = rule_setup.FIRST.copy(), np.zeros((workers, 49)), np.zeros((2, 49))
    messages, squares = [], []
    w = rule_setup.RATE * decays
    for step, e in enumerate(edits):
        is_trial = step < TRIAL_STEPS
        u = u + e
        x = z + u + sum(messages)
        d = -rule_setup.RATE * np.array(
            [rule_setup.gradient(x[i], i, step) for i in range(workers)]
        )
        if step == TRIAL_STEPS:
            u = u + messages.pop()
            squares.pop()
        is_due = len(messages) == (1 if is_trial else delay)
        if is_due:
            sums = 0.8 * sums + squares.pop(0)
        r = np.minimum(workers, sums[0] / sums[1]) if sums.any() else 1
        lag = 1 if is_trial else delay
        m = np.repeat(1 - betas, [42, 7]) ** (1 / lag if workers == 2 else 0) * (workers - r)
        g = (m + workers * (r - 1)) / (m + r - 1)
        s = g ** min(0.5, 8 / lag**2) if is_stretched else 1
        # A sample of the weights stands for three of them.
        of_model = 3 * sums[:, 0] + sums[:, -1]
        a = (min(workers, of_model[0] / of_model[1]) - 1) / (workers - 1) if sums.any() else 0
        k = 0 if is_trial else 0.4 / math.sqrt(one_in) * min(1, 2 * a) ** 2
        k *= max(0, 1 - 15 / (one_in * delay)) if workers == 2 else 1
        k *= is_stretched
        # These 49 weights are one row of a block.
        ahead = np.repeat([delay + 1 / 6, 0], [42, 7]) * is_stretched * (not is_trial)
        if is_due:
            z, u = z - w.mean() * z, u + w.mean() * z
        u = u - w * x
        u = u - np.clip(k * u, -4 * np.abs(d), 4 * np.abs(d)) + s * d
        levels = 1 if is_trial else 127 // one_in
        sendable = u + np.clip(ahead * s * d, -2 * abs(u), 2 * abs(u))
        messages.append(np.array([quantized(values, levels) for values in sendable]))
        squares.append(squares_of(d))
        u = u - messages[-1]
        if is_due:
            z = z + messages.pop(0).mean(0)
    np.testing.assert_allclose(own, z + u + sum(messages), atol=1e-5)
    np.testing.assert_allclose(common[0], z, atol=1e-5)
    assert rule_setup.same_bits(common, [common[0]] * workers)


def ratios_of(tensors, shares):
    ratios = Ratios([range(tensor.shape[1]) for tensor in tensors])
    ratios.note(np.concatenate(tensors, 1), shares)
    return ratios.estimate(shares)


def test_each_tensor_gets_the_stretch_that_gives_its_mean_the_length_of_a_step():
    equal, noise = np.ones((4, 4)), np.eye(4)
    tensors = 1000 * equal, noise, noise + 0.3 * equal, noise - noise.mean(0)
    found = ratios_of(tensors, [0.25] * 4)
    assert found[[0, 1, 3]] == pytest.approx([1, 4, 4])
    assert 1.1 < found[2] < 3


@pytest.mark.parametrize("value", [0, math.inf, math.nan])
def test_a_tensor_whose_samples_say_nothing_gets_the_median(value):
    silent, noise = np.full((2, 3), value), np.eye(2)
    assert ratios_of([silent], [0.5] * 2) == 1
    found = ratios_of([silent, noise, noise[:, :0], noise, noise + 1e9], [0.5] * 2)
    assert found == pytest.approx([2, 2, 2, 2, 1])


@pytest.mark.parametrize(("rows", "columns"), [(768, 2304), (4096, 4096), (50257, 768)])
def test_the_samples_spread_over_their_tensor(rows, columns):
    *small, elements = sampled_elements([0, 1, 16, 17, rows * columns])
    assert [len(one) for one in (*small, elements)] == [0, 1, 16, 16, 128]
    assert {8 * element // (rows * columns) for element in elements} == set(range(8))
    assert {8 * (element % columns) // columns for element in elements} == set(range(8))


def test_the_samples_of_many_small_tensors_do_not_crowd_out_the_message():
    *small, large = sampled_elements([256] * 3000 + [1 << 20])
    assert len(large) == 128
    assert sum(map(len, small)) == 1024 - 128


@pytest.mark.parametrize("shares", [[0.5, 0.5], [0.6, 0.2, 0.2]])
def test_the_disagreement_goes_from_equal_steps_to_pure_noise(shares):
    ratios = ratios_of([np.ones((len(shares), 4)), np.eye(len(shares))], shares)
    assert [disagreement_for(ratio, shares) for ratio in ratios] == pytest.approx([0, 1])


@pytest.mark.parametrize("name", ["SGD", "ASGD", "AdamW", "RMSprop", "Adafactor", "Muon"])
def test_which_optimizers_are_stretched(name):
    if not hasattr(torch.optim, name):
        pytest.skip(f"this torch has no {name}")
    optimizer = getattr(torch.optim, name)([nn.Parameter(torch.zeros(2, 2))], lr=0.1)
    assert is_normalizing(optimizer) == ("SGD" not in name)


def test_only_the_momentum_of_adam_hides_the_noise_of_the_gradients():
    parameters = [nn.Parameter(torch.zeros(2)) for _ in range(5)]
    groups = [{"params": parameters[:1]}, {"params": parameters[1:2], "betas": (0.5, 0.9)}]
    lion = type("Lion", (torch.optim.Optimizer,), {})(parameters[2:3], {"betas": (0.9, 0.99)})
    optimizers = torch.optim.AdamW(groups), lion, torch.optim.RMSprop(parameters[3:4])
    found = Groups(optimizers, parameters)
    assert found.noise_left() == pytest.approx([0.1, 0.5, 1, 1, 1])
    groups[0]["betas"] = 0.8, 0.99
    assert found.noise_left()[0] == pytest.approx(0.2)
    for betas in None, (None, 0.99), (1.0, 0.99):
        groups[0]["betas"] = betas
        assert found.noise_left()[0] == 1


def test_a_replica_without_parameter_groups_may_say_that_it_normalizes(monkeypatch):
    monkeypatch.setattr(TorchReplica, "normalizes_steps", True)
    monkeypatch.setattr(TorchReplica, "_groups", Replica._groups)

    def work(comm):
        rule, replica = rule_setup.make("trickle:one_in=3,delay=1", comm)
        rule_setup.train(rule, replica, range(12))
        rule.finish(replica)
        return torch.tensor(rule._state.ratios.typical)

    assert (on_workers(work, 2) > 1).all()


def muon(parameters, rate):
    return torch.optim.Muon([p for p in parameters if p.ndim == 2], rate)


@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.Adam, muon])
def test_only_normalizing_optimizers_get_a_stretch(kind):
    def work(comm):
        run = Run(comm, "trickle:one_in=2,delay=1", kind=kind).train(60)
        run.end()
        return torch.tensor("stretch" in run.rule.recorder.notes and run.rule._state.ratios.typical)

    found = on_workers(work)
    assert not found.any() if kind is torch.optim.SGD else (found > 1.2).all()


@pytest.mark.parametrize("rule", ["trickle", "trickle:delay=2", "trickle:one_in=3"])
def test_the_choice_is_printed_once_and_repeats_the_bits(rule, caplog):
    def work(comm, text):
        return Run(comm, text, kind=torch.optim.Adam).train(12).end()

    chosen = on_workers(lambda comm: work(comm, rule))
    (printed,) = re.findall(
        r"tuned for a step time of.* \[(trickle:one_in=\d+,delay=\d+)\]", caplog.text
    )
    assert rule.partition(":")[2] in printed
    assert torch.equal(chosen, on_workers(lambda comm: work(comm, printed)))


@pytest.mark.parametrize("steps", [1, TRIAL_STEPS, 4, 5, 9])
def test_a_resumed_run_keeps_the_choice_and_the_bits(steps, monkeypatch):
    def work(comm):
        rule = "trickle" if steps > TRIAL_STEPS else "trickle:one_in=7,delay=2"
        run = Run(comm, rule, kind=torch.optim.AdamW).train(steps)
        parts = run.module.state_dict(), run.optimizer.state_dict(), run.replica.rule_state()
        weights, optimizer, state = copy.deepcopy(parts)
        wanted = run.train(9).end()
        resumed = Run(comm, rule, 2, kind=torch.optim.AdamW)
        resumed.module.load_state_dict(weights)
        resumed.optimizer.load_state_dict(optimizer)
        resumed.replica.load_rule_state([state], same_workers=True)
        return resumed.train(9).end() - wanted

    choices = iter([trickle.Amount(7, 2)] * 3)  # Only the first run may choose.
    monkeypatch.setattr(trickle.amount, "choose", lambda *_: next(choices))
    assert not on_workers(work).any()


@pytest.mark.parametrize("steps", range(1, TRIAL_STEPS + 1))
def test_a_run_that_resumes_before_the_choice_makes_it_in_the_same_step(steps, monkeypatch):
    def work(comm):
        run = Run(comm, "trickle").train(steps)
        weights, state = copy.deepcopy((run.module.state_dict(), run.replica.rule_state()))
        wanted = run.train(9).end()
        resumed = Run(comm, "trickle", 2)
        resumed.module.load_state_dict(weights)
        resumed.replica.load_rule_state([state], same_workers=True)
        return resumed.train(9).end() - wanted

    monkeypatch.setattr(trickle.amount, "choose", lambda *_: trickle.Amount(7, 2))
    assert not on_workers(work).any()


@pytest.mark.parametrize(
    ("rule", "one_in", "warnings"),
    [("trickle", 127, 0), ("trickle", 361, 1), ("trickle:one_in=361", 361, 0)],
)
def test_a_link_that_carries_very_little_gets_a_warning(
    rule, one_in, warnings, monkeypatch, caplog
):
    monkeypatch.setattr(trickle.amount, "choose", lambda *_: trickle.Amount(one_in, 2))
    on_workers(lambda comm: Run(comm, rule).train(6).end())
    assert re.search(rf"tuned for .* \[trickle:one_in={one_in},delay=2\]", caplog.text)
    assert caplog.text.count("Use gradient accumulation") == warnings


def test_validating_and_saving_change_no_bit():
    def work(comm, looks):
        run = Run(comm, "trickle:one_in=3,delay=2", kind=torch.optim.Adam)
        for _ in range(9):
            run.train(1)
            if looks:
                run.agreed()
                run.replica.rule_state()
        return run.end()

    looked, plain = (on_workers(lambda comm, s=s: work(comm, s)) for s in (True, False))
    assert torch.equal(looked, plain)
    assert torch.equal(plain[0, 1], plain[2, 1]) and not torch.equal(plain[0, 0], plain[2, 0])


def test_a_stored_request_to_stop_does_not_stop_the_next_run():
    def work(comm):
        rule, replica = rule_setup.make("trickle:one_in=1,delay=2", comm)
        stops = [rule.step(replica, trickle.StepInput(1, stop=step > 3)).stop for step in range(8)]
        rule.load_state_dict(rule_setup.copied(rule.state_dict()))
        stops += [rule.step(replica, trickle.StepInput(1)).stop for _ in range(3)]
        rule.finish(replica)
        return stops

    assert run_threads(thread_comms(2), work) == [[False] * 6 + [True] * 2 + [False] * 3] * 2


@pytest.mark.parametrize("rule", ["trickle", "bsp/trickle"])
@pytest.mark.parametrize("now", ["aab", "ab", "aabb"])
def test_other_workers_go_on(rule, now):
    found = rule_setup.resumed(f"{rule}:one_in=2,delay=2", "aab", now, exchange="asa")
    assert all((weights - 1).abs().mean() < 0.25 for weights in found)


def test_a_host_sends_one_message_for_its_workers():
    def work(comm):
        rule, replica = rule_setup.make("bsp/trickle:one_in=2,delay=2", comm, "asa")
        rule_setup.train(rule, replica, range(12))
        rule.finish(replica)
        own = replica.parameters[0].clone()
        with rule.consensus(replica):
            return own, replica.parameters[0].clone(), rule.outer._transport.uses_network

    own, agreed, sends = zip(*run_threads(thread_comms(5, hosts="abaab"), work), strict=True)
    assert sends == (True, True, False, False, False)
    assert rule_setup.same_bits(own, [own[0], own[1], own[0], own[0], own[1]])
    assert not torch.equal(own[0], own[1]) and rule_setup.same_bits(agreed, [agreed[0]] * 5)


def test_a_state_of_other_hosts_is_refused():
    def work(comm, state=None):
        rule, replica = rule_setup.make("bsp/trickle", comm, "asa")
        if state is not None:
            with pytest.raises(UserError, match="different assignment of workers to hosts"):
                rule.load_state_dict(state)
        saved = rule_setup.copied(rule.state_dict())
        rule.finish(replica)
        return saved

    saved = run_threads(thread_comms(3, hosts="aab"), work)
    run_threads(thread_comms(3, hosts="abb"), lambda comm: work(comm, saved[comm.rank]))


@pytest.mark.parametrize("more", [1, 20])
@pytest.mark.parametrize(("rule", "gone"), [("trickle", 1), ("bsp/trickle", 1)])
def test_a_worker_that_ends_early_is_reported(rule, gone, more):
    def work(comm):
        opened, replica = rule_setup.make(f"{rule}:one_in=2,delay=3", comm, "asa")
        with pytest.raises(
            UserError, match=f"{gone} of 3 workers left the training loop while the others"
        ):
            rule_setup.train(opened, replica, range(8 + more * (comm.rank > 0)))
            opened.finish(replica)

    run_threads(thread_comms(3, hosts="abb"), work)


def test_workers_stay_close_with_a_constant_rate():
    def distance(comm, steps):
        run = Run(comm, "trickle:one_in=127,delay=2", kind=torch.optim.Adam).train(steps)
        own, agreed = run.end()
        return (own - agreed).norm()

    early, late = (on_workers(lambda comm, s=s: distance(comm, s), 2).mean() for s in (40, 400))
    assert late < 1.5 * early


class Mixed(nn.Module):
    """Frozen, 16-bit, strided and unused weights, and buffers."""

    def __init__(self):
        super().__init__()
        self.conv = nn.Conv2d(2, 4, 3).to(memory_format=torch.channels_last)
        self.norm, self.frozen = nn.BatchNorm2d(4), nn.Linear(4, 40).requires_grad_(False)
        self.head, self.unused = nn.Linear(40, 1, dtype=torch.bfloat16), nn.Linear(70, 3)

    def forward(self, images):
        return self.head(self.frozen(self.norm(self.conv(images)).flatten(1)).bfloat16()).float()


@pytest.mark.parametrize("segment", [50, 1 << 20])
def test_a_mixed_module_with_a_scaler_that_skips_on_one_worker(segment, monkeypatch):
    monkeypatch.setattr("arignote.rules.trickle.weights._SEGMENT_ELEMENTS", segment)
    torch.manual_seed(0)
    first = Mixed()

    def work(comm):
        module, spec = copy.deepcopy(first), RuleSpec("trickle:one_in=3,delay=1")
        optimizer = torch.optim.Adam(module.parameters(), 0.02)
        rule = spec.type(spec.options, comm, open_exchange("shm", comm), Recorder())
        replica = attach_to(module, (optimizer,), rule, spec.name)
        scaler, losses = torch.amp.GradScaler("cpu", init_scale=4.0), []
        generator = torch.Generator().manual_seed(comm.rank)
        for step in range(80):
            images = torch.randn(32, 2, 3, 3, generator=generator)
            loss = (module(images) - images[:, 0, 0, :1]).square().mean()
            optimizer.zero_grad()
            scaler.scale(loss * (math.inf if (step, comm.rank) == (6, 1) else 1)).backward()
            scaler.step(optimizer)
            scaler.update()
            losses.append(loss.item())
        assert not replica._session.replica.flat_weights._vectors
        assert all(weights.untyped_storage().resizable() for weights in module.parameters())
        assert sum(losses[-10:]) < 0.2 * sum(losses[:10])
        with replica.consensus():
            for name in ("unused", "frozen"):
                assert torch.equal(flat(getattr(module, name)), flat(getattr(first, name)))
            agreed = torch.cat([t.flatten().double() for t in module.state_dict().values()])
        rule.finish(replica._session.replica)
        return agreed

    found = on_workers(work, 2)
    assert found.isfinite().all() and torch.equal(found[0], found[1])


@pytest.mark.parametrize("keeps_step", [False, True])
def test_what_a_script_does_after_the_step_is_not_stretched(keeps_step, monkeypatch):
    def prune(module):
        module[0].weight[0, 4:] = 0

    def work(comm):
        run = Run(comm, "trickle:one_in=31,delay=1", kind=torch.optim.Adam, keeps_step=keeps_step)
        run.train(50, rate=0.005, after=prune).end()
        return flat(run.module).abs().max()

    monkeypatch.setattr(Ratios, "estimate", lambda *_: np.full(4, 2.8**2))
    assert on_workers(work, 2).max() < 2


def test_a_state_from_within_the_consensus_resumes_there():
    def work(comm):
        run = Run(comm, "trickle:one_in=31,delay=1", kind=torch.optim.Adam).train(20)
        own = flat(run.module)
        with run.replica.consensus():
            weights, state = copy.deepcopy((run.module.state_dict(), run.replica.rule_state()))
            agreed = flat(run.module)
            with pytest.raises(UserError, match=r"inside a replica.consensus\(\) block. Exit"):
                run.optimizer.step()
        assert torch.equal(flat(run.module), own)
        run.end()
        resumed = Run(comm, "trickle", kind=torch.optim.Adam)
        resumed.module.load_state_dict(weights)
        resumed.replica.load_rule_state([state], same_workers=True)
        return (resumed.train(1, rate=0).end()[0] - agreed).norm() / (own - agreed).norm()

    assert on_workers(work).max() < 0.2


@pytest.mark.parametrize("steps", [1, TRIAL_STEPS, TRIAL_STEPS + 1])
def test_the_consensus_of_a_short_run_has_the_work_of_its_steps(steps):
    def work(comm):
        run = Run(comm, "trickle:one_in=1,delay=2")
        first = flat(run.module)
        return run.train(steps).end() - first

    own, agreed = on_workers(work).mean(0)
    assert torch.cosine_similarity(own, agreed, dim=0) > 0.5


def test_a_worker_that_validates_early_is_reported():
    def work(comm):
        with pytest.raises(
            UserError, match=r"1 of 3 workers left the training loop .* of batches.$"
        ):
            Run(comm, "trickle:one_in=2,delay=2").train(20 if comm.rank else 8).agreed()

    run_threads(thread_comms(3), work)


def test_what_is_refused():
    rule, _ = rule_setup.make("bsp/trickle", SerialCommunicator())
    with pytest.raises(UserError, match="not saved with trickle as the rule across hosts"):
        rule.load_state_dict(rule_setup.make("bsp/diloco", SerialCommunicator())[0].state_dict())
    with pytest.raises(UserError, match=r"one update for all workers on a host.* Use bsp/trickle"):
        _ = RuleSpec("local-sgd/trickle").options
    with pytest.raises(
        UserError, match="trickle does its own compression and cannot be combined with the codec"
    ):
        rule_setup.weights("trickle", 2, 1, exchange="asa:int8", dtype=torch.float32)
