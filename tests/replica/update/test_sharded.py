"""A sharded optimizer does, to the last bit, what the unsharded one does."""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable
from typing import Any

import pytest
import torch
from thread_communicator import run_threads, thread_comms
from torch import nn

from arignote.base.errors import UserError
from arignote.config.rule_spec import RuleSpec
from arignote.exchange.exchange import open_exchange
from arignote.recorder.phases import Recorder
from arignote.replica.torch_replica import TorchReplica
from arignote.replica.update import sharded
from arignote.replica.update.sharded import ELEMENTWISE, is_elementwise
from arignote.rules.base import StepInput
from arignote.rules.bsp import BSP

OPTIMIZERS = [
    ("SGD", {}),
    ("SGD", {"momentum": 0.9, "weight_decay": 0.01}),
    ("SGD", {"momentum": 0.9, "dampening": 0.1, "maximize": True}),
    ("SGD", {"momentum": 0.9, "foreach": True}),
    ("SGD", {"momentum": 0.9, "dampening": 0.1}),
    ("SGD", {"momentum": 0.9, "nesterov": True, "weight_decay": 0.01}),
    ("Adam", {"amsgrad": True, "weight_decay": 0.01}),
    ("Adam", {"weight_decay": 0.01}),
    ("AdamW", {"betas": (0.4, 0.99)}),
    ("RMSprop", {"momentum": 0.9, "centered": True, "weight_decay": 0.01}),
    ("Adagrad", {"lr_decay": 0.1, "weight_decay": 0.01, "initial_accumulator_value": 0.1}),
    ("Adadelta", {"weight_decay": 0.01}),
    ("Adamax", {"weight_decay": 0.01}),
    ("NAdam", {"weight_decay": 0.01, "decoupled_weight_decay": True}),
    ("RAdam", {"weight_decay": 0.01}),
    ("ASGD", {"weight_decay": 0.01, "t0": 2}),
    ("Rprop", {}),
]
"""Every optimizer of `ELEMENTWISE`, with the options that change its state."""

IDS = ["-".join([name, *options]) for name, options in OPTIMIZERS]


class Odd(nn.Module):
    """7,236 elements in odd sizes: across slices, of one element, of no group."""

    def __init__(self) -> None:
        super().__init__()
        generator = torch.Generator().manual_seed(3)
        self.scale = nn.Parameter(torch.tensor(0.5))
        self.first = nn.Parameter(torch.randn(61, 37, generator=generator))
        self.bias = nn.Parameter(torch.randn(61, generator=generator))
        self.idle = nn.Parameter(torch.randn(13, generator=generator))
        self.one = nn.Parameter(torch.randn(1, generator=generator))
        self.second = nn.Parameter(torch.randn(3, 7, 233, generator=generator))
        self.last = nn.Parameter(torch.randn(10, generator=generator))

    def groups(self) -> list[dict[str, Any]]:
        """Weights; biases without decay and with another rate; `idle` is in neither."""
        small = [self.scale, self.bias, self.one]
        return [
            {"params": [self.first, self.second]},
            {"params": [*small, self.last], "lr": 0.003, "weight_decay": 0.0},
        ]


def make(
    comm: Any,
    options: str,
    optimizer: Callable[[Any], torch.optim.Optimizer],
    *,
    exchange: str = "shm",
    module: Callable[[], nn.Module] = Odd,
    **replica: Any,
) -> tuple[BSP, TorchReplica]:
    """A started rule over a new module."""
    opened = open_exchange(exchange, comm)
    rule = BSP(RuleSpec(f"bsp:{options}").options, comm, opened, Recorder())
    built = module()
    own = TorchReplica(built, optimizer(built), allocate=opened.route.allocate, **replica)
    rule.start(own)
    return rule, own


def on_and_off(workers: int, work: Callable[[Any, str], Any]) -> Any:
    """The results of `work(comm, options)` of all workers, with and without shards."""
    return (
        # In turns, because torch's random generator belongs to the whole process.
        run_threads(thread_comms(workers), lambda comm, s=s: work(comm, s), in_turns=True)
        for s in ("sharded=on", "sharded=off")
    )


