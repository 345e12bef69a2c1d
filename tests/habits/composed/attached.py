"""A worker that runs the examples that it is sent, through Arignote's public interface only."""

from __future__ import annotations

import pickle
import traceback
from itertools import islice
from multiprocessing.connection import Client

import torch

import arignote
from composed.script import Record, Run, in_float64, make_loader, samples_in, state_of

TIMEOUT_SECONDS = 280


class Attached:
    """The door of a real worker."""

    def __init__(self, record):
        self.rank, self.record = arignote.rank(), record
        self.replica = self.given = self.loader = None

    def attach(self, run):
        names = run.example.names
        self.loader = None
        self.replica = arignote.attach(
            run.net,
            *run.optimizers,
            rule=names["rule"],
            exchange=names["exchange"],
            timeout_seconds=TIMEOUT_SECONDS,
        )

    def detach(self):
        replica, self.replica = self.replica, None
        if replica is not None:
            replica.detach()

    def batches(self, run):
        options = run.example["loader"].options
        if self.given is None or options.get("once"):
            self.given, self.loader = make_loader(run.example, run.data, self.rank), None
        if self.loader is None:
            self.loader = self.shard(self.given) if options.get("shards", True) else self.given
        self.record.batches.append([])
        for batch in islice(self.loader, options.get("steps")):
            samples = samples_in(run.example, batch)
            self.record.batches[-1].append(samples.tolist())
            yield samples

    def loss(self, of, batch):
        return of(batch)

    def shard(self, loader):
        return self.replica.shard(loader)

    def weighted(self, loss, count):
        return self.replica.weighted(loss, count)

    def average_gradients(self):
        self.replica.average_gradients()

    def no_sync(self):
        return self.replica.no_sync()

    def all_gather(self, tensor):
        return arignote.all_gather(tensor)

    def total(self, number):
        return arignote.allreduce(number, "sum")


def train(example, door):
    run, record = Run(example, door), door.record
    for _ in run.train():
        record.states.append(state_of(run.net))
    record.results = run.results
    if example.has("exchanges weights"):
        with door.replica.consensus():
            record.consensus = state_of(run.net)
        record.last = state_of(run.net)
    return record


def check_health():
    """An error that came at different places may have left the workers unable to go on."""
    model = torch.nn.Linear(1, 1)
    replica = arignote.attach(model, timeout_seconds=TIMEOUT_SECONDS)
    list(replica.shard([torch.ones(1)] * replica.size))
    replica.detach()


def serve(address):
    """Answer each example twice: with its outcome, and with whether this worker can go on."""
    torch.set_num_threads(1)
    with Client(address) as test:
        test.send(arignote.rank())
        while (example := test.recv()) is not None:
            door = Attached(Record())
            try:
                with in_float64():
                    outcome = "trained", train(example, door)
            except arignote.UserError as error:
                outcome = "refused", str(error)
            except Exception:
                outcome = "crashed", traceback.format_exc()
            test.send_bytes(pickle.dumps(outcome))
            try:
                door.detach()
                if outcome[0] != "trained":
                    check_health()
                arignote.barrier()
                test.send("")
            except Exception:
                test.send(traceback.format_exc())
