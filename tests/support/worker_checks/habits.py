"""Test `arignote.attach` with common training loop patterns. The arguments name the tests.

Each pattern must match single-process training on the whole batch, or raise an error.
"""

from __future__ import annotations

import copy
import io
import sys
from collections.abc import Callable
from itertools import chain, pairwise
from typing import Any

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

import arignote
from arignote.session.process import process

torch.set_default_dtype(torch.float64)
generator = torch.Generator().manual_seed(5)
INPUTS = torch.randn(23, 6, generator=generator)
TARGETS = INPUTS.sum(1, keepdim=True).tanh()
BATCH = 6
SIZE, RANK = arignote.size(), arignote.rank()


def network() -> nn.Sequential:
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 1))


def loader(batch: int) -> DataLoader[Any]:
    """Return a data loader that shuffles in the same order on every call."""
    order = torch.Generator().manual_seed(7)
    return DataLoader(TensorDataset(INPUTS, TARGETS), batch, shuffle=True, generator=order)


def loss_of(module: nn.Module, inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return (module(inputs) - targets).square().mean()


def sgd(module: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.9, weight_decay=0.01)


def train(module: nn.Module, optimizer: Any, batches: Any, after: Any = lambda: None) -> None:
    for inputs, targets in batches:
        optimizer.zero_grad()
        loss_of(module, inputs, targets).backward()
        after()
        optimizer.step()


def equal(module: nn.Module, other: nn.Module) -> None:
    """Assert that all workers have identical weights and that they match the weights of `other`."""
    weights = torch.cat([p.detach().flatten() for p in module.parameters()])
    for theirs in arignote.allgather_object(weights):
        assert torch.equal(theirs, weights), "the workers differ"
    wanted = torch.cat([p.detach().flatten() for p in other.parameters()])
    torch.testing.assert_close(weights, wanted, rtol=1e-12, atol=1e-12)


def refused(what: str, work: Callable[[], object]) -> None:
    try:
        work()
    except arignote.UserError as error:
        assert what in str(error), error
    else:
        raise AssertionError(f"not refused: {what}")


def uneven_batches_and_clipping() -> None:
    model, plain = network(), network()
    optimizer = sgd(model)
    replica = arignote.attach(model, optimizer)
    for module, own, batches in (
        (model, optimizer, replica.shard(loader(BATCH // SIZE))),
        (plain, sgd(plain), loader(BATCH)),
    ):
        clip = lambda m=module: nn.utils.clip_grad_norm_(m.parameters(), 0.05)  # noqa: E731
        train(module, own, batches, clip)
    equal(model, plain)


def accumulation() -> None:
    """Check gradient accumulation over two micro-batches, with and without `no_sync`."""
    plain = network()
    own = sgd(plain)
    for number, (inputs, targets) in enumerate(loader(BATCH)):
        (loss_of(plain, inputs, targets) / 2).backward()
        if number % 2:
            own.step()
            own.zero_grad()
    for lazy in (True, False):
        model = network()
        optimizer = sgd(model)
        replica = arignote.attach(model, optimizer)
        for number, (inputs, targets) in enumerate(replica.shard(loader(BATCH // SIZE))):
            if lazy and number % 2 == 0:
                with replica.no_sync():
                    (loss_of(model, inputs, targets) / 2).backward()
            else:
                (loss_of(model, inputs, targets) / 2).backward()
            if number % 2:
                optimizer.step()
                optimizer.zero_grad()
        equal(model, plain)


def step_inside_no_sync() -> None:
    model = network()
    optimizer = sgd(model)
    replica = arignote.attach(model, optimizer)
    with replica.no_sync():
        model(INPUTS).sum().backward()
    if SIZE > 1:
        refused("Run the last backward pass of each step outside", optimizer.step)


def layers_unfrozen_and_replaced() -> None:
    model, plain = network(), network()
    first = sgd(model)
    replica = arignote.attach(model, first)
    shares = replica.shard(loader(BATCH // SIZE))
    for module, batches, own in ((model, shares, first), (plain, loader(BATCH), sgd(plain))):
        module[0].requires_grad_(False)
        train(module, own, batches)
        module[0].requires_grad_(True)
        train(module, own, batches)
        torch.manual_seed(2)
        module[4] = nn.Linear(8, 1)
        torch.manual_seed(RANK)
        own.add_param_group({"params": module[4].parameters()})
        train(module, own, batches)
    equal(model, plain)


def same_weights(module: nn.Module) -> None:
    """Assert that all workers have the same parameters and buffers."""
    state = [tensor.double().flatten() for tensor in module.state_dict().values()]
    for theirs in arignote.allgather_object(torch.cat(state)):
        assert torch.equal(theirs, torch.cat(state)), "the workers differ"


def gan_that_freezes_its_critic() -> None:
    """Check a GAN with batch norm that runs two forward passes before two backward passes."""
    torch.manual_seed(1)
    generator = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 6))
    critic = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 1))
    both = nn.ModuleList([critic, generator])
    optimizers = [torch.optim.Adam(part.parameters(), lr=0.01) for part in both]
    replica = arignote.attach(both, *optimizers)
    for real, _ in replica.shard(loader(5)):
        fake = generator(real.flip(1))
        critic.requires_grad_(True)
        critic.zero_grad()
        (critic(fake.detach()).mean() - critic(real).mean()).backward()
        optimizers[0].step()
        critic.requires_grad_(False)
        generator.zero_grad()
        (-critic(fake).mean()).backward()
        optimizers[1].step()
    same_weights(both)


def new_head_on_a_frozen_body() -> None:
    """Check training a new head on a frozen model, where no existing gradient hook fires."""
    model, plain = network(), network()
    optimizer = sgd(model)
    replica = arignote.attach(model, optimizer)
    for module, own, part in ((model, optimizer, replica.shard), (plain, sgd(plain), torch.clone)):
        module.requires_grad_(False)
        torch.manual_seed(2)
        module[4] = nn.Linear(8, 1)
        own.add_param_group({"params": module[4].parameters()})
        train(module, own, [(part(INPUTS[:18]), part(TARGETS[:18]))] * 2)
    equal(model, plain)
    optimizer = sgd(model)
    arignote.attach(model, optimizer, rule="local-sgd:period=2")
    model.requires_grad_(True)
    loss_of(model, INPUTS, TARGETS).backward()
    if SIZE > 1:
        refused("unfrozen or replaced after the model was passed", optimizer.step)


def updates_that_no_hook_sees() -> None:
    def descend(model: nn.Module, replica: Any, *, averaged: bool) -> None:
        for inputs, targets in replica.shard(loader(2)):
            gradients = torch.autograd.grad(loss_of(model, inputs, targets), model.parameters())
            for parameter, gradient in zip(model.parameters(), gradients, strict=True):
                parameter.grad = gradient
            if averaged:
                replica.average_gradients()
            for parameter in model.parameters():
                parameter.data -= 0.1 * parameter.grad

    model, plain = network(), network()
    replica = arignote.attach(model)
    descend(model, replica, averaged=True)
    train(plain, torch.optim.SGD(plain.parameters(), lr=0.1), loader(2 * SIZE))
    equal(model, plain)
    if SIZE == 2:
        refused("call replica.average_gradients()", lambda: descend(model, replica, averaged=False))
        batches = arignote.attach(model, sgd(model), rule="local-sgd").shard(loader(2))
        refused("no attached optimizer is taking", lambda: train(model, sgd(model), batches))


def a_layer_that_two_attached_modules_share() -> None:
    """Check reusing a pretrained layer in a new model while the old model is still attached."""
    results = []
    for attached in (True, False):
        first = network()
        second = nn.Sequential(first[0], nn.Linear(8, 1))
        for module in (first, second):
            batches = loader(BATCH)
            if attached:
                replica = arignote.attach(module)
                batches = replica.shard(loader(BATCH // SIZE))
            train(module, sgd(module), batches)
        train(first, sgd(first), batches)
        if attached:
            replica.detach()
        train(first, sgd(first), batches)
        results.append(nn.ModuleList([first, second]))
    equal(*results)


def moved_and_unfrozen_between_epochs() -> None:
    """Check unfreezing and casting a model after `attach`, with a pass in inference mode."""
    model, plain = network(), network()
    model[0].requires_grad_(False)
    optimizer, own = sgd(model), sgd(plain)
    replica = arignote.attach(model, optimizer)
    shares = replica.shard(loader(BATCH // SIZE))
    model.requires_grad_(True)
    with torch.inference_mode():
        assert len(list(replica.shard([INPUTS] * SIZE))) == 1
    for inputs, targets in shares:
        replica.weighted(loss_of(model, inputs, targets), len(inputs)).backward()
    optimizer.step()
    model.float().double()
    train(model, optimizer, shares)
    batches = loader(BATCH)
    train(plain, own, [[torch.cat(parts) for parts in zip(*batches, strict=True)]])
    train(plain.float().double(), own, batches)
    equal(model, plain)


def sharpness_aware_steps() -> None:
    """Check sharpness-aware minimization (SAM), which never steps the attached optimizer."""
    model = network()
    replica, base = arignote.attach(model, sgd(model)), sgd(model)
    for _ in range(20):
        inputs, targets = INPUTS[RANK::SIZE], TARGETS[RANK::SIZE]
        kept = copy.deepcopy(model.state_dict())
        with replica.no_sync():
            loss_of(model, inputs, targets).backward()
        for parameter in model.parameters():
            parameter.data += 0.1 * parameter.grad
        train(model, base, [(inputs, targets)], lambda k=kept: model.load_state_dict(k))
    same_weights(model)


def a_kept_gradient_and_two_optimizers() -> None:
    model, kept = network(), []
    both = sgd(model[:2]), sgd(model[2:])
    arignote.attach(model, *both)
    for _ in range(3):
        model.zero_grad()
        loss_of(model, INPUTS[RANK:], TARGETS[RANK:]).backward()
        kept += [] if RANK else [model[2].weight.grad]
        for optimizer in both:
            optimizer.step()
    same_weights(model)


def a_random_stream_and_noise() -> None:
    """Check that identically seeded workers draw the same random numbers as a single process."""
    replica = arignote.attach(network())
    torch.manual_seed(3)
    wanted = [([torch.randn(2) for _ in range(SIZE)][RANK], torch.randn(2)) for _ in range(3)]
    after = torch.rand(1)
    torch.manual_seed(3)
    batches = replica.shard(torch.randn(2) for _ in range(3 * SIZE))
    torch.testing.assert_close([(batch, torch.randn(2)) for batch in batches], wanted)
    assert torch.rand(1) == after


def infinite_gradient() -> None:
    """Check that all workers skip the update if one worker's gradient is infinite."""
    for rule in ("bsp", "local-sgd:period=1"):
        model, before = network(), network()
        optimizer = sgd(model)
        arignote.attach(model, optimizer, rule=rule)
        scaler = torch.amp.GradScaler("cpu")
        for step in range(2):
            optimizer.zero_grad()
            factor = float("inf") if RANK == 0 and not step else 1.0
            scaler.scale(loss_of(model, INPUTS, TARGETS) * factor).backward()
            scaler.step(optimizer)
            scaler.update()
            if rule == "bsp" and not step:
                equal(model, before)
        assert all(p.isfinite().all() for p in model.parameters()), rule


def whole_optimizer_state() -> None:
    model = network()
    optimizer = torch.optim.Adam(model.parameters())
    replica = arignote.attach(model, optimizer)
    train(model, optimizer, replica.shard(loader(BATCH // SIZE)))
    if RANK == 0:
        file = io.BytesIO()
        torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, file)
        file.seek(0)
        state = torch.load(file)["optimizer"]["state"]
        assert [len(state[i]["exp_avg"].flatten()) for i in range(6)] == [48, 8, 64, 8, 8, 1]
        submodule = io.BytesIO()
        torch.save(model[0].state_dict(), submodule)
        assert len(submodule.getvalue()) < 4000


def lbfgs() -> None:
    model, plain = network(), network()
    optimizer = torch.optim.LBFGS(model.parameters(), lr=0.5, max_iter=6)
    replica = arignote.attach(model, optimizer)
    own = torch.optim.LBFGS(plain.parameters(), lr=0.5, max_iter=6)
    even = INPUTS[:18], TARGETS[:18]
    mine = [replica.shard(part) for part in even]
    for module, each, data in ((model, optimizer, mine), (plain, own, even)):

        def closure(module: Any = module, each: Any = each, data: Any = data) -> torch.Tensor:
            each.zero_grad()
            loss = loss_of(module, *data)
            loss.backward()
            return loss

        each.step(closure)
    equal(model, plain)
    refused("LBFGS", lambda: arignote.attach(plain, own, rule="local-sgd"))


def average_for_evaluation() -> None:
    """Check that a deep copy of an attached module does not synchronize its gradients."""
    model = network()
    optimizer = sgd(model)
    replica = arignote.attach(model, optimizer)
    ema = copy.deepcopy(model)
    train(model, optimizer, replica.shard(loader(BATCH // SIZE)))
    loss_of(ema, INPUTS[RANK:], TARGETS[RANK:]).backward()
    norms = arignote.allgather_object(float(ema[0].weight.grad.norm()))
    assert len(set(norms)) == SIZE


def unused_layer() -> None:
    """Check that a layer is updated if any worker used it, and is left unchanged otherwise."""
    model, plain = (
        nn.ModuleDict({"all": network(), "none": nn.Linear(2, 2), "one": nn.Linear(6, 1)})
        for _ in range(2)
    )
    optimizer = sgd(model)
    arignote.attach(model, optimizer)
    plain.load_state_dict(model.state_dict())
    for module, own, parts in ((model, optimizer, [RANK]), (plain, sgd(plain), range(SIZE))):
        loss = torch.zeros(())
        for part in parts:
            loss = loss + loss_of(module["all"], INPUTS[part::SIZE][:3], TARGETS[part::SIZE][:3])
            loss = loss + (module["one"](INPUTS[:3]).mean() if part == 0 else 0)
        (loss / len(parts)).backward()
        own.step()
        assert module["none"].weight.grad is None
        assert module["one"].weight.grad is not None
    equal(model, plain)


def validation_in_the_middle_and_a_gradient_penalty() -> None:
    model, plain = network(), network()
    optimizer = sgd(model)
    replica = arignote.attach(model, optimizer)
    shares = replica.shard(loader(BATCH // SIZE)), replica.shard(loader(5))
    for module, own, batches, others in (
        (model, optimizer, *shares),
        (plain, sgd(plain), loader(BATCH), loader(5)),
    ):
        for inputs, targets in batches:
            with torch.no_grad():
                module.eval()
                sum(len(x) for x, _ in others)
                module.train()
            own.zero_grad()
            loss = loss_of(module, inputs, targets)
            penalty = torch.autograd.grad(loss, list(module.parameters()), create_graph=True)
            # Linear in the gradient, so that the mean over the workers is that of one process.
            (loss + 0.1 * penalty[0].sum()).backward()
            own.step()
    equal(model, plain)


def two_levels() -> None:
    model, plain = network(), network()
    optimizer = sgd(model)
    replica = arignote.attach(model, optimizer, rule="bsp/local-sgd:period=2")
    train(model, optimizer, replica.shard(loader(BATCH // SIZE)))
    train(plain, sgd(plain), loader(BATCH))
    equal(model, plain)


def bfloat16() -> None:
    model = network().bfloat16()
    optimizer = sgd(model)
    arignote.attach(model, optimizer)
    model(INPUTS[RANK:].bfloat16()).mean().backward()
    optimizer.step()
    same_weights(model)


def checkpointed_segments() -> None:
    """Check that gradients are exchanged once per step with activation checkpointing."""
    model, plain = network(), network()
    optimizer = sgd(model)
    replica = arignote.attach(model, optimizer)
    exchanged = []
    average = replica._session.rule.average_gradients
    replica._session.rule.average_gradients = lambda *given: exchanged.append(1) or average(*given)  # type: ignore
    for module, own, batches in (
        (model, optimizer, replica.shard(loader(BATCH // SIZE))),
        (plain, sgd(plain), loader(BATCH)),
    ):
        for inputs, targets in batches:
            own.zero_grad()
            inputs.requires_grad_()
            for layer in module:
                inputs = checkpoint(layer, inputs, use_reentrant=True)
            (inputs - targets).square().mean().backward()
            own.step()
    equal(model, plain)
    assert len(exchanged) == (replica.steps if SIZE > 1 else 0)


def channels_last() -> None:
    torch.manual_seed(1)
    model = nn.Conv2d(3, 4, 3).to(memory_format=torch.channels_last)
    optimizer = sgd(model)
    arignote.attach(model, optimizer)
    model(torch.ones(2, 3, 5, 5)).sum().backward()
    gradient = model.weight.grad
    assert gradient is not None
    assert gradient.is_contiguous(memory_format=torch.channels_last)
    optimizer.step()
    assert model.weight.is_contiguous(memory_format=torch.channels_last)


def compiled_before_and_after() -> None:
    for early in (True, False):
        model, plain = network(), network()
        used = torch.compile(model, backend="eager") if early else model
        optimizer = sgd(model)
        replica = arignote.attach(used, optimizer)
        used = used if early else torch.compile(model, backend="eager")
        train(used, optimizer, replica.shard(loader(BATCH // SIZE)))
        train(plain, sgd(plain), loader(BATCH))
        equal(model, plain)


def validation_sees_every_sample_once() -> None:
    model = network()
    replica = arignote.attach(model, sgd(model))
    shares = replica.shard(loader(5))
    seen = []
    model.eval()
    for inputs, _ in shares:
        seen += inputs[:, 0].tolist()
    with torch.no_grad():
        model.train()
        assert sum(len(inputs) for inputs, _ in shares) == len(seen)
    all_seen = chain(*arignote.allgather_object(seen))
    assert sorted(all_seen) == sorted(INPUTS[:, 0].tolist())
    assert len({len(list(shares)) for _ in range(2)}) == 1


def loss_of_an_epoch() -> None:
    """Check that an epoch's mean loss excludes batches that a worker repeats as padding."""
    model, plain = network(), network()
    replica = arignote.attach(model, sgd(model))
    shares = replica.shard(loader(5))
    for training in (True, False):
        model.train(training)
        total = seen = 0.0
        for inputs, targets in shares:
            total += loss_of(model, inputs, targets).item() * shares.samples
            seen += shares.samples
        assert arignote.allreduce(seen, "sum") == len(INPUTS)
        wanted = loss_of(plain, INPUTS, TARGETS).item()
        assert abs(arignote.allreduce(total, "sum") / len(INPUTS) - wanted) < 1e-12


class Endless(torch.utils.data.IterableDataset[Any]):
    def __iter__(self) -> Any:
        yield from zip(INPUTS, TARGETS, strict=True)


def iterable_data() -> None:
    model, plain = network(), network()
    optimizer = sgd(model)
    replica = arignote.attach(model, optimizer)
    shares = replica.shard(DataLoader(Endless(), batch_size=BATCH // SIZE))
    train(model, optimizer, shares)
    train(plain, sgd(plain), DataLoader(Endless(), batch_size=BATCH))
    equal(model, plain)


def list_of_batches() -> None:
    model, plain = network(), network()
    optimizer = sgd(model)
    replica = arignote.attach(model, optimizer)
    train(model, optimizer, replica.shard(list(loader(BATCH // SIZE))))
    train(plain, sgd(plain), loader(BATCH))
    equal(model, plain)


def two_optimizers() -> None:
    for rule in ("bsp", "local-sgd:period=1"):
        model, plain = network(), network()
        both = [torch.optim.SGD(part.parameters(), lr=0.1) for part in (model[:2], model[2:])]
        replica = arignote.attach(model, *both, rule=rule)
        own = torch.optim.SGD(plain.parameters(), lr=0.1)
        for inputs, targets in replica.shard(loader(BATCH // SIZE)):
            model.zero_grad()
            loss_of(model, inputs, targets).backward()
            for optimizer in both:
                optimizer.step()
        train(plain, own, loader(BATCH))
        equal(model, plain)


def what_cannot_be_attached() -> None:
    refused("not a parameter of the module", lambda: arignote.attach(network(), sgd(network())))
    refused(
        "Pass the optimizer to arignote.attach",
        lambda: arignote.attach(network(), rule="local-sgd"),
    )
    if SIZE > 1:
        odd = network()
        odd[2] = nn.Linear(8, 8 + RANK)
        refused(
            "worker 0 has 2.weight of shape (8, 8) in float64, but worker 1 has 2.weight of",
            lambda: arignote.attach(odd, sgd(odd)),
        )


def collectives() -> None:
    assert arignote.allreduce(RANK, "sum") == sum(range(SIZE))
    assert arignote.allreduce(float(RANK)) == (SIZE - 1) / 2
    assert arignote.allreduce(0 if RANK else 4.5, "sum") == 4.5
    assert arignote.allreduce(0.1, "max") == 0.1
    assert arignote.allreduce(torch.tensor([RANK == 0, False]), "sum").tolist() == [True, False]
    assert arignote.allreduce(torch.tensor([RANK]).bfloat16()).dtype == torch.bfloat16
    assert arignote.allreduce(torch.tensor([RANK, -RANK]), "max").tolist() == [SIZE - 1, 0]
    assert arignote.allreduce(torch.tensor([1.0, RANK]), "min").tolist() == [1, 0]
    assert arignote.broadcast_object({"from": RANK}, SIZE - 1) == {"from": SIZE - 1}
    if RANK == 0:
        item = arignote.broadcast_object("from another line")
    else:
        item = arignote.broadcast_object(None)
    assert item == "from another line"
    assert arignote.allgather_object("x" * RANK) == ["x" * rank for rank in range(SIZE)]
    refused("must be mean, sum, min or max", lambda: arignote.allreduce(1, "avg"))
    if SIZE > 1:
        refused("different tensors", lambda: arignote.allreduce(torch.zeros(2 + RANK)))
    arignote.barrier()


def calls_that_only_some_workers_make() -> None:
    """Check that mismatched collective calls raise an error that names each worker's call site."""
    model = network()
    replica = arignote.attach(model, sgd(model))
    shares = replica.shard(loader(5)), replica.shard(loader(5))
    calls: list[tuple[str, Callable[[], object]]] = [
        ("replica.mean (habits.py", lambda: replica.mean(1.0)),
        ("replica.mean (habits.py", lambda: replica.mean(2.0)),
        ("arignote.save (habits.py", lambda: arignote.save("never", model=model)),
        ("arignote.barrier (habits.py", arignote.barrier),
        ("arignote.allreduce (habits.py", lambda: arignote.allreduce(TARGETS)),
        ("the next epoch (habits.py", lambda: next(iter(shares[0]))),
        ("the next epoch (habits.py", lambda: next(iter(shares[1]))),
        ("step 1", lambda: loss_of(model, INPUTS, TARGETS).backward()),
    ]
    for (name, call), (_, another) in pairwise(calls) if SIZE > 1 else ():
        refused(f"worker 0 is at {name}", another if RANK else call)


for name in sys.argv[1:]:
    globals()[name]()
    arignote.print(f"holds: {name}", flush=True)
    for attachment in list(process().attachments):
        process().close(attachment)
