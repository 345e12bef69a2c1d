"""Three-worker training loops that use the first release's API, for compatibility tests.

Each loop prints a few sums of its final state, as JSON. Arguments choose loops; by default all run.
"""

import json
import sys

import torch
from mpi4py import MPI
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import arignote

torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
INPUTS, TARGETS = torch.randn(47, 5), torch.randint(3, (47,))


def build(*, norm=False):
    torch.manual_seed(1)
    layers = [nn.Linear(5, 7), *[nn.BatchNorm1d(7)] * norm, nn.Tanh(), nn.Linear(7, 3)]
    model = nn.Sequential(*layers)
    model.unused = nn.Parameter(torch.ones(2))
    return model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.9, weight_decay=0.01)


def loss_of(model, rows):
    return nn.functional.cross_entropy(model(INPUTS[rows]), TARGETS[rows])


def sums(tensors):
    flat = torch.cat([tensor.detach().double().flatten() for tensor in tensors])
    return [float(flat.sum()), float(flat @ torch.arange(len(flat)).cos())]


def result(model, replica):
    own = sums(model.state_dict().values())
    with replica.consensus():
        return own + sums(model.state_dict().values())


def readme(**options):
    model, optimizer = build(norm=True)
    replica = arignote.attach(model, optimizer, **options)
    data = TensorDataset(INPUTS, TARGETS)
    batches = replica.batches(len(data), batch_size=6, seed=3)
    for _ in range(3):
        for inputs, targets in DataLoader(data, batch_sampler=batches):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs), targets).backward()
            replica.step(samples=len(targets))
    return result(model, replica)


def own_shares():
    """Train with the old `step` method, where rank r runs r backward passes and clips locally."""
    model, optimizer = build()
    model[0].weight.register_hook(lambda gradient: 2 * gradient)
    replica = arignote.attach(model, optimizer)
    for step in range(4):
        optimizer.zero_grad()
        for part in range(replica.rank):
            loss_of(model, slice(step + part, None, 3 + replica.rank)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.3)
        replica.step(5 * replica.rank)
    return result(model, replica)


def clip_and_update(model, worker, step):
    """Run backward, clip the gradients and call the old `step` method from a helper function."""
    model.zero_grad()
    loss_of(model, slice(step, None, 3 + worker.rank)).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 0.3)
    worker.step(2 + worker.rank)


def in_a_helper():
    model, optimizer = build(norm=True)
    replica = arignote.attach(model, optimizer)
    for step in range(3):
        clip_and_update(model, replica, step)
    return result(model, replica)


class Trainer:
    def __init__(self, model, parallel):
        self.model, self.parallel = model, parallel

    def fit(self):
        for step in range(3):
            self.model.zero_grad()
            loss_of(self.model, slice(step, None, 3 + self.parallel.rank)).backward()
            nn.utils.clip_grad_value_(self.model.parameters(), 0.05)
            self.parallel.step(samples=4)
        return result(self.model, self.parallel)


def attached():
    model, optimizer = build()
    return model, arignote.attach(model, optimizer)


def in_an_attribute():
    model, replica = attached()
    return Trainer(model, replica).fit()


def clipped(rule):
    model, optimizer = build()
    replica = arignote.attach(module=model, optimizer=optimizer, rule=rule, clip_norm=0.2)
    for batch in replica.batches(len(INPUTS), 4):
        replica.zero_grad()
        loss = loss_of(model, batch)
        replica.begin(samples=len(batch))
        loss.backward()
        replica.step(samples=len(batch), loss=loss.item())
    state = replica.optimizer_state()["state"]
    momentum = sums(state[number]["momentum_buffer"] for number in sorted(state))
    return [*result(model, replica), *momentum, replica.mean(replica.local_rank)]


def asynchronous():
    """Train with `asgd`, where batch assignment varies but each sample is used once per epoch."""
    model, optimizer = build()
    replica = arignote.attach(model, optimizer, rule="asgd")
    batches, taken = replica.batches(len(INPUTS), 4), []
    for _ in range(2):
        for batch in batches:
            replica.zero_grad()
            loss_of(model, batch).backward()
            replica.step(samples=len(batch))
            taken += batch
    return [replica.size * replica.mean(sum(i**power for i in taken)) for power in (0, 1, 2)]


LOOPS = {
    "readme": readme,
    "own shares": own_shares,
    "in a helper": in_a_helper,
    "in an attribute": in_an_attribute,
    "clipped": lambda: clipped("bsp:sharded=on"),
    "clipped locally": lambda: clipped("local-sgd:period=2"),
    "weights": lambda: readme(rule="bsp:scheme=weights"),
    "diloco": lambda: readme(rule="diloco:period=3"),
    "two levels": lambda: readme(rule="bsp/local-sgd:period=3"),
    "swap": lambda: readme(rule="swap:period=2", exchange="swap"),
    "asynchronous": asynchronous,
}

if __name__ == "__main__":
    for name in sys.argv[1:] or LOOPS:
        found = LOOPS[name]()
        if MPI.COMM_WORLD.rank == 0:
            print(json.dumps({name: found}), flush=True)
