"""Compare plain DDP with 32-bit and 4-bit `qsgd` on training patterns that need DDP's reducer.

    qsgd_habits.py DRAWN [HABIT ...]      DRAWN is the number of drawn scripts

Each habit returns the weights that it has trained. They must be identical on the workers of its
group, equal to DDP's with 32 bits, and close to DDP's with 4 bits.
"""

import atexit
import copy
import gc
import io
import os
import random
import sys
import warnings
import weakref
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from functools import partial
from unittest import mock

import drawn_scripts
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel as DDP  # noqa: N817

from arignote.drop_in.ddp import with_qsgd
from arignote.drop_in.qsgd import sums

dist.init_process_group("gloo", timeout=timedelta(seconds=280))
RANK, SIZE = dist.get_rank(), dist.get_world_size()
HABITS = {}
SMALL = {"bucket_cap_mb": 0.001}


def habit(function=None, **checks):
    if function is None:
        return partial(habit, **checks)
    HABITS[function.__name__] = function, checks
    return function


class Net(nn.Module):
    """An MLP with odd layer sizes and a rank-dependent bias that DDP must broadcast from rank 0."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layers = nn.ModuleList(nn.Linear(*pair) for pair in ((11, 37), *[(37, 37)] * 5))
        self.head = nn.Linear(37, 1)
        nn.init.constant_(self.head.bias, RANK)

    def forward(self, inputs, skipped=None):
        for number, layer in enumerate(self.layers):
            inputs = inputs if number == skipped else layer(inputs).tanh() * 2
        return self.head(inputs)


def batch(step, dtype=torch.float32):
    generator = torch.Generator().manual_seed(100 * step + RANK)
    return torch.randn(8, 11, generator=generator).to(dtype)


def loss_of(model, step, dtype=torch.float32, **options):
    inputs = batch(step, dtype)
    return (model(inputs, **options) - inputs[:, :1]).square().mean()


def train(model, steps=4, optimizer=None, loss=loss_of):
    optimizer = optimizer or torch.optim.SGD(model.parameters(), 0.02, momentum=0.5)
    for step in range(steps):
        optimizer.zero_grad()
        loss(model, step).backward()
        optimizer.step()
    return model


@habit
def plain():
    return train(DDP(Net(), **SMALL))


@habit
def pieces_of_a_bucket():
    with mock.patch.object(sums, "PIECE_ELEMENTS", 1000):
        return train(DDP(Net()))


@habit
def buckets_left_to_ddp():
    """Check that a per-worker layer that DDP ignores does not affect the bucket size."""
    net = Net()
    net.layers.extend(nn.Linear(*pair) for pair in ((37, 300), *[(300, 300)] * 12, (300, 37)))
    net.own = nn.Linear(1 + 1000 * RANK, 1000, bias=False)
    net.empty = nn.Parameter(torch.zeros(0, dtype=torch.float16))
    DDP._set_params_and_buffers_to_ignore_for_model(net, ["own.weight"])
    model = train(DDP(net, find_unused_parameters=True), 2)
    buckets = len(model.reducer._get_zeros_like_grad_buckets())
    # From three hosts on, the buckets are twice as large.
    assert buckets >= (7 if HOSTS == 2 else 6) if SPANS_HOSTS else buckets <= 3, buckets
    return model


@habit
def buffer_that_appears_later():
    def fill(net, _):
        net.cache = torch.ones(3)

    net = Net()
    net.register_buffer("cache", None)
    net.register_forward_pre_hook(fill)
    return train(DDP(net, **SMALL), 7)


@habit
def views_of_buckets():
    return train(DDP(Net(), gradient_as_bucket_view=True, static_graph=True, **SMALL))


@habit(rounding=0.1)
def bfloat16():
    return train(DDP(Net().bfloat16(), **SMALL), loss=partial(loss_of, dtype=torch.bfloat16))


@habit
def float64():
    return train(DDP(Net().double(), **SMALL), loss=partial(loss_of, dtype=torch.float64))


@habit
def unused_layers():
    model = DDP(Net(), find_unused_parameters=True, **SMALL)
    return train(
        model, loss=lambda model, step: loss_of(model, step, skipped=1 + (RANK + step) % 3)
    )


@habit
def skipped_last_bucket():
    net = nn.Sequential(nn.Linear(40, 40), Net())
    nn.init.ones_(net[0].weight), nn.init.ones_(net[0].bias)
    net.forward = net[1].forward
    return train(DDP(net, find_unused_parameters=True, skip_all_reduce_unused_params=True, **SMALL))


def joined(steps, divides_by_all, **options):
    model = DDP(Net(), **options, **SMALL)
    with model.join(divide_by_initial_world_size=divides_by_all):
        train(model, steps)
    return model


@habit
def join_with_a_worker_without_batches():
    return joined(3 * RANK, divides_by_all=True)


@habit
def join_that_divides_by_the_active():
    # The bits are chosen twice, while worker 0 has joined.
    return joined(12 if RANK else 2, divides_by_all=False, find_unused_parameters=True)


@habit
def join_with_a_static_graph():
    return joined(2 + RANK, divides_by_all=False, static_graph=True)


@habit
def zero_redundancy():
    from torch.distributed.optim import ZeroRedundancyOptimizer

    model = DDP(Net(), **SMALL)
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.02)
    with Join([model, optimizer]):
        return train(model, 3 + (RANK == 0), optimizer)


@habit(rounding=1e-3, noise=1.0)
def lbfgs():
    model = DDP(Net(), **SMALL)
    optimizer = torch.optim.LBFGS(model.parameters(), 0.1, max_iter=3)

    def closure():
        optimizer.zero_grad()
        loss = loss_of(model, 0)
        loss.backward()
        return loss

    optimizer.step(closure)
    return model


@habit
def optimizer_that_divides_its_work():
    model = DDP(Net(), **SMALL)
    for step in range(3):
        model.zero_grad()
        loss_of(model, step).backward()
        for number, weight in enumerate(model.parameters()):
            if number % SIZE == RANK:
                weight.data -= 0.02 * weight.grad
            dist.broadcast(weight.data, number % SIZE)
    return model


@habit
def sharpness_aware():
    """Train with SAM, where each worker perturbs its weights before the synchronized pass."""
    model = DDP(Net(), **SMALL)
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    for step in range(5):
        with model.no_sync():
            loss_of(model, step).backward()
        before = [one.data.clone() for one in model.parameters()]
        for one in model.parameters():
            one.data += 0.01 * one.grad
        optimizer.zero_grad()
        loss_of(model, step).backward()
        for one, values in zip(model.parameters(), before, strict=True):
            one.data.copy_(values)
        optimizer.step()
        optimizer.zero_grad()
    return model


@habit
def sparse_gradients():
    net = nn.Sequential(nn.Embedding(9, 11, sparse=True), Net())
    nn.init.normal_(net[0].weight)
    model = DDP(net, **SMALL)
    optimizer = torch.optim.SGD(model.parameters(), 0.002)
    return train(model, 7, optimizer, lambda m, step: m(torch.tensor([step, RANK])).mean())


@habit
def collectives_in_backward():
    """Train with all-reduces on DDP's process group during backward, as SyncBatchNorm does."""

    def average(gradient):
        dist.all_reduce(gradient := gradient / SIZE)
        return gradient

    def add_hook(layer, inputs, output):
        output.register_hook(average)

    net = Net()
    for layer in net.layers:
        layer.register_forward_hook(add_hook)
    return train(DDP(net, **SMALL))


