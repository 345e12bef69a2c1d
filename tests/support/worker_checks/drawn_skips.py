"""Randomized DDP loops in which workers skip steps under `trickle`: `drawn_skips.py SEED EXAMPLES`.

After each step, the workers wait for each other in a way that we cannot see. No loop may hang, and
the common weights must be equal after each round. Each kind of skip meets two rules, or all of them
if there are further examples.
"""

import atexit
import gc
import itertools
import os
import random
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from arignote.base.checksums import checksum_of
from arignote.drop_in.checks import same_optimizers
from arignote.rules.trickle.amount import Amount
from arignote.rules.trickle.choice import AmountTuner
from arignote.rules.trickle.state import State

STEPS = 30
LOAD_STEP = 7
FIRST_CHANGE = 8
"""The compression ratio changes after this many messages, and again after twice as many."""
RULES = (
    "trickle",
    "trickle:one_in=3,delay=1",
    "trickle:one_in=3,delay=2",
    "trickle:one_in=5,delay=6",
    "trickle:one_in=3,delay=1,slices=on",
    "trickle:one_in=3,delay=3,slices=on",
    "trickle:slices=on",
)
SKIPS = {
    "first steps": range(5),
    "load": range(LOAD_STEP, LOAD_STEP + 4),
    "change": range(FIRST_CHANGE + 3, FIRST_CHANGE + 7),
    "last steps": range(STEPS - 3, STEPS),
    "long run": range(6, 20),
}

dist.init_process_group("gloo", timeout=timedelta(seconds=280))
rank, size = dist.get_rank(), dist.get_world_size()
rounds = []
same_optimizers._WAIT_SECONDS = 0.1  # In many of these loops, a worker skips the first step.


def noting_send(state, rule, *arguments, send=State.send, **options):
    rounds.append((checksum_of(rule.common_state()), rule._transport.buffer.shape))
    send(state, rule, *arguments, **options)


def scripted_follow(choice, timing, step):
    choice.read = getattr(choice, "read", 0) + 1
    chosen = {FIRST_CHANGE: Amount(2, 2), 2 * FIRST_CHANGE: Amount(7, 1)}.get(choice.read)
    return choice._use(chosen, "by the test") if chosen and choice.follows_link else None


def by_recv():
    for other in range(size):
        request = dist.isend(torch.ones(1), (rank + other) % size) if other else None
        if request:
            dist.recv(torch.ones(1), (rank - other) % size)
            request.wait()


def in_thread():
    with ThreadPoolExecutor(1) as pool:
        pool.submit(dist.barrier).result()


@torch.compile(backend="eager", fullgraph=True)
def summed(tensor):
    dist.all_reduce(tensor)
    return tensor + 1


def compiled():
    assert summed(torch.ones(1)).item() == size + 1


def not_at_all():
    pass


def of_all(value):
    values = [None] * size
    dist.all_gather_object(values, value)
    return values


def train(rule, wait, skipped, *, passes=1, steps_per_pass=1, loaders=()):
    os.environ["ARIGNOTE_RULE"] = rule
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(40, 30), nn.BatchNorm1d(30), nn.Linear(30, 2))
    model = DistributedDataParallel(module)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    rounds.clear()
    torch.manual_seed(1 + rank)
    for step in range(STEPS):
        if step == LOAD_STEP and rank in loaders:
            module[2].weight.data.copy_(5 + torch.arange(60).view(2, 30))
        optimizer.zero_grad()
        for _ in range(passes):
            (model(torch.randn(6, 40)) - 1).square().mean().backward()
        for _ in range(steps_per_pass * ((rank, step) not in skipped)):
            optimizer.step()
        wait()
    return module


