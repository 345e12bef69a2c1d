"""What an example must compute, in one process. Nothing here uses Arignote.

Under bsp, the script runs once, and each of its batches joins the batches of all workers. Under a
local rule, it runs once for each worker, step by step, with the rule's formula in between.
"""

from __future__ import annotations

import copy
from contextlib import nullcontext
from itertools import islice

import numpy as np
import torch

from composed.rules import Step
from composed.script import Record, Run, make_data, make_loader, samples_in, state_of


class NoWorker(int):
    """A rank that tells a loader that no worker is running."""


def steps_of(example):
    """For each epoch and each step in it, the batches of the workers that get one."""
    options, workers = example["loader"].options, example.workers
    ranks = range(workers if options.get("divided") else 1)
    each = [_batches_of(example, NoWorker(rank), workers // len(ranks)) for rank in ranks]
    epochs = []
    for own in zip(*each, strict=True):
        batches = [batch for together in zip(*own, strict=True) for batch in together]
        steps = [batches[i : i + workers] for i in range(0, len(batches), workers)]
        epochs.append([s for s in steps if len(s) == workers or not options.get("drops")])
    return epochs


def _batches_of(example, rank, per_step):
    options, data, loader = example["loader"].options, make_data(example), None
    limit = options["steps"] * per_step if "steps" in options else None
    torch.manual_seed(example.seed)
    epochs = []
    for _ in range(example.epochs):
        if loader is None or options.get("once"):
            loader = make_loader(example, data, rank)
        epochs.append([samples_in(example, batch) for batch in islice(loader, limit)])
    return epochs


class OneProcess:
    """The door of a script that runs alone, on the steps of `epochs`."""

    rank, has_batch = 0, True

    def __init__(self, epochs):
        self.epochs, self.part = epochs, 1.0
        self.samples = 0
        """Samples since the last step."""

    def attach(self, run):
        self.run = run

    def detach(self):
        pass

    def batches(self, run):
        for parts in self.epochs[run.epoch]:
            self.parts = parts
            self.samples += sum(map(len, self.parts))
            yield torch.cat(self.parts)

    def loss(self, of, batch):
        if not self.run.example.has("by worker") or len(self.parts) == 1:
            return of(batch)
        # The documented difference: each worker computes its loss and its buffers from its own
        # batch, and both are averaged by the sizes of the batches.
        modules = list(self.run.net.modules())
        before = [dict(module._buffers) for module in modules]
        total, after = 0.0, []
        for samples in self.parts:
            for module, buffers in zip(modules, before, strict=True):
                module._buffers = copy.deepcopy(buffers)
            self.part = len(samples) / len(batch)
            total = total + self.part * of(samples)
            after.append([module._buffers for module in modules])
        self.part = 1.0
        for module, *buffers in zip(modules, *after, strict=True):
            for name, first in buffers[0].items():
                values = [own[name] for own in buffers]
                if name not in module._non_persistent_buffers_set and first is not None:
                    module._buffers[name] = _mean(values, [len(part) for part in self.parts])
        return total

    def weighted(self, loss, count):
        run = self.run
        first = (run.batches - 1) // run.passes * run.passes
        passes = [parts for epoch in self.epochs for parts in epoch][first : first + run.passes]
        count_of = run.example["loss"].options["count"]
        total = sum(count_of(run.data[batch][1]) for parts in passes for batch in parts)
        if count and self.has_batch:
            return loss * (count / total / self.part)
        return _zero(loss)

    def average_gradients(self):
        pass

    def shard(self, loader):
        return loader

    def no_sync(self):
        return nullcontext()

    def all_gather(self, tensor):
        return tensor

    def total(self, number):
        return number


def _mean(values, weights):
    if all(torch.equal(value, values[0]) for value in values):
        return values[0]
    return sum(value * weight for value, weight in zip(values, weights, strict=True)) / sum(weights)


def _zero(loss):
    """0, with a gradient of 0 for every parameter that `loss` depends on, even if it is NaN."""
    total, waiting, seen = torch.zeros((), requires_grad=True), [loss.grad_fn], {None}
    while waiting:
        if (node := waiting.pop()) not in seen:
            seen.add(node)
            waiting += [earlier for earlier, _ in node.next_functions]
            # A reentrant checkpoint hides the parameters of its module from the graph.
            hidden = node.run_function.parameters() if hasattr(node, "run_function") else ()
            for leaf in [node.variable] if hasattr(node, "variable") else hidden:
                total = total + 0 * leaf.sum().real
    return total


class OneWorker(OneProcess):
    """The door of one worker under a local rule. Without a batch, its gradient is 0."""

    def __init__(self, epochs, rank):
        super().__init__([[step[rank : rank + 1] for step in epoch] for epoch in epochs])
        # Whether its loss has a graph depends on the batch that it repeats.
        self._repeated = [[step[0] for step in epoch] for epoch in epochs]

    def attach(self, run):
        super().attach(run)
        for optimizer in run.optimizers[: -1 if run.example.has("always steps") else None]:
            self._skip_without_samples(optimizer)

    def _skip_without_samples(self, optimizer):
        step = optimizer.step
        optimizer.step = lambda *args, **options: self.samples and step(*args, **options)

    def batches(self, run):
        for parts, repeated in zip(self.epochs[run.epoch], self._repeated[run.epoch], strict=True):
            self.parts = parts
            self.has_batch = bool(self.parts)
            self.samples += sum(map(len, self.parts))
            yield self.parts[0] if self.parts else repeated

    def loss(self, of, batch):
        return of(batch) if self.has_batch else _zero(of(batch))


def vector_of(net, state=None):
    """The parameters of `net`, or those in its state dict `state`, as one real vector."""
    state = state_of(net) if state is None else state
    parts = [np.ravel(state[name]).view(np.float64) for name, _ in net.named_parameters()]
    return torch.from_numpy(np.concatenate(parts))


def _load(net, vector):
    for parameter in net.parameters():
        values = torch.view_as_real(parameter.data) if parameter.is_complex() else parameter.data
        values.copy_(vector[: values.numel()].view(values.shape))
        vector = vector[values.numel() :]


def synchronous(example, observed):
    """The records that the workers must have; `observed` only shows what a rule has drawn."""
    epochs, local = steps_of(example), example.has("local")
    doors = [OneProcess(epochs)]
    if local:
        doors = [OneWorker(epochs, rank) for rank in range(example.workers)]
    runs, records = [Run(example, door) for door in doors], [Record() for _ in doors]
    nets = [run.net for run in runs]
    formula = example["rule"].code(vector_of(nets[0]))
    for number, _ in enumerate(zip(*(run.train() for run in runs), strict=True)):
        if example.has("exchanges weights"):
            states = [record.states[number] for record in observed]
            step = Step(
                number + 1,
                torch.stack([vector_of(net) for net in nets]),
                torch.tensor([float(door.samples) for door in doors]),
                runs[0].optimizers[-1].param_groups[0]["lr"],
                torch.stack([vector_of(nets[0], state) for state in states]),
            )
            for net, vector in zip(nets, formula(step), strict=True):
                _load(net, vector)
        for door, run, record in zip(doors, runs, records, strict=True):
            record.states.append(state_of(run.net))
            door.samples = 0
    for run, record in zip(runs, records, strict=True):
        record.results = run.results
    if example.has("exchanges weights"):
        weights = torch.stack([vector_of(net) for net in nets])
        common = formula.consensus(weights).expand_as(weights)
        for net, vector, record in zip(nets, common, records, strict=True):
            record.last = state_of(net)
            _load(net, vector)
            record.consensus = state_of(net)
    return records if local else records * example.workers


def replayed(example, observed):
    """Repeat each step of asynchronous workers, from the weights and on the batches that it had.

    Returns:
        The network with its initial weights, and the updates of each worker.
    """
    updates = []
    for record in observed:
        door = OneWorker([[[torch.tensor(batch)] for batch in own] for own in record.batches], 0)
        run = Run(example, door)
        before = vector_of(run.net)
        updates.append([torch.zeros_like(before)])
        for _, state in zip(run.train(), record.states, strict=True):
            updates[-1].append(vector_of(run.net) - before)
            before = vector_of(run.net, state)
            _load(run.net, before)
    return Run(example, OneProcess([])).net, [torch.stack(own) for own in updates]