@habit
def two_wrappers_in_one_pass():
    both = nn.ModuleList([DDP(Net(), **SMALL), DDP(Net(), **SMALL)])
    return train(both, loss=lambda _, step: loss_of(both[0], step) + loss_of(both[1], step + 9))


@habit(members=[0, SIZE - 1])
def some_workers():
    group = dist.new_group([0, SIZE - 1])
    if RANK not in (0, SIZE - 1):
        return None
    return train(DDP(Net(), process_group=group, **SMALL))


@habit
def copies_of_a_wrapper():
    model = train(DDP(Net(), **SMALL), 1)
    torch.save(model, file := io.BytesIO())
    assert b"arignote" not in file.getvalue()
    model = torch.load(io.BytesIO(file.getvalue()), weights_only=False)
    if RANK == 0:
        copy.deepcopy(model)(batch(0))
    original = weakref.ref(model)
    model = copy.deepcopy(train(model, 1))
    gc.collect()
    assert original() is None
    return train(model)


@habit(is_rounded=False)
def own_hook():
    model = DDP(Net(), **SMALL)
    model.register_comm_hook(None, allreduce_hook)
    return train(model)


@habit(is_rounded=False)
def own_hook_after_a_forward_pass():
    model = DDP(Net(), **SMALL)
    with torch.no_grad():
        model(batch(0))
    model.register_comm_hook(None, allreduce_hook)
    return train(model)


@habit(rounding=0.01)
def fp16_hook_gives_way_to_quantization():
    model = DDP(Net(), **SMALL)
    model.register_comm_hook(None, default_hooks.fp16_compress_hook)
    model._set_static_graph()
    return train(model)


@habit(rounding=0.05)
def bf16_hook_gives_way_to_quantization():
    model = DDP(Net(), **SMALL)
    model.register_comm_hook(state=model.process_group, hook=default_hooks.bf16_compress_hook)
    return train(model)


