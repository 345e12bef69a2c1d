"""Checks that do not fit into a composed script. Run them with two or more workers."""

import gc
import logging
import subprocess
import sys
import threading
import weakref
from contextlib import contextmanager

import psutil
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import arignote


def train(model, optimizer, batches):
    for x in batches:
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()


def attached(width=3, **options):
    model = nn.Linear(width, width)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    return model, optimizer, arignote.attach(model, optimizer, **options)


def agree(model):
    return len(set(arignote.allgather_object(float(model.weight.detach().sum())))) == 1


def own_batches(steps, width=3):
    return torch.randn(steps, 2, width, generator=torch.Generator().manual_seed(arignote.rank()))


@contextmanager
def logged():
    """Yields a list that afterwards holds the warnings of all workers."""
    messages, handler = [], logging.Handler(logging.WARNING)
    handler.emit = lambda record: messages.append(record.getMessage())
    logging.getLogger("arignote").addHandler(handler)
    yield messages
    logging.getLogger("arignote").removeHandler(handler)
    messages[:] = [one for own in arignote.allgather_object(messages) for one in own]


def check_all_gather_keeps_dtypes_and_bits():
    rank, ranks = arignote.rank(), range(arignote.size())
    values = torch.tensor([-0.0, 0.1, -torch.inf, torch.nan, 1e-7, 3.0])

    def rows_of(worker, dtype):  # Worker 0 has none; the rows are not contiguous.
        plain = values if dtype.is_floating_point else torch.arange(6)
        return (plain * torch.arange(1, 2 * worker + 1)[:, None]).to(dtype)[:, ::2]

    floats = torch.float64, torch.float32, torch.float16, torch.bfloat16
    for dtype in (*floats, torch.complex64, torch.int64, torch.int8, torch.uint8, torch.bool):
        found = arignote.all_gather(rows_of(rank, dtype))
        wanted = torch.cat([rows_of(worker, dtype) for worker in ranks])
        torch.testing.assert_close(found, wanted, rtol=0, atol=0, equal_nan=True)
        assert not dtype.is_floating_point or found[0, 0].signbit()
    assert arignote.all_gather(torch.zeros(0, 2)).shape == (0, 2)


def check_all_gather_without_attach_differentiates_the_sum_of_all_losses():
    rank, size = arignote.rank(), arignote.size()
    x = torch.ones(rank, 2, requires_grad=rank > 0)
    (arignote.all_gather(x).square().sum() * (rank + 1)).backward()
    assert rank == 0 or torch.equal(x.grad, torch.full((rank, 2), size * (size + 1.0)))


def check_all_gather_refuses_on_all_workers():
    fits = torch.zeros(2, 3, requires_grad=True)
    for other, words in [
        (torch.zeros(2, 4), r"worker 0 passed shape \(2, 3\) .* float32, but worker 1 .* \(2, 4\)"),
        (torch.zeros(2), r"worker 1 passed shape \(2,\)"),
        (torch.zeros(2, 3).double(), "dtype float64. Only the first dimension may differ"),
        (torch.tensor(1.0), r"worker 1 passed a zero-dimensional tensor.*tensor\[None\]"),
        (torch.zeros(2, 3).to_sparse(), "worker 1 passed a sparse"),
        ([1.0], "worker 1 passed a list instead of a tensor"),
    ]:
        with pytest.raises(arignote.UserError, match=words):
            arignote.all_gather(other if arignote.rank() == 1 else fits)
    refused = pytest.raises(arignote.UserError, match="gradients are disabled on worker 1")
    with refused, torch.set_grad_enabled(arignote.rank() != 1):
        arignote.all_gather(fits)


def check_padded_targets_get_one_warning():
    data = [(torch.randn(3), -100 if i % 3 == 0 else 1) for i in range(8 * arignote.size())]
    for weighted in (False, True):
        with logged() as messages:
            model, optimizer, replica = attached()
            for x, y in replica.shard(DataLoader(data, 2)):
                loss = nn.functional.cross_entropy(model(x), y)
                (replica.weighted(loss, (y >= 0).sum()) if weighted else loss).backward()
                optimizer.step()
            replica.detach()
        assert sum("replica.weighted" in one for one in messages) == (not weighted), messages


def check_the_drift_check_can_be_turned_off():
    model, optimizer, replica = attached(check_drift=False)
    model.weight.data += arignote.rank()
    train(model, optimizer, own_batches(40))
    assert not agree(model)
    replica.detach()


def check_drift_in_one_element_of_a_large_layer_is_found():
    model, optimizer, replica = attached(300)
    model.weight.data[217, 133] += arignote.rank()
    with pytest.raises(arignote.UserError, match="weight"):
        train(model, optimizer, own_batches(1000, 300))
    replica.detach()


def check_a_detached_model_trains_alone():
    model, optimizer, replica = attached()
    train(model, optimizer, own_batches(2))
    replica.detach()
    assert agree(model)
    train(model, optimizer, own_batches(1 + arignote.rank()))
    assert not agree(model)


def check_dropped_models_are_freed():
    def trial():
        model, optimizer, replica = attached(256)
        train(model, optimizer, replica.shard(list(torch.ones(6, 2, 256))))
        return weakref.ref(model)

    models, used = [], []
    for _ in range(6):
        models.append(trial())
        gc.collect()
        me = psutil.Process()
        shared = sum("memfd" in m.path or "/dev/shm" in m.path for m in me.memory_maps(False))
        used.append((threading.active_count(), me.num_fds(), shared))
    assert [model() for model in models[:-1]] == [None] * 5
    assert all(last <= early for last, early in zip(used[-1], used[2], strict=True)), used


def check_a_subprocess_is_no_worker():
    code = "import arignote; arignote.print(arignote.rank(), arignote.size())"
    if arignote.is_main():
        child = subprocess.run([sys.executable, "-c", code], capture_output=True, timeout=280)
        assert child.stdout.split()[:1] == [b"0"], child
    arignote.barrier()


class Ranks:
    def __init__(self):
        self.rank = arignote.rank()

    def __len__(self):
        return 2 * arignote.size()

    def __getitem__(self, index):
        assert arignote.rank() == self.rank
        return index


def check_loader_processes_do_not_join(start="fork"):
    *_, replica = attached()
    first = 2 * arignote.rank()
    loader = DataLoader(Ranks(), 2, num_workers=1, multiprocessing_context=start, timeout=280)
    assert [batch.tolist() for batch in replica.shard(loader)] == [[first, first + 1]]
    replica.detach()


def slow_spawned_loader_processes_do_not_join():
    check_loader_processes_do_not_join("spawn")


def check_a_rule_under_ddp_is_refused():
    torch.distributed.init_process_group("arignote", "mpi://")
    for wrapped_first in (True, False):
        model = nn.Linear(3, 3)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        with pytest.raises(arignote.UserError, match=r"DDP|DistributedDataParallel"):
            if wrapped_first:
                model = nn.parallel.DistributedDataParallel(model)
            arignote.attach(model, optimizer, rule="local-sgd:period=100")
            wrapped = model if wrapped_first else nn.parallel.DistributedDataParallel(model)
            train(wrapped, optimizer, own_batches(3))
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    for name in sys.argv[1:]:
        globals()[name]()
        arignote.print("holds:", name, flush=True)
