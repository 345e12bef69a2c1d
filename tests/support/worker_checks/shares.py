"""Test a 2:1 batch split between workers: `attach` loops, weighted averaging and error cases."""

import atexit
import copy
import gc
import os
import sys
from itertools import cycle, islice
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import mse_loss
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import arignote
from arignote.base.errors import UserError

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
points = torch.randn(43, 5)
data = TensorDataset(points, points.sin().sum(1, keepdim=True))
start = nn.Linear(5, 1)


def train(model, batches, optimizer=None):
    optimizer = optimizer or torch.optim.SGD(model.parameters(), 0.1)
    sizes = []
    for inputs, targets in batches:
        optimizer.zero_grad()
        mse_loss(model(inputs), targets).backward()
        optimizer.step()
        sizes.append(len(inputs))
    return sizes


def wrapped(rule="bsp"):
    with patch.dict(os.environ, ARIGNOTE_RULE=rule):
        return DistributedDataParallel(copy.deepcopy(start))


def attached(rule="bsp"):
    model = copy.deepcopy(start)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with patch.dict(os.environ, ARIGNOTE_RULE=""):
        return model, optimizer, arignote.attach(model, optimizer, rule=rule)


def loader_of(size, samples=data, **options):
    return DataLoader(samples, size, sampler=DistributedSampler(samples, shuffle=False), **options)


def assert_like_one_process(model, batches):
    alone = copy.deepcopy(start)
    train(alone, batches)
    torch.testing.assert_close(model.state_dict(), alone.state_dict(), atol=1e-6, rtol=0)


def check_attach():
    for rule in ("bsp", "local-sgd:period=1"):
        model, optimizer, replica = attached(rule)
        loader = replica.shard(DataLoader(data, 6))
        assert train(model, loader, optimizer) == [[8, 8, 8, 5], [4, 4, 4, 2]][rank]
        assert_like_one_process(model, DataLoader(data, 12))
        model.eval()
        assert [len(inputs) for inputs, _ in loader] == [[6, 6, 6, 6], [6, 6, 6, 1]][rank]
    # The last step has a single sample.
    model, optimizer, replica = attached()
    train(model, replica.shard(DataLoader(data, 7)), optimizer)
    assert_like_one_process(model, DataLoader(data, 14))


def check_resume_of_attach():
    model, optimizer, replica = attached()
    loader = replica.shard(DataLoader(data, 6))
    for number, batch in enumerate(loader):
        if number == 2:
            break
        train(model, [batch], optimizer)
        position = loader.state_dict()
    loader = replica.shard(DataLoader(data, 6))
    loader.load_state_dict(position)
    assert train(model, loader, optimizer) == [[8, 5], [4, 2]][rank]
    assert_like_one_process(model, DataLoader(data, 12))


def check_rules():
    # With plain SGD, each of these makes the step of one process if its mean is weighted.
    diloco = "diloco:period=1,outer_learning_rate=1,outer_momentum=0"
    for rule in ("local-sgd:period=1", "bsp:scheme=weights", "sgp", diloco, f"bsp/{diloco}"):
        model = wrapped(rule)
        assert train(model, loader_of(4, drop_last=True)) == [(5, 3)[rank]] * 5
        assert_like_one_process(model.module, DataLoader(data, 8, drop_last=True))


def check_loops_under_bsp():
    model = wrapped()
    some = TensorDataset(*data[:42])
    for _ in range(2):
        pairs = zip(loader_of(6, some), loader_of(6, some), strict=True)
        assert train(model, (one for one, _ in pairs)) == [[8, 8, 8, 4], [4, 4, 4, 2]][rank]
    assert_like_one_process(model.module, [*DataLoader(some, 12)] * 2)
    print("a validation in training mode", file=sys.stderr, flush=True)
    list(loader_of(6, some))
    train(model, loader_of(6, some))


def sizes_of_two_loaders(model, first, second):
    sizes = set()
    for _ in range(2):
        others = iter(second)
        for inputs, _ in first:
            more, _ = next(others)
            model(torch.cat([inputs, more])).mean().backward()
            sizes |= {len(inputs), len(more)}
    return sizes