def go(rule: BSP, replica: TorchReplica, steps: range, *, even: bool = False) -> None:
    """Steps whose gradients and numbers of samples depend on the step and the worker."""
    rank = rule.comm.rank
    for step in steps:
        for group in replica.optimizer.param_groups if step == 3 else ():
            group["lr"] *= 0.5
        generator = torch.Generator().manual_seed(100 * step + rank)
        for vector in replica.gradients:
            vector.copy_(torch.randn(vector.numel(), generator=generator))
        samples = 4 if even else 1 + (step + 2 * rank) % 5
        rule.step(replica, StepInput(samples=samples))


def named(kind: str, options: dict[str, Any]) -> Callable[[Odd], torch.optim.Optimizer]:
    return lambda module: getattr(torch.optim, kind)(module.groups(), lr=0.01, **options)


def equal(a: Any, b: Any) -> bool:
    """Of nested states: keys, types, values, bits."""
    if isinstance(a, torch.Tensor):
        alike = isinstance(b, torch.Tensor) and (a.dtype, a.shape) == (b.dtype, b.shape)
        return alike and torch.equal(a, b)
    if isinstance(a, dict):
        return a.keys() == b.keys() and all(equal(a[key], b[key]) for key in a)
    if isinstance(a, list | tuple):
        return len(a) == len(b) and all(equal(x, y) for x, y in zip(a, b, strict=True))
    return type(a) is type(b) and bool(a == b)


def weights(replica: TorchReplica) -> dict[str, torch.Tensor]:
    return {name: tensor.clone() for name, tensor in replica.named_tensors().items()}


def states_held(replica: TorchReplica) -> int:
    """Elements of optimizer state on this worker."""
    assert replica._shard is not None
    assert not any(replica.optimizer.state.values())
    own = replica._shard._own
    states = own.state.values() if own else ()
    return sum(t.numel() for state in states for t in state.values() if t.ndim)


def test_every_elementwise_optimizer_is_tested() -> None:
    assert {name for name, _ in OPTIMIZERS} == set(ELEMENTWISE)


@pytest.mark.parametrize(
    ("kind", "options", "workers"),
    [
        *((*one, 3) for one in OPTIMIZERS),
        *(("SGD", {"momentum": 0.9}, workers) for workers in (1, 2, 4)),
    ],
    ids=[*IDS, "one worker", "two workers", "four workers"],
)
def test_weights_and_state_are_those_without_shards(
    kind: str, options: dict[str, Any], workers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sharded, "PIECE", 700)

    def run(sharding: str, exchange: str) -> Any:
        def work(comm: Any) -> Any:
            rule, replica = make(comm, sharding, named(kind, options), exchange=exchange)
            assert (replica._shard is not None) == (sharding == "sharded=on" and workers > 1)
            go(rule, replica, range(6))
            state = replica.optimizer_state()
            rule.finish(replica)
            return weights(replica), state

        return run_threads(thread_comms(workers), work)

    whole = run("sharded=off", "asa")
    assert torch.equal(whole[0][0]["idle"], Odd().idle)
    assert not torch.equal(whole[0][0]["one"], Odd().one)
    for exchange in ("shm", "asa"):
        for ours, theirs in zip(run("sharded=on", exchange), whole, strict=True):
            assert equal(ours[0], theirs[0]), exchange
            assert equal(ours[1], theirs[1]), exchange


