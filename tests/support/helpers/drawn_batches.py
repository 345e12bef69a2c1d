"""Training scripts that depend on their batch size or contents, for testing uneven batch splits.

Usage: `drawn_batches.py WORKERS SCRIPT...`, where each script is named LOADER+HABIT+CALL. The tests
check how a script exits, so each script gets new workers. The workers are forked to save import
time, and write their stderr, exit codes and weights to a directory.
"""

import atexit
import gc
import importlib
import os
import signal
import sys
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, TensorDataset
from torch_launch import free_port

BATCH = 8
TASKS = 2
DIVIDED = ("distributed", "accelerate", "attach")
WHOLE = ("own", "own_list", "own_as_sampler", "own_accelerate", "own_attach")
SKIPS = {
    "skip_other": lambda rows: rows != BATCH,
    "skip_smaller": lambda rows: rows < BATCH,
    "skip_odd": lambda rows: rows % 2,
}
HABITS = (*SKIPS, "view", "collate", "exit", "exit_text", "own_hook", "truncate", "micro_batches")


class ByTask(BatchSampler):
    def __iter__(self):
        tasks = [[one for one in self.sampler if one % TASKS == task] for task in range(TASKS)]
        for batches in zip(*(BatchSampler(one, BATCH, True) for one in tasks), strict=False):
            yield from batches


def each(tensor):
    return [tensor.clone() for _ in range(dist.get_world_size())]


def ring(tensor):
    rank = dist.get_rank()
    size = dist.get_world_size()
    receive = dist.P2POp(dist.irecv, tensor.clone(), (rank - 1) % size)
    send = dist.P2POp(dist.isend, tensor, (rank + 1) % size)
    for request in dist.batch_isend_irecv([receive, send]):
        request.wait()


def send_to_first(tensor, source=1, room=1):
    if dist.get_rank() == 1:
        dist.send(tensor, 0, tag=3)
    elif dist.get_rank() == 0:
        dist.recv(tensor.repeat(room, 1), source, tag=3)


def in_backward(tensor):
    leaf = tensor.clone().requires_grad_()
    leaf.register_hook(lambda gradient: dist.all_reduce(gradient.clone()))
    leaf.square().sum().backward()


def uneven_all_to_all(tensor):
    rows = [0] * dist.get_world_size()
    dist.all_gather_object(rows, len(tensor))
    output = tensor.new_empty(sum(rows), tensor.shape[1])
    dist.all_to_all_single(output, torch.cat(each(tensor)), rows, [len(tensor)] * len(rows))


groups = []
CALLS = {
    "ring": ring,
    "send": send_to_first,
    "any_source": lambda x: send_to_first(x, None),
    "broadcast": lambda x: dist.broadcast(x, 1),
    "async_reduce": lambda x: dist.reduce(x, 0, async_op=True).wait(),
    "all_gather": lambda x: dist.all_gather(each(x), x),
    "scatter": lambda x: dist.scatter(x, None if dist.get_rank() else each(x), 0),
    "reduce_scatter": lambda x: dist.reduce_scatter(x, each(x)),
    "all_to_all": lambda x: dist.all_to_all_single(torch.cat(each(x)), torch.cat(each(x))),
    "subgroup": lambda x: dist.get_rank() < 2 and dist.all_reduce(x, group=groups[0]),
    "in_backward": in_backward,
}


def communicate(call, targets):
    if call in CALLS:
        CALLS[call](targets.clone())
    elif call == "harmless":
        for one in CALLS.values():
            one(targets[:2].clone())
        uneven_all_to_all(targets)
    elif call == "spare_room":
        send_to_first(targets[:1], room=50)