def check_two_datasets():
    sets = [TensorDataset(*data[:24]) for _ in range(2)]
    assert sizes_of_two_loaders(wrapped(), *(loader_of(6, one) for one in sets)) == {(8, 4)[rank]}


def check_two_datasets_of_attach():
    model, _, replica = attached()
    loaders = [replica.shard(DataLoader(TensorDataset(*data[:24]), 6)) for _ in range(2)]
    assert sizes_of_two_loaders(model, *loaders) == {(8, 4)[rank]}
    replica.detach()


def validate(model, batches=None):
    model.eval()
    list(islice(loader_of(6), batches))
    model.train()


def check_validation_that_is_cut_short():
    model = wrapped()
    some = TensorDataset(*data[:24])
    for batch in islice(cycle(loader_of(6, some)), 6):
        train(model, [batch])
        validate(model, 1)
    assert_like_one_process(model.module, [*DataLoader(some, 12)] * 3)


def validate_and_draw(model):
    validate(model)
    train(model, [data[:6]])


def restart_in_eval_mode(model):
    train(model, loader_of(6))
    train(model.eval(), loader_of(6))


def add_undivided_loader(_):
    model = DistributedDataParallel(nn.MultiheadAttention(5, 1))
    for (inputs, _), (more, _) in zip(loader_of(6), DataLoader(data, 6), strict=False):
        model(inputs, more, more)[0].mean().backward()


def go_on_with_undivided_loader(model):
    train(model, loader_of(6, drop_last=True))
    train(model, [next(iter(DataLoader(data, 16)))])


def gather_rows(model):
    for inputs, _ in loader_of(6):
        outputs = model(inputs).detach()
        dist.all_gather([torch.empty_like(outputs) for _ in range(2)], outputs)


def peek_and_draw(model, size=6):
    next(iter(loader_of(6)))
    train(model, [data[:size]])


def zip_loaders(model):
    for first, second in zip(loader_of(6), loader_of(4), strict=False):
        model(torch.cat([first[0], second[0]])).mean().backward()


def with_shares(text, size=2):
    with patch.dict(os.environ, ARIGNOTE_SHARES=text):
        train(wrapped(), loader_of(size))


def check_refusals():
    scripts = [
        ("without a supported DataLoader", lambda model: train(model, DataLoader(data, 6))),
        ("without a supported DataLoader", lambda model: train(model, [data[:6]])),
        (r"inputs of shape \(6, 5\) to the model when the batch has [84] samples", peek_and_draw),
        (r"all_gather \(shares.py:\d+\) was called with shapes \(8, 1\) and \(4, 1\)", gather_rows),
        (r"shape \(16, 5\) on all workers", lambda model: peek_and_draw(model, 16)),
        ("without a supported DataLoader", validate_and_draw),
        ("a new training loop in eval mode", restart_in_eval_mode),
        ("a data loader that is not split", add_undivided_loader),
        ("a data loader that is not split", go_on_with_undivided_loader),
        ("two data loaders whose batches are split differently", zip_loaders),
        ("different data loader settings", lambda model: train(model, loader_of(6 + rank))),
        ("prefetches batches", lambda m: train(m, [(x[None], y[None]) for x, y in loader_of(6)])),
        ("gives worker 1 none of the 4 samples", lambda _: with_shares("9,1")),
        (r"does not match the number of workers \(2\)", lambda _: with_shares("1,1,1")),
        ("='', but worker 0 has '2,1'", lambda _: with_shares(("2,1", "")[rank])),
    ]
    for line, script in scripts:
        with pytest.raises(UserError, match=line):
            script(wrapped())


def check_refusals_of_attach():
    model, optimizer, replica = attached()
    with pytest.raises(UserError, match="draws its own batches"):
        train(model, replica.shard([data[:6], data[6:12]]), optimizer)
    replica.detach()


gc.freeze()  # It makes the collections at the start of each session quick.
atexit.register(gc.unfreeze)  # Triton would report its frozen objects as memory leaks.
check_attach()
check_resume_of_attach()
check_refusals_of_attach()
check_two_datasets_of_attach()
check_rules()
check_two_datasets()
check_validation_that_is_cut_short()
check_loops_under_bsp()
check_refusals()