def test_double_precision_and_mixed_dtypes() -> None:
    class Mixed(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            torch.manual_seed(0)
            self.single = nn.Linear(31, 43)
            self.double_ = nn.Linear(37, 91, dtype=torch.float64)

    def work(comm: Any, sharding: str) -> Any:
        rule, replica = make(comm, sharding, adam, module=Mixed)
        go(rule, replica, range(4))
        return weights(replica), replica.optimizer_state()

    assert equal(*on_and_off(3, work))


def adam(module: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.AdamW(module.parameters(), lr=0.01)


def test_memory_of_the_optimizer_is_divided() -> None:
    workers = 3

    def work(comm: Any) -> int:
        rule, replica = make(comm, "sharded=on", named("Adam", {"amsgrad": True}))
        go(rule, replica, range(2))
        return states_held(replica)

    held = run_threads(thread_comms(workers), work)
    updated = sum(p.numel() for group in Odd().groups() for p in group["params"])
    # Each worker also keeps the state of one element per group.
    assert sum(held) == 3 * updated + workers * 3 * 2
    # Slices begin at multiples of 1024 elements.
    assert max(held) <= 3 * (updated / workers + 1024)


def test_workers_without_a_slice_know_the_whole_state() -> None:
    """If a model has fewer elements than a slice, one worker updates all of it."""

    def work(comm: Any, sharding: str) -> Any:
        rule, replica = make(comm, sharding, adam, module=lambda: nn.Linear(3, 2), clip_norm=0.5)
        go(rule, replica, range(3))
        replica.load_optimizer_state(replica.optimizer_state())
        go(rule, replica, range(3, 5))
        return replica.optimizer_state()

    ours, theirs = on_and_off(3, work)
    assert [state["optimizer"]["state"].keys() for state in ours] == [{0, 1}] * 3
    assert equal(ours, [ours[0]] * 3)
    assert [s["optimizer"]["param_groups"] for s in ours] == [
        s["optimizer"]["param_groups"] for s in theirs
    ]


@pytest.mark.parametrize("kind", ["Adam", "Adagrad"])
def test_state_before_the_first_step(kind: str) -> None:
    def work(comm: Any, sharding: str) -> Any:
        return make(comm, sharding, named(kind, {}))[1].optimizer_state()

    assert equal(*on_and_off(3, work))


@pytest.mark.parametrize(
    ("kind", "options"),
    [("SGD", {"momentum": 0.9}), ("AdamW", {"amsgrad": True}), ("NAdam", {}), ("ASGD", {"t0": 2})],
)
def test_a_resumed_run_continues_with_the_same_bits(kind: str, options: dict[str, Any]) -> None:
    def straight(comm: Any) -> Any:
        rule, replica = make(comm, "sharded=on", named(kind, options))
        go(rule, replica, range(6))
        return weights(replica)

    def save(comm: Any) -> Any:
        rule, replica = make(comm, "sharded=on", named(kind, options))
        go(rule, replica, range(4))
        return rule.state_dict(), weights(replica), replica.optimizer_state(), rates(replica)

    def rates(replica: TorchReplica) -> list[float]:
        return [float(group["lr"]) for group in replica.optimizer.param_groups]

    saved = run_threads(thread_comms(3), save)

    def resume(comm: Any, sharding: str, even: bool) -> Any:
        rule, replica = make(comm, sharding, named(kind, options))
        # torch keeps the tensors that it is given.
        state = copy.deepcopy(saved[comm.rank])
        rule_state, tensors, optimizer_state, learning_rates = state
        replica.load_named_tensors(tensors)
        replica.load_optimizer_state(optimizer_state)
        for group, rate in zip(replica.optimizer.param_groups, learning_rates, strict=True):
            group["lr"] = rate
        rule.load_state_dict(rule_state)
        go(rule, replica, range(4, 6), even=even)
        return weights(replica), replica.optimizer_state()["optimizer"]["state"]

    def resumed(workers: int, sharding: str, even: bool = False) -> Any:
        return run_threads(thread_comms(workers), lambda comm: resume(comm, sharding, even))

    on, off = resumed(3, "sharded=on"), resumed(3, "sharded=off")
    assert equal([tensors for tensors, _ in on], run_threads(thread_comms(3), straight))
    assert equal(on, off)
    assert equal(resumed(2, "sharded=on", True), resumed(2, "sharded=off", True))
    assert equal(resumed(1, "sharded=on", True), resumed(1, "sharded=off", True))


def test_shards_load_the_state_of_a_whole_optimizer() -> None:
    def work(comm: Any, sharding: str) -> Any:
        rule, replica = make(comm, "sharded=off", adam)
        go(rule, replica, range(3))
        kept = weights(replica), replica.optimizer_state()
        rule, replica = make(comm, sharding, adam)
        replica.load_named_tensors(kept[0])
        replica.load_optimizer_state(kept[1])
        go(rule, replica, range(4, 6))
        return weights(replica)

    assert equal(*on_and_off(4, work))


def test_clipping_is_that_of_the_whole_gradient(relative_difference: Any) -> None:
    def run(clip_norm: float) -> Any:
        def work(comm: Any, sharding: str) -> Any:
            sgd = named("SGD", {"momentum": 0.9})
            rule, replica = make(comm, sharding, sgd, clip_norm=clip_norm)
            go(rule, replica, range(5))
            return weights(replica)

        return on_and_off(3, work)

    (on, off), (never_reached, _), (_, without) = run(1.0), run(1e6), run(0.0)
    for ours, theirs in zip(on, off, strict=True):
        assert relative_difference(theirs, ours) < 1e-6
    assert relative_difference(off[0], without[0]) > 1e-3
    assert equal(on, [on[0]] * 3)
    assert equal(never_reached, without)


def test_nan_gradients_reach_the_weights_as_without_shards() -> None:
    def work(comm: Any, sharding: str) -> Any:
        rule, replica = make(comm, sharding, named("SGD", {}), clip_norm=1.0)
        replica.gradients[0].fill_(1.0)
        if comm.rank == 1:
            replica.gradients[0][5000] = torch.nan
        rule.step(replica, StepInput(samples=1))
        return replica.parameters[0].isnan().clone()

    assert equal(*on_and_off(2, work))


def test_a_model_may_change_its_weights_itself() -> None:
    def work(comm: Any, sharding: str) -> Any:
        rule, replica = make(comm, sharding, named("SGD", {"momentum": 0.9}))
        seen = []
        for step in range(5):
            if step in (1, 2):
                for parameter in replica.module.parameters():
                    parameter.data.clamp_(-0.1, 0.1)
            seen.append(weights(replica))
            go(rule, replica, range(step, step + 1))
        return seen, weights(replica)

    assert equal(*on_and_off(3, work))


def test_schedules_of_torch_work_and_do_not_warn() -> None:
    def work(comm: Any, sharding: str) -> Any:
        rule, replica = make(comm, sharding, named("SGD", {"momentum": 0.9}))
        schedule = torch.optim.lr_scheduler.OneCycleLR(replica.optimizer, max_lr=0.1, total_steps=8)
        rates = []
        for step in range(5):
            go(rule, replica, range(step + 10, step + 11))
            with warnings.catch_warnings():
                warnings.simplefilter("error")
                schedule.step()
            rates.append(schedule.get_last_lr())
        return weights(replica), rates

    assert equal(*on_and_off(3, work))


def test_state_from_before_the_start_is_kept() -> None:
    """A user's loop may load a checkpoint into its optimizer before `attach`."""

    def work(comm: Any, sharding: str) -> Any:
        def warmed(module: Odd) -> torch.optim.Optimizer:
            optimizer = named("SGD", {"momentum": 0.9})(module)
            for group in optimizer.param_groups:
                for parameter in group["params"]:
                    parameter.grad = torch.ones_like(parameter)
            optimizer.step()
            return optimizer

        rule, replica = make(comm, sharding, warmed)
        assert (replica._shard is not None) == (sharding == "sharded=on")
        go(rule, replica, range(2))
        if replica._shard is not None:
            states_held(replica)
        return weights(replica)

    assert equal(*on_and_off(2, work))


class MySGD(torch.optim.SGD):
    """May do anything in its step."""


@pytest.mark.parametrize(
    ("kind", "options"),
    [(MySGD, {}), (torch.optim.Adafactor, {}), (torch.optim.Adam, {"fused": 1})],
)
def test_unknown_optimizers_are_not_elementwise(kind: Any, options: dict[str, Any]) -> None:
    assert not is_elementwise(kind(Odd().groups(), lr=0.01, **options))


@pytest.mark.parametrize(
    ("given", "reason"),
    [
        ({"exchange": "allreduce"}, "the route allreduce does not support reduce-scatter"),
        (
            {"exchange": "asa:int8"},
            "the codec int8 is lossy and would also be applied to the weights",
        ),
        (
            {"module": lambda: nn.Linear(50, 60, dtype=torch.bfloat16)},
            "the model's dtype is torch.bfloat16",
        ),
        (
            {"scaler": torch.amp.GradScaler("cpu")},
            "fp16 loss scaling must check the full gradient for overflow",
        ),
        (
            {"optimizer": lambda module: MySGD(module.parameters(), lr=0.1)},
            "MySGD is not known to update each element independently .*",
        ),
    ],
)
def test_what_cannot_be_sharded(given: dict[str, Any], reason: str) -> None:
    def work(comm: Any) -> None:
        arguments: Any = {"optimizer": adam, **given}
        assert make(comm, "sharded=auto", **arguments)[1]._shard is None
        with pytest.raises(
            UserError, match=f"sharded=on cannot be used because {reason}. Set sharded=auto"
        ):
            make(comm, "sharded=on", **arguments)

    run_threads(thread_comms(2), work)


def test_auto_shards_on_one_host_only() -> None:
    def is_sharded(comm: Any) -> bool:
        _, replica = make(comm, "overlap=off", named("SGD", {}), exchange="asa")
        return replica._shard is not None

    assert run_threads(thread_comms(2), is_sharded) == [True, True]
    assert run_threads(thread_comms(2, hosts=["a", "b"]), is_sharded) == [False, False]


def test_step_hooks_keep_the_update_whole() -> None:
    def work(comm: Any) -> tuple[bool, int]:
        seen: list[int] = []

        def build(module: Odd) -> torch.optim.Optimizer:
            optimizer = torch.optim.SGD(module.groups(), lr=0.01)
            optimizer.register_step_post_hook(lambda *_: seen.append(1))
            return optimizer

        rule, replica = make(comm, "sharded=auto", build)
        go(rule, replica, range(2))
        assert rule.exchange.report["update"] == (
            "gradients are exchanged after the backward pass, and every worker updates all "
            "weights: the optimizer has step hooks, which expect to see all parameters"
        )
        return replica._shard is None, len(seen)

    assert run_threads(thread_comms(2), work) == [(True, 2)] * 2


def test_a_parameter_group_added_later_is_refused() -> None:
    def work(comm: Any) -> str:
        def build(module: Odd) -> torch.optim.Optimizer:
            return torch.optim.SGD(module.groups(), lr=0.01)

        _rule, replica = make(comm, "sharded=on", build)
        replica.optimizer.add_param_group({"params": [nn.Parameter(torch.zeros(2))]})
        with pytest.raises(UserError) as caught:
            replica.update()
        return str(caught.value)

    for message in run_threads(thread_comms(2), work):
        assert message.startswith(
            "a parameter group was added to the optimizer after training started"
        )


def test_a_state_that_the_user_loads_later_is_taken() -> None:
    def work(comm: Any) -> None:
        rule, replica = make(comm, "sharded=on", named("SGD", {"momentum": 0.9}))
        go(rule, replica, range(1))
        earlier = copy.deepcopy(replica.optimizer_state()["optimizer"])
        go(rule, replica, range(1, 3))
        assert not equal(earlier, replica.optimizer_state()["optimizer"])
        replica.optimizer.load_state_dict(earlier)
        assert equal(earlier, replica.optimizer_state()["optimizer"])

    run_threads(thread_comms(2), work)


@pytest.mark.parametrize("shape", [(), (4, 4), (100, 100)])
@pytest.mark.parametrize(("kind", "key"), [("SGD", "momentum_buffer"), ("Adam", "exp_avg_sq")])
def test_every_worker_refuses_loaded_state_of_the_wrong_size(kind, key, shape):
    def work(comm):
        options = {"momentum": 0.9} if kind == "SGD" else {}
        rule, replica = make(comm, "sharded=on", named(kind, options))
        go(rule, replica, range(1))
        saved = copy.deepcopy(replica.optimizer_state()["optimizer"])
        saved["state"][0][key] = torch.zeros(shape)
        with pytest.raises(UserError, match=rf"shape \(61, 37\), but the loaded state '{key}'"):
            replica.optimizer.load_state_dict(saved)

    run_threads(thread_comms(2), work)


@pytest.mark.parametrize("option", ["sharded=on", "sharded=off"])
def test_weights_that_were_sent_to_another_process_are_trained_or_refused(option):
    def work(comm, is_sent):
        rule, replica = make(comm, option, adam)
        go(rule, replica, range(1))
        for tensor in replica.module.state_dict().values() if is_sent else ():
            tensor.share_memory_()  # This is what a multiprocessing queue does.
        if is_sent and option == "sharded=on":
            with pytest.raises(UserError, match="the weights were moved during training"):
                go(rule, replica, range(1, 3))
            return None
        go(rule, replica, range(1, 3))
        return weights(replica)

    sent, kept = (run_threads(thread_comms(2), lambda c, s=s: work(c, s)) for s in (True, False))
    assert option == "sharded=on" or equal(sent[0], kept[0])