def check(chance, rule, wait, kind):
    steps = SKIPS[kind]
    skipped = {(chance.randrange(size), step) for step in chance.sample(steps, 3)}
    if kind == "long run":
        skipped = set(itertools.product([chance.randrange(size)], steps))
    habits = {"passes": chance.choice([1, 1, 3])}
    if wait in (dist.barrier, not_at_all):
        habits["steps_per_pass"] = chance.choice([1, 2])
    if kind == "load":
        habits["loaders"] = chance.choice([range(size), [0]])
    print(rule, wait.__name__, sorted(skipped), habits, file=sys.stderr)
    module = train(rule, wait, skipped, **habits)
    by_worker = of_all(rounds)
    fewest = min(map(len, by_worker))
    # If only some have loaded, the others learn that in a step, which then has no round either.
    assert fewest >= STEPS - len(skipped) - (kind == "load")
    assert all(theirs[:fewest] == rounds[:fewest] for theirs in by_worker)
    checksums, shapes = zip(*rounds, strict=True)
    assert len(set(checksums)) > 4
    if "one_in" not in rule and kind == "change":
        assert len(set(shapes)) == 4, "the trial, the first choice, and two changes"
    if kind == "load":
        assert module[2].weight.min() > 4
    if chance.random() < 0.5:
        DistributedDataParallel(module)
        first, *others = of_all(rounds)
        assert all(theirs == first for theirs in others), "a new wrapper evens out the rounds"


def an_idle_module_shares_the_optimizer():
    os.environ["ARIGNOTE_RULE"] = RULES[1]
    used, idle = (DistributedDataParallel(nn.Linear(4, 4)) for _ in range(2))
    optimizer = torch.optim.AdamW([*used.parameters(), *idle.parameters()])
    rounds.clear()
    for step in range(16):
        used(torch.randn(2, 4)).sum().backward()
        if rank != 1 or step not in (0, 9, 10):
            optimizer.step()
        by_recv()
    assert len(rounds) == 2 * 16


def weights_after_probing_passes(radius, *, first_synchronizes):
    """Train with a SAM-style second pass on perturbed weights, and return the final weights."""
    os.environ["ARIGNOTE_RULE"] = "trickle:delay=2"
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Linear(40, 4))
    weight = model.module.weight
    optimizer = torch.optim.AdamW(model.parameters())
    torch.manual_seed(1 + rank)
    for _ in range(16):
        with nullcontext() if first_synchronizes else model.no_sync():
            model(torch.randn(2, 40)).sum().backward()
        saved = weight.detach().clone()
        weight.data += radius * weight.grad
        model(torch.randn(2, 40)).sum().backward()
        if radius:
            weight.data.copy_(saved)
        optimizer.step()
        optimizer.zero_grad()
    return weight


def main(seed, examples):
    State.send = noting_send
    AmountTuner.follow = scripted_follow
    train(RULES[0], compiled, ())
    gc.collect()
    gc.freeze()  # Each new wrapper collects the garbage, which is slow with all of torch in it.
    atexit.register(gc.unfreeze)  # Triton would report its frozen objects as memory leaks.
    chance = random.Random(seed)
    unseen = (by_recv, in_thread, compiled)
    waits = itertools.cycle(unseen)
    for kind in SKIPS:
        rules = [RULES[4], RULES[6] if kind == "change" else chance.choice(RULES[:4])]
        for rule in RULES if examples else rules:
            check(chance, rule, next(waits), kind)
    for _ in range(examples):
        wait = chance.choice([*unseen, dist.barrier, dist.barrier, not_at_all])
        check(chance, chance.choice(RULES), wait, chance.choice(list(SKIPS)))
    an_idle_module_shares_the_optimizer()
    for synchronizes in (False, True):
        # These gradients do not depend on the weights.
        found = [weights_after_probing_passes(r, first_synchronizes=synchronizes) for r in (0, 1)]
        assert torch.equal(*found)
    # The script ends while one worker is two rounds behind.
    return train(RULES[5], not_at_all, {(1, STEPS - 2), (1, STEPS - 1)})


last = main(*map(int, sys.argv[1:]))
