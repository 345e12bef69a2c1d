"""Train a small model as `arignote.attach` does, with threads as the workers."""

from __future__ import annotations

import threading

import torch
from thread_communicator import run_threads, thread_comms
from torch import nn
from torch.nn.utils import parameters_to_vector

from arignote.base import internals
from arignote.config.rule_spec import rule_spec
from arignote.exchange.exchange import open_exchange
from arignote.recorder.phases import Recorder
from arignote.script.replica import CHOICES, AttachedReplica
from arignote.session.session import Session

_CHECKING = threading.Lock()


def attach_to(module, optimizers, rule, name, out=None, loops=None):
    """Attach a module like `arignote.attach`, but with an existing rule instance."""
    # Workers that are threads must not each make this check: it would take over the callbacks of
    # one that trains already.
    with _CHECKING:
        internals.works("its reentrant checkpoints")
    return AttachedReplica(Session(module, optimizers, rule, name, CHOICES, out, loops), optimizers)


def build(seed):
    module = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1))
    generator = torch.Generator().manual_seed(seed)
    for parameter in module.parameters():
        parameter.data.uniform_(-0.4, 0.4, generator=generator)
    return module


def flat(module):
    return parameters_to_vector(module.parameters()).detach()


class Run:
    def __init__(self, comm, rule, seed=0, *, kind=torch.optim.SGD, keeps_step=False):
        self.comm, self.module, spec = comm, build(seed), rule_spec(rule)
        self.optimizer = kind(self.module.parameters(), 0.02)
        kept = self.optimizer.step
        self.rule = spec.type(spec.options, comm, open_exchange("asa", comm), Recorder())
        self.replica = attach_to(self.module, (self.optimizer,), self.rule, spec.name)
        self.step = kept if keeps_step else self.optimizer.step

    def loss(self):
        generator = torch.Generator().manual_seed(10 * self.rule.steps + self.comm.rank)
        inputs = torch.randn(8, 8, generator=generator)
        return (self.module(inputs) - inputs[:, :1]).square().mean()

    def train(self, steps, rate=0.02, after=lambda module: None):
        self.optimizer.param_groups[0]["lr"] = rate
        for _ in range(steps):
            self.optimizer.zero_grad()
            self.loss().backward()
            self.step()
            with torch.no_grad():
                after(self.module)
        return self

    def agreed(self):
        with self.replica.consensus():
            return flat(self.module)

    def end(self):
        found = flat(self.module), self.agreed()
        self.rule.finish(self.replica._session.replica)
        return torch.stack(found)


def on_workers(work, workers=3):
    return torch.stack(run_threads(thread_comms(workers), work))