def loader_for(kind, habit):
    # With two workers, the short last step has 4 + 4 samples, or 6 + 2 with shares of 2,1.
    inputs = torch.randn(64 if kind in WHOLE else 28 * dist.get_world_size(), 6)
    data = TensorDataset(inputs, inputs[:, :2].sin(), torch.arange(len(inputs)) % TASKS)

    def collate(rows):
        assert habit != "collate" or len(rows) <= BATCH
        return [*torch.utils.data.default_collate(rows), *[torch.ones(1)] * ("micro" in habit)]

    tasks = ByTask(range(len(data)), BATCH, True)
    own = list(tasks)[dist.get_rank() :: dist.get_world_size()]
    if kind == "own_as_sampler":
        return DataLoader(data, None, sampler=own)
    if kind in WHOLE:
        part = range(32 * dist.get_rank(), 32 * dist.get_rank() + 32)
        sampler = {"own": ByTask(part, BATCH, True), "own_list": own}.get(kind, tasks)
        return DataLoader(data, batch_sampler=sampler, collate_fn=collate)
    sampler = DistributedSampler(data) if kind == "distributed" else None
    return DataLoader(data, BATCH, sampler=sampler, collate_fn=collate)


def prepare(kind, net, optimizer, loader):
    if kind.endswith("accelerate"):
        from accelerate import Accelerator

        return Accelerator(cpu=True).prepare(net, optimizer, loader)
    if kind.endswith("attach"):
        import arignote

        os.environ.pop("ARIGNOTE_RULE", None)
        return net, optimizer, arignote.attach(net, optimizer).shard(loader)
    return nn.parallel.DistributedDataParallel(net), optimizer, loader


def backward(habit, model, inputs, targets):
    if habit in ("view", "own_hook"):
        inputs = inputs.view(BATCH // 2, -1, 6).flatten(0, 1)
    if habit.startswith("exit") and len(inputs) > BATCH:
        sys.exit(3 if habit == "exit" else "the batch is too large")
    if habit == "killed" and len(inputs) > BATCH:
        signal.raise_signal(signal.SIGKILL)
    size = {"truncate": BATCH, "micro_batches": BATCH // 2}.get(habit, len(inputs))
    parts = list(zip(inputs.split(size), targets.split(size), strict=True))
    if habit == "truncate":
        del parts[1:]
    for number, (some, wanted) in enumerate(parts, 1):
        accumulates = number < len(parts) and hasattr(model, "no_sync")
        with model.no_sync() if accumulates else nullcontext():
            mse_loss(model(some), wanted).backward()


def train(script):
    kind, habit, call = script.split("+")
    dist.init_process_group("gloo", timeout=timedelta(seconds=280))
    groups.append(dist.new_group([0, 1]))
    torch.manual_seed(0)
    net = nn.Linear(6, 2)
    optimizer = torch.optim.SGD(net.parameters(), 0.1)
    model, optimizer, loader = prepare(kind, net, optimizer, loader_for(kind, habit))
    if habit == "own_hook":
        sys.excepthook = sys.__excepthook__
    for _ in range(2):
        for inputs, targets, tasks, *_ in loader:
            if habit in SKIPS and SKIPS[habit](len(inputs)):
                continue
            communicate(call, targets)
            optimizer.zero_grad()
            # A batch that mixes tasks gets wrong targets, and no error.
            backward(habit, model, inputs, targets + tasks[0] * (kind in WHOLE))
            optimizer.step()
    torch.save(net.state_dict(), f"{dist.get_rank()}.pt")
    dist.destroy_process_group()


def main(workers, scripts):
    importlib.import_module("arignote.drop_in.ddp.reducer")
    importlib.import_module("numba")
    torch.compiler.reset()  # It imports the compiler, as DDP would in each worker.
    if "accelerate" in "".join(scripts):
        importlib.import_module("accelerate")
    gc.freeze()  # Speeds up garbage collection in the workers.
    atexit.register(gc.unfreeze)  # Triton would report its frozen objects as memory leaks.
    for script in scripts:
        Path(script).mkdir()
        os.environ.update(MASTER_PORT=str(free_port()), WORLD_SIZE=str(workers))
        pids = []
        for rank in range(workers):
            pids.append(os.fork())
            if not pids[-1]:
                signal.alarm(600)
                os.chdir(script)
                os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank))
                os.dup2(os.open(f"{rank}.err", os.O_WRONLY | os.O_CREAT, 0o600), 2)
                train(script)
                return
        codes = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids]
        Path(script, "codes.json").write_text(str(codes))


if __name__ == "__main__":
    if "RANK" in os.environ:
        train(sys.argv[1])
    else:
        main(int(sys.argv[1]), sys.argv[2:])
