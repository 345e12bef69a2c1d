"""Check which buffers DDP broadcasts under `qsgd`, and that the result is the same as DDP's.

buffer_broadcast.py DEVICES [CHECK ...]      DEVICES has "c" (CPU) or "g" (GPU) for each rank
"""

import copy
import os
import sys
from contextlib import contextmanager
from datetime import timedelta
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel as DDP  # noqa: N817

from arignote.drop_in.ddp.buffer_broadcast import LARGE_BYTES, LEAST_TOTAL_BYTES, BufferBroadcast

RANK, SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
DEVICES, *NAMES = sys.argv[1:]
DEVICE = torch.device("cuda", RANK) if DEVICES[RANK] == "g" else torch.device("cpu")
if DEVICE.type == "cuda":
    torch.cuda.set_device(DEVICE)
dist.init_process_group("gloo" if "c" in DEVICES else "nccl", timeout=timedelta(seconds=280))
LAST = SIZE - 1
FLOATS = LEAST_TOTAL_BYTES // 4
CHECKS = {}


def check(function):
    CHECKS[function.__name__] = function
    return function


@contextmanager
def network(bytes_per_second):
    """Run the real measurements, but replace their results."""
    time_send, time_check = BufferBroadcast._send_seconds, BufferBroadcast._check_seconds

    def send_seconds(broadcast, send, size):
        assert time_send(broadcast, send, size) > 0
        return size / bytes_per_second

    def check_seconds(broadcast, tensors):
        assert time_check(broadcast, tensors) > 0
        return 0.001

    with mock.patch.multiple(
        BufferBroadcast, _send_seconds=send_seconds, _check_seconds=check_seconds
    ):
        yield


def as_plain_ddp():
    return mock.patch.object(
        BufferBroadcast, "run", lambda _, buffers, send: send(list(buffers.values()))
    )


def wrapped(group=None, **buffers):
    torch.manual_seed(0)
    net = nn.Linear(4, 1)
    for name, buffer in buffers.items():
        net.register_buffer(name, buffer)
    return DDP(net.to(DEVICE), process_group=group)


def train(model, steps, change=lambda net, step: None):
    """Return the names of the buffers that each step has sent, and their bytes after the step."""
    sent, history, broadcast = [], [], dist._broadcast_coalesced

    def note(group, tensors, *arguments):
        ids = set(map(id, tensors))
        sent[-1] += [name for name, one in model.module.named_buffers() if id(one) in ids]
        broadcast(group, tensors, *arguments)

    for step in range(steps):
        change(model.module, step)
        sent.append([])
        with mock.patch.object(dist, "_broadcast_coalesced", note):
            output = model(torch.ones(2, 4, device=DEVICE))
        output.sum().backward()
        history.append([one.cpu().contiguous().numpy().tobytes() for one in model.buffers()])
    return sent, history


@check
def only_changed_buffers_are_sent():
    def change(net, step):
        if (step, RANK) == (1, 0):
            net.table.data[-1] = 5
        if (step, RANK) == (2, LAST):
            net.labels.data[0] = -1
        if (step, RANK) == (3, LAST):
            net.turned.data[3, 1] = -0.0
        if step == 4:
            net.table.data.add_(1)  # The ranks still agree.
            net.later = torch.full((FLOATS,), float(RANK), device=DEVICE)
        if (step, RANK) == (5, 0):
            net.mask = ~net.mask

    def run():
        model = wrapped(
            table=torch.arange(FLOATS * 1.0),
            below=torch.zeros(LARGE_BYTES // 4 - 1),
            labels=torch.zeros(FLOATS, dtype=torch.int64),
            turned=torch.zeros(FLOATS // 2, 4).T,
            mask=torch.ones(LEAST_TOTAL_BYTES + 3, dtype=torch.bool),
            unset=torch.full((FLOATS,), torch.nan),
            later=None,
        )
        return train(model, 7, change)

    with network(1e7):
        sent, history = run()
    with as_plain_ddp():
        assert history == run()[1]
    changed = [], ["table"], ["labels"], ["turned"], ["later"], ["mask"], []
    assert [sorted(names) for names in sent] == [sorted(["below", *one]) for one in changed], sent


@check
def a_fast_network_gets_no_comparison():
    model = wrapped(table=torch.zeros(FLOATS))
    with network(1e9):
        train(model, 1)
        with mock.patch.object(BufferBroadcast, "_are_equal", side_effect=AssertionError):
            assert train(model, 2)[0] == [["table"]] * 2
        model.module.table = torch.zeros(16 * FLOATS, device=DEVICE)
        assert train(model, 2)[0] == [[]] * 2, "a larger buffer must be measured again"


@check
def only_large_buffers_cost_a_collective_and_a_wait():
    emulator = sys.modules.get("cuda_stand_in") if "c" not in DEVICES else None

    def costs(elements, steps):
        """Return the all-reduces and the GPU synchronizations of the last forward pass."""
        model = wrapped(**{f"table{n}": torch.zeros(elements) for n in range(3)})
        train(model, steps)
        inputs = torch.ones(2, 4, device=DEVICE)
        with mock.patch.object(dist, "all_reduce", wraps=dist.all_reduce) as all_reduce:
            before = emulator and emulator.counts()
            output = model(inputs)
            waits = (emulator.counts() - before).waits if emulator else 0
        output.sum().backward()
        return all_reduce.call_count, waits

    with network(1e7):
        for steps in (0, 2):
            ours = costs(FLOATS // 3, steps)
            with as_plain_ddp():
                assert ours == costs(FLOATS // 3, steps) and ours[0] == 0, ours
        large = costs(FLOATS, 2)
    assert large[0] == 1 and large[1] <= ours[1] + 1, (large, ours)


@check
def uneven_inputs():
    def change(net, step):
        net.own.data[step] = RANK + 1

    def run():
        model = wrapped(table=torch.zeros(FLOATS), own=torch.zeros(FLOATS))
        with model.join():
            sent, history = train(model, 3 * RANK, change)
        return sent, (history, model.module.own.tolist())

    with network(1e7):
        sent, result = run()
    with as_plain_ddp():
        assert result == run()[1]
    assert sent == [["own"]] * 3 * RANK, sent


@check
def a_subgroup_and_a_copy():
    group = dist.new_group([0, LAST])
    with network(1e7):
        if RANK in (0, LAST):
            assert train(wrapped(group, table=torch.zeros(FLOATS)), 2)[0] == [[]] * 2
        assert train(copy.deepcopy(wrapped(table=torch.zeros(FLOATS))), 2)[0] == [[]] * 2


@check
def warnings():
    """The test expects one warning for `bank`, and one for the small buffers."""

    def change(net, step):
        net.bank.data[0] = RANK

    def change_rarely(net, step):
        net.rare.data[0] = RANK if step % 8 == 0 else 0

    with network(1e6):
        train(wrapped(table=torch.zeros(FLOATS), bank=torch.zeros(FLOATS)), 18, change)
        train(wrapped(rare=torch.zeros(FLOATS)), 18, change_rarely)
    from arignote.drop_in.auto import trial
    from arignote.drop_in.qsgd.step import MeasuredLink

    for rate, name in ((1e6, "small"), (1e9, "fast")):
        with mock.patch.object(trial, "measure_link", return_value=MeasuredLink(rate, 0.0)):
            train(wrapped(**{f"{name}{n}": torch.zeros(10_000 - n) for n in range(5)}), 10)


for name in NAMES or CHECKS:
    print(f"checking {name}", flush=True)
    CHECKS[name]()
dist.barrier()
dist.destroy_process_group()
