"""What every rule in the registry must do, with threads as workers."""

from __future__ import annotations

import copy
import gc
import math
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
from thread_communicator import restart_script, run_threads, thread_comms
from torch import nn

from arignote.base.errors import NotANumberError, UserError
from arignote.comm.base import Communicator
from arignote.comm.process_groups import ProcessGroups, form_groups
from arignote.comm.serial import SerialCommunicator
from arignote.config.registry import RULES
from arignote.config.rule_spec import RuleSpec
from arignote.exchange.exchange import open_exchange
from arignote.recorder.phases import Recorder
from arignote.replica.torch_replica import TorchReplica
from arignote.rules.base import Rule, StepInput
from arignote.rules.parameter_server import serve
from arignote.rules.periodic import SIGNAL_STEPS
from script import Script

ALWAYS = [
    "bsp:scheme=gradient",
    "bsp:scheme=weights",
    "bsp:sharded=on",
    "bsp:sharded=off",
    "bsp:overlap=on",
    "bsp:delay=1",
]
"""All workers exchange at every step, and know of each other at each."""
PERIODIC = [
    "easgd-sync:period=2",
    "local-sgd:period=3",
    "local-sgd:period=20",
    "post-local:period=3",
    "slowmo:period=3,beta=0.3",
    "diloco:period=3,outer_momentum=0.3",
    "diloco:period=20,outer_learning_rate=1,outer_momentum=0",
    "streaming-diloco:period=4,fragments=2,delay=0,outer_momentum=0.3",
    "streaming-diloco:period=5,fragments=3,delay=2,outer_momentum=0.3",
    "sparseloco:period=3,k=7,error_decay=0.3",
    "swap:period=3",
    "trickle:one_in=1,delay=1",
    "trickle:one_in=3,delay=3",
    "bsp/trickle:one_in=7,delay=1",
    "bsp/diloco:period=3,outer_momentum=0.3",
    "local-sgd:period=2/slowmo:period=4,beta=0.3",
]
"""All workers make the same steps, and synchronize now and then."""
NEIGHBORS = ["sgp", "sgp:overlap=2"]
"""All workers make the same steps, and wait for some others."""
ASYNCHRONOUS = [
    "easgd:period=2",
    "easgd:period=3,momentum=0.3,alpha=0.3",
    "asgd",
    "asgd:period=2,staleness=divide",
    "asgd:compensation=adaptive",
    "gosgd:p=0.5",
    "adpsgd:period=2",
]
"""No worker waits for another."""
VARIANTS = [*ALWAYS, *PERIODIC, *NEIGHBORS, *ASYNCHRONOUS]
"""Every rule, in each of its forms."""
ALONE_IS_MORE = (
    "bsp:delay=1",
    "easgd-sync",
    "slowmo",
    "sparseloco",
    "diloco",
    "streaming-diloco",
    "bsp/diloco",
    "local-sgd:period=2/slowmo",
)
"""Their rounds do something to one worker too; see their own tests."""
SCRIPTED = [v for v in VARIANTS if not any(o in v for o in ("overlap=on", "bsp:delay", "delay=2"))]
"""Without a thread of their own, which no script plays."""


def test_no_rule_is_forgotten() -> None:
    assert {RuleSpec(variant).name for variant in VARIANTS} == {e.name for e in RULES}
    for variant in VARIANTS:
        assert RuleSpec(variant).options.asynchronous == (variant in ASYNCHRONOUS)


@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.parametrize("workers", [1, 2])
def test_the_description_says_how_vectors_are_sent(variant: str, workers: int) -> None:
    def work(comm: Any) -> tuple[str, str, bool]:
        rule, _ = make(variant, comm)
        return rule.description, rule.exchange.name, rule.averages

    comms: list[Any] = thread_comms(2) if workers > 1 else [SerialCommunicator()]
    description, exchange, averages = run_threads(comms, work)[0]
    if workers == 1 or averages:
        assert description == exchange
    elif variant.startswith("sparseloco"):
        assert description == "7 of 4,096 changes in 2 bits"
    elif variant.startswith("trickle"):
        assert description == "compressed steps"
    elif RuleSpec(variant).options.has_servers:
        assert description == "a parameter server in shared memory"
    else:
        assert description == "messages in fp32"