def own_hook_gets_the_buckets_of_ddp(when):
    """The gradients fit into one of DDP's default buckets, and into several of qsgd's."""
    net, sizes = Net(), []
    net.layers.extend(nn.Linear(*pair) for pair in ((37, 200), *[(200, 200)] * 4, (200, 37)))

    def hook(state, bucket):
        sizes.append(len(bucket.parameters()))
        return allreduce_hook(state, bucket)

    is_frozen = when == "after freezing"
    model = DDP(net, static_graph=when == "after a forward pass", find_unused_parameters=is_frozen)
    net.layers[-1].bias.requires_grad = not is_frozen
    model = copy.deepcopy(model) if when == "on a copy" else model
    if when == "after a forward pass":
        with torch.no_grad():
            model(batch(0))
    loss = loss_of(model, 0) if when == "before a backward pass" else None
    model.register_comm_hook(None, hook)
    if loss is not None:
        loss.backward()
    train(model, 3)
    assert not is_frozen or net.layers[-1].bias.grad is None
    if not isinstance(with_qsgd._Qsgd.hook_for, mock.Mock):  # The reference is only half patched.
        assert sizes == [len([*net.parameters()])] * (3 + (loss is not None)), sizes
    return model


for _when in (
    "at once",
    "on a copy",
    "after a forward pass",
    "before a backward pass",
    "after freezing",
):
    HABITS[f"own hook {_when}"] = (
        partial(own_hook_gets_the_buckets_of_ddp, _when),
        {"is_rounded": False},
    )


@habit
def overflow_on_one_worker():
    def loss(model, step):
        return loss_of(model, step) * (torch.inf if (step, RANK) == (1, SIZE - 1) else 1)

    model, scaler = DDP(Net(), **SMALL), torch.amp.GradScaler("cpu", 1024)
    optimizer = torch.optim.SGD(model.parameters(), 0.02)
    for step in range(4):
        optimizer.zero_grad()
        scaler.scale(loss(model, step)).backward()
        scaler.step(optimizer)
        scaler.update()
    assert scaler.get_scale() == 512
    return model


@habit(is_usual=False)
def compiled():
    torch.compiler.reset()
    return train(torch.compile(DDP(Net()), backend="aot_eager"))


def drawn(seed):
    chance = random.Random(seed)
    habits = ["average_on_worker_0", "codebook"]
    while not drawn_scripts.is_right_under_ddp(habits):
        habits = [chance.choice(axis) for axis in drawn_scripts.AXES.values()]
    training = drawn_scripts.Training(drawn_scripts.Script("", habits, False, 26, seed), RANK)
    training.run()
    return training.net


@contextmanager
def as_plain_ddp():
    with (
        mock.patch.object(with_qsgd._Qsgd, "hook_for", return_value=None),
        mock.patch.object(with_qsgd._Qsgd, "may_compress", return_value=False),
        mock.patch("arignote.drop_in.qsgd.start.differing", lambda tensors, group: tensors),
    ):
        yield


def weights_after(function, rule):
    """Run `function` and return the final and initial weights and the next random number."""
    os.environ["ARIGNOTE_RULE"] = rule or "qsgd"
    starts, construct = [], DDP.__init__

    def flat(modules):
        shared = (p for m in modules for p in m.parameters() if not hasattr(p, "_ddp_ignored"))
        return torch.cat([p.detach().double().flatten() for p in shared])

    def note_start(ddp, *arguments, **options):
        construct(ddp, *arguments, **options)
        starts.append(flat([ddp]))

    torch.manual_seed(0)
    with nullcontext() if rule else as_plain_ddp(), mock.patch.object(DDP, "__init__", note_start):
        model = function()
    return (None,) * 3 if model is None else (flat([model]), torch.cat(starts), torch.rand(()))


def check(function, *, members=range(SIZE), is_rounded=True, rounding=1e-4, noise=0.3, **_):
    ddp, start, number = weights_after(function, "")
    for rule in ("qsgd:bits=32", "qsgd:bits=4", "qsgd"):
        ours, _, our_number = weights_after(function, rule)
        dist.all_gather_object(everyone := [None] * SIZE, ours)
        if RANK not in members:
            continue
        assert all(torch.equal(everyone[rank], ours) for rank in members), rule
        assert our_number == number
        distance = float((ours - ddp).norm() / (ddp - start).norm())
        if rule == "qsgd:bits=32" or not is_rounded or not SPANS_HOSTS:
            assert distance <= (rounding if len(members) > 2 else 0), (rule, distance)
        else:
            assert 0 < distance < noise, (rule, distance)


HOSTS = len(set(with_qsgd._hosts_of(None)))
SPANS_HOSTS = HOSTS > 1
count, *names = sys.argv[1:]
usual = [name for name, (_, checks) in HABITS.items() if checks.get("is_usual", True)]
chosen = {name: HABITS[name] for name in names or usual}
first_seed = 1000 * int(os.environ.get("ARIGNOTE_HABIT_SEED", "0")) + 100 * SIZE
for seed in range(first_seed, first_seed + int(count)):
    # The weights of most of these are bfloat16, whose rounding Adam enlarges.
    chosen[f"drawn script {seed}"] = partial(drawn, seed), {"rounding": 0.1}
warnings.filterwarnings("error", module="arignote")
gc.freeze()
atexit.register(gc.unfreeze)  # Triton would report its frozen objects as memory leaks.
for name, (function, checks) in chosen.items():
    print(f"checking {name}", flush=True)
    check(function, **checks)
dist.barrier()
dist.destroy_process_group()