def make(
    variant: str, whole: Communicator | ProcessGroups, dtype: torch.dtype = torch.float64
) -> tuple[Rule, TorchReplica]:
    """A rule and a small linear model, whose start differs between workers."""
    groups = whole if isinstance(whole, ProcessGroups) else form_groups(whole, 0)
    comm = groups.workers
    spec = RuleSpec(variant)
    # Not auto: it measures, which a script must not depend on.
    exchange = open_exchange("asa" if variant in ALWAYS[:2] else "shm", comm)
    rule: Rule = spec.type(spec.options, comm, exchange, Recorder(), groups=groups)
    module = nn.Linear(3, 1, dtype=dtype)
    with torch.no_grad():
        generator = torch.Generator().manual_seed(comm.rank)
        module.weight.copy_(torch.randn(1, 3, generator=generator, dtype=dtype))
        module.bias.zero_()
    momentum = 0.0 if "momentum=0.3,alpha" in variant else 0.5
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1, momentum=momentum)
    return rule, TorchReplica(module, optimizer, allocate=exchange.route.allocate)


def data(rank: int, step: int, samples: int = 4) -> tuple[torch.Tensor, torch.Tensor]:
    generator = torch.Generator().manual_seed(1000 * rank + step)
    inputs = torch.randn(samples, 3, generator=generator, dtype=torch.float64)
    return inputs, inputs @ torch.tensor([[1.0], [-2.0], [0.5]], dtype=torch.float64) + 0.25


def backward(replica: TorchReplica, inputs: torch.Tensor, targets: torch.Tensor) -> float:
    replica.zero_grad()
    loss = (replica.module(inputs) - targets).square().mean()
    loss.backward()
    return float(loss.detach())


def train(rule: Rule, replica: TorchReplica, rank: int, steps: range) -> None:
    for step in steps:
        loss = backward(replica, *data(rank, step))
        rule.step(replica, StepInput(samples=4, loss=loss))
        let_others_run(rule.comm)


def let_others_run(comm: Communicator) -> None:
    """In a script a worker runs until its next operation on a communicator."""
    if comm.size > 1:
        comm.probe(999)


@pytest.fixture(scope="module", autouse=True)
def frozen() -> None:
    """What was there before these tests: to collect it again and again took a third of them."""
    # torch imports its compiler with the first optimizer, and that is most of all objects.
    torch.optim.SGD([torch.zeros(1)], lr=0.1)
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def collected(frozen: None) -> Iterator[None]:
    """Modules and their hooks are circles: what they hold of shared memory goes with them."""
    yield
    gc.collect()


def scripted(workers: int, seed: int, work: Callable[[Communicator], Any]) -> list[Any]:
    return run_threads(thread_comms(workers, script=Script(seed)), work)


@pytest.mark.parametrize("variant", [v for v in VARIANTS if not v.startswith(ALONE_IS_MORE)])
def test_one_worker_is_plain_sgd_bit_for_bit(variant: str) -> None:
    rule, replica = make(variant, SerialCommunicator())
    reference = nn.Linear(3, 1, dtype=torch.float64)
    reference.load_state_dict(replica.module.state_dict())
    momentum = {"lr": 0.1, "momentum": 0.5}
    if "momentum=0.3,alpha" in variant:
        momentum = {"lr": 0.1, "momentum": 0.3, "nesterov": True}
    optimizer = torch.optim.SGD(reference.parameters(), **momentum)  # type: ignore[arg-type]
    rule.start(replica)
    assert bool(rule.warnings) == (variant in [*ASYNCHRONOUS, *NEIGHBORS])
    for step in range(10):
        inputs, targets = data(0, step)
        loss = backward(replica, inputs, targets)
        rule.step(replica, StepInput(samples=4, loss=loss))
        optimizer.zero_grad()
        (reference(inputs) - targets).square().mean().backward()
        optimizer.step()
    rule.finish(replica)
    if "nesterov" in momentum:
        # The same step in another order: v there is -v/eta.
        assert torch.allclose(replica.module.weight, reference.weight, rtol=1e-12)
    else:
        assert torch.equal(replica.module.weight, reference.weight)


@pytest.mark.parametrize("variant", VARIANTS)
def test_quadratic_reaches_its_optimum(variant: str) -> None:
    def work(comm: Any) -> torch.Tensor:
        rule, replica = make(variant, comm)
        rule.start(replica)
        # The slowest has come to within 2e-5 by then.
        train(rule, replica, comm.rank, range(100))
        rule.finish(replica)
        with rule.consensus(replica):
            return replica.parameters[0].clone()

    comms = thread_comms(3)
    results = scripted(3, 1, work) if variant in SCRIPTED else run_threads(comms, work)
    for vector in results:
        wanted = torch.tensor([1.0, -2.0, 0.5, 0.25], dtype=torch.float64)
        assert torch.allclose(vector, wanted, atol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize(
    "variant", [v for v in [*ALWAYS, *PERIODIC, *NEIGHBORS] if v != "swap:period=3"]
)
def test_workers_agree_on_what_none_of_them_would_find_alone(variant: str) -> None:
    def work(comm: Any) -> float:
        return pulled_apart(variant, comm, 200)

    comms = thread_comms(3)
    results = scripted(3, 1, work) if variant in SCRIPTED else run_threads(comms, work)
    near = 0.5 if variant in NEIGHBORS else 1e-3
    assert results == pytest.approx([10.0] * 3, abs=near)
    assert max(results) - min(results) < 1e-6


@pytest.mark.slow
@pytest.mark.parametrize("variant", ASYNCHRONOUS)
def test_asynchronous_workers_agree_on_something_between(variant: str) -> None:
    # Who is last pulls the others toward its own optimum, so only the mean over orders is known.
    def work(comm: Any) -> float:
        return pulled_apart(variant, comm, 60)

    found = []
    for seed in range(12):
        results = scripted(3, seed, work)
        assert max(results) - min(results) < 1e-6
        assert 0.1 < results[0] < 19.9
        found.append(results[0])
    assert sum(found) / len(found) == pytest.approx(10, abs=4)


def pulled_apart(variant: str, comm: Communicator, steps: int) -> float:
    """Each worker's own optimum is x = 10 * rank; that of all is their mean, 10 of three."""
    rule, replica = make(variant, comm)
    rule.start(replica)
    for _ in range(steps):
        replica.gradients[0].copy_(0.5 * (replica.parameters[0] - 10.0 * comm.rank))
        rule.step(replica, StepInput(samples=1))
        let_others_run(comm)
    with rule.consensus(replica):
        found = float(replica.parameters[0].mean())
    rule.finish(replica)
    return found


@pytest.mark.parametrize("variant", VARIANTS)
def test_start_gives_everyone_the_weights_of_rank_0(variant: str) -> None:
    def work(comm: Any) -> torch.Tensor:
        rule, replica = make(variant, comm)
        rule.start(replica)
        start = replica.parameters[0].clone()
        rule.finish(replica)
        return start

    first, *others = run_threads(thread_comms(3), work)
    assert all(torch.equal(first, other) for other in others)


@pytest.mark.parametrize("variant", [v for v in VARIANTS if v not in ASYNCHRONOUS])
def test_a_stop_request_reaches_all_workers_at_the_same_step(variant: str) -> None:
    def work(comm: Any) -> list[int]:
        rule, replica = make(variant, comm)
        rule.start(replica)
        stops = []
        for step in range(60):
            backward(replica, *data(comm.rank, step))
            step_input = StepInput(samples=4, stop=comm.rank == 1 and step >= 2)
            if rule.step(replica, step_input).stop:
                stops.append(step)
        rule.finish(replica)
        return stops

    results = run_threads(thread_comms(3), work)
    assert results == [results[0]] * 3
    first = results[0][0]
    assert first == 2 if variant in ALWAYS else 2 <= first <= 2 + 2 * SIGNAL_STEPS


@pytest.mark.parametrize("variant", VARIANTS)
def test_not_a_number_names_worker_and_step_and_changes_nothing(variant: str) -> None:
    def work(comm: Any) -> tuple[bool, str]:
        rule, replica = make(variant, comm)
        rule.start(replica)
        for step in range(2):
            backward(replica, *data(comm.rank, step))
            rule.step(replica, StepInput(samples=4, loss=0.5))
        before = replica.parameters[0].clone()
        if not variant.startswith("bsp") and comm.rank != 2:
            return True, ""
        backward(replica, *data(comm.rank, 2))
        loss = float("nan") if comm.rank == 2 else 0.5
        with pytest.raises(NotANumberError) as caught:
            rule.step(replica, StepInput(samples=4, loss=loss))
        return torch.equal(before, replica.parameters[0]), str(caught.value)

    for unchanged, message in run_threads(thread_comms(3), work):
        assert unchanged
        if message or variant.startswith("bsp"):
            assert message.startswith("the loss on worker 2 is NaN or infinite at step 3,")


@pytest.mark.parametrize("variant", VARIANTS)
def test_not_a_number_may_go_on(variant: str) -> None:
    rule, replica = make(variant, SerialCommunicator())
    rule.stop_on_nan = False
    rule.start(replica)
    backward(replica, *data(0, 0))
    assert rule.step(replica, StepInput(samples=4, loss=float("nan"))).samples == 4


@pytest.mark.parametrize("variant", ALWAYS)
def test_a_worker_that_ends_its_loop_early_is_reported(variant: str) -> None:
    for message in leave_early(variant):
        assert message.startswith(
            "1 of 3 workers left the training loop while the others are still at step 3. Make sure "
            "that every worker gets the same number of batches"
        )


@pytest.mark.parametrize("variant", PERIODIC)
def test_a_worker_that_ends_early_is_reported_at_the_next_synchronization(variant: str) -> None:
    for message in leave_early(variant, more=40):
        assert "of 3 workers left the training loop while the others are still at step" in message


def leave_early(variant: str, more: int = 1) -> list[str]:
    def work(comm: Any) -> str:
        rule, replica = make(variant, comm)
        rule.start(replica)
        try:
            for step in range(2 if comm.rank == 0 else 2 + more):
                backward(replica, *data(comm.rank, step))
                rule.step(replica, StepInput(samples=4))
            rule.finish(replica)
        except UserError as error:
            return str(error)
        return "nothing"

    return run_threads(thread_comms(3), work)


@pytest.mark.parametrize("variant", ASYNCHRONOUS)
def test_workers_of_an_asynchronous_rule_may_make_any_number_of_steps(variant: str) -> None:
    def work(comm: Any) -> torch.Tensor:
        rule, replica = make(variant, comm)
        rule.start(replica)
        train(rule, replica, comm.rank, range(3 + 10 * comm.rank))
        rule.finish(replica)
        with rule.consensus(replica):
            return replica.parameters[0].clone()

    for seed in range(4):
        vectors = scripted(3, seed, work)
        assert all(torch.equal(vector, vectors[0]) for vector in vectors)


def save_and_go_on(variant: str, workers: int, script: Script | None, resumed: bool) -> Any:
    def work(comm: Any) -> torch.Tensor:
        rule, replica = make(variant, comm)
        rule.start(replica)
        train(rule, replica, comm.rank, range(7))
        kept = (rule.state_dict(), replica.optimizer_state(), replica.named_tensors())
        own = [vector.clone() for vector in replica.parameters]
        if resumed:
            rule, replica = resume(variant, comm, rule, replica, kept, own)
        if script is not None:
            restart_script(comm, 99)
        train(rule, replica, comm.rank, range(7, 16))
        vector = replica.parameters[0].clone()
        rule.finish(replica)
        return vector

    return run_threads(thread_comms(workers, script=script), work)


def resume(
    variant: str, comm: Communicator, old: Rule, replica: TorchReplica, kept: Any, own: Any
) -> tuple[Rule, TorchReplica]:
    """Another rule and replica, which go on from what the old ones were."""
    state, optimizer, tensors = copy.deepcopy(kept)
    old.finish(replica)
    rule, fresh = make(variant, comm)
    rule.start(fresh)
    fresh.load_named_tensors(tensors)
    fresh.load_optimizer_state(optimizer)
    rule.load_state_dict(state)
    for vector, saved in zip(fresh.parameters, own, strict=True):
        vector.copy_(saved)
    return rule, fresh


@pytest.mark.parametrize("variant", VARIANTS)
def test_save_and_resume_equals_going_on(variant: str) -> None:
    for seed in range(3 if variant in ASYNCHRONOUS else 1):
        ends = []
        for resumed in (False, True):
            script = Script(seed) if variant in SCRIPTED else None
            ends.append(save_and_go_on(variant, 3, script, resumed))
        for straight, again in zip(*ends, strict=True):
            assert torch.equal(straight, again)


@pytest.mark.parametrize("variant", SCRIPTED)
def test_the_same_order_gives_the_same_bits(variant: str) -> None:
    def work(comm: Any) -> torch.Tensor:
        rule, replica = make(variant, comm)
        rule.start(replica)
        train(rule, replica, comm.rank, range(9))
        vector = replica.parameters[0].clone()
        rule.finish(replica)
        return vector

    first, again = (scripted(3, 5, work) for _ in range(2))
    assert all(torch.equal(a, b) for a, b in zip(first, again, strict=True))
    if variant in ASYNCHRONOUS:
        others = (scripted(3, seed, work) for seed in range(6, 12))
        assert any(not torch.equal(first[0], other[0]) for other in others)


@pytest.mark.parametrize(
    "seeds", [range(12), pytest.param(range(12, 125), marks=pytest.mark.slow)], ids=["few", "many"]
)
@pytest.mark.parametrize("variant", SCRIPTED)
def test_no_order_of_messages_stops_the_workers(variant: str, seeds: range) -> None:
    def work(comm: Any) -> float:
        rule, replica = make(variant, comm)
        rule.start(replica)
        steps = 4 + (comm.rank if variant in ASYNCHRONOUS else 0)
        for step in range(steps):
            replica.gradients[0].fill_(0.01 * (step + comm.rank))
            rule.step(replica, StepInput(samples=1))
            let_others_run(comm)
            if step == 2:
                rule.state_dict()
        with rule.consensus(replica):
            found = float(replica.parameters[0].sum())
        rule.finish(replica)
        return found

    for seed in seeds if variant in ASYNCHRONOUS else seeds[::4]:
        results = scripted(2 + seed % 3, seed, work)
        if seed % 25 == 0:
            gc.collect()
        assert all(math.isfinite(value) for value in results)
        assert variant.startswith("swap") or results == pytest.approx([results[0]] * len(results))


@pytest.mark.slow
@pytest.mark.parametrize("variant", [v for v in ASYNCHRONOUS if "asgd" in v])
@pytest.mark.parametrize("servers", [1, 2])
def test_servers_hold_the_weights(variant: str, servers: int) -> None:
    def work(whole: Any) -> torch.Tensor | None:
        groups = form_groups(whole, servers)
        if groups.is_server:
            serve(groups)
            return None
        rule, replica = make(variant, groups)
        rule.start(replica)
        where = "a server" if servers == 1 else "2 servers"
        assert rule.description == f"messages to {where} in fp32"
        train(rule, replica, groups.workers.rank, range(200))
        rule.finish(replica)
        with rule.consensus(replica):
            return replica.parameters[0].clone()

    for vector in scripted(2 + servers, 3, work)[:2]:
        wanted = torch.tensor([1.0, -2.0, 0.5, 0.25], dtype=torch.float64)
        assert torch.allclose(vector, wanted, atol=1e-3)
