"""Implement `arignote bench step`, which compares Arignote's training step time with DDP's.

arignote             a step of `arignote train`, including the rule, the exchange and the recorder
ddp                  DistributedDataParallel over gloo, with gradients as views of its buckets
forward + backward   on all workers at the same time, without an exchange or an update
one worker           a complete step of one worker alone, while the others sleep

All cases use the same model, optimizer and number of threads, and repeat a single batch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from arignote.base.errors import UserError
from arignote.base.seeds import seed_build
from arignote.comm.process_groups import ProcessGroups
from arignote.config.model_source import find_model
from arignote.config.settings import Settings
from arignote.data.base import Batch
from arignote.data.loading.pool import SampleRequest
from arignote.exchange.exchange import open_exchange
from arignote.models.base import Model
from arignote.recorder.phases import Recorder
from arignote.rules.base import Rule
from arignote.tools.bench.harness import (
    Case,
    Row,
    gloo_group,
    least_sent_bytes,
    measure,
    run_worker,
)
from arignote.trainer.device import with_device_defaults
from arignote.trainer.feed import open_device_transform
from arignote.trainer.torch_task import TorchTask

_CPU = torch.device("cpu")
_LEARNING_RATE = 1e-4
"""Small, because the gradients would vanish if the model memorized the batch."""


def bench(options: dict[str, Any], settings: Settings, groups: ProcessGroups) -> Iterator[Row]:
    """Benchmark full training steps of the configured model against the baselines."""
    comm = groups.workers
    optimizer = settings.optimizer.model_copy(update={"learning_rate": _LEARNING_RATE})
    settings = settings.model_copy(update={"optimizer": optimizer})
    with gloo_group(comm) if options["vs"] else nullcontext():
        yield from _measure(options, settings, groups)


def _measure(options: dict[str, Any], settings: Settings, groups: ProcessGroups) -> list[Row]:
    """Build and time the cases, in a separate scope so that DDP is freed before its Gloo group."""
    comm, batch_size = groups.workers, settings.train.batch_size
    model_class = find_model(settings.run.model).load()
    if not (isinstance(model_class, type) and issubclass(model_class, Model)):
        raise UserError(
            f"the model {settings.run.model} is not an arignote.Model, so it cannot be trained "
            "with DistributedDataParallel. Use a different model."
        )
    exchange = open_exchange(settings.run.exchange, comm, _CPU)
    task = TorchTask(model_class(), settings, comm, exchange.route, _CPU)
    if batch_size * comm.size > task.train_size:
        raise UserError(
            f"each step needs {comm.size} x {batch_size} samples, but the dataset has only "
            f"{task.train_size}. Pass --batch-size {task.train_size // comm.size} or less."
        )
    recorder, spec = Recorder(), settings.run.rule
    rule: Rule = spec.type(
        spec.options, comm, exchange, recorder, groups=groups, seed=settings.run.seed
    )
    rule.start(task.replica)
    batch = _load_once(task)

    def train_step() -> int:
        before = recorder.wire_bytes
        recorder.start()
        rule.step(task.replica, task.train(0, 0, comm.rank, recorder))
        recorder.steps += 1
        return recorder.wire_bytes - before

    alone = with_device_defaults(settings, _CPU, workers=1)
    chosen = exchange.name if settings.run.exchange.is_auto else None
    cases = [Case("arignote", train_step, chosen=chosen)]
    parameters = sum(p.numel() for p in task.replica.parameters)
    if "ddp" in options["vs"]:
        sent = least_sent_bytes(parameters, comm.size)
        step = _plain_step(model_class, alone, task, batch, ddp=True)
        cases.append(Case("ddp", lambda: step() or sent, peer=True))
    plain = _plain_step(model_class, alone, task, batch, ddp=False)
    cases.append(Case("forward + backward", partial(plain, update=False), peer=True))
    cases.append(Case("one worker", plain, peer=True, alone=True))
    for case in cases:
        case.samples = batch_size
    group, rounds = f"{parameters:,} parameters", options.get("steps") or 0
    rows = measure(group, cases, comm, options["seconds"], rounds=rounds)
    rule.finish(task.replica)
    task.close()
    return rows


def _load_once(task: TorchTask) -> Callable[[], Batch]:
    """Make `task` repeat its first batch; return a function that returns that batch."""
    load = task.feed.load
    batches: list[Batch] = []

    def load_once(request: SampleRequest) -> Batch:
        if not batches:
            batches.append(load(request))
        return batches[0]

    task.feed.load = load_once  # type: ignore[method-assign]
    return lambda: batches[0]


def _plain_step(
    model_class: type[Model],
    settings: Settings,
    task: TorchTask,
    batch: Callable[[], Batch],
    *,
    ddp: bool,
) -> Callable[..., None]:
    """Return a function that runs a plain PyTorch training step on a separate copy of the model."""
    seed_build(settings.run.seed)
    model = model_class()
    model.settings, model.dataset = settings, task.dataset
    model.module, model._output_weights = model.build().train(), task.model._output_weights
    if settings.train.compile:
        model.module.forward = torch.compile(model.module.forward)
    transform = open_device_transform(settings, task.dataset, model.module, _CPU)
    optimizer = model.optimizer(p for p in model.module.parameters() if p.requires_grad)
    if ddp:
        # Only `forward` runs through DDP. A wrapper would hide attributes that a model's loss uses.
        wrapped = nn.Module()
        wrapped.module, wrapped.forward = model.module, model.module.forward
        parallel = DistributedDataParallel(wrapped, gradient_as_bucket_view=True)
        model.module.forward = parallel.forward

    def step(*, update: bool = True) -> None:
        optimizer.zero_grad()
        loss = model.loss(transform(batch()))
        loss.backward()  # type: ignore[no-untyped-call]
        if update:
            if settings.train.clip_norm:
                nn.utils.clip_grad_norm_(model.module.parameters(), settings.train.clip_norm)
            optimizer.step()
        # Wait for the loss, like a loop that prints it or checks it for NaN.
        loss.item()

    return step


if __name__ == "__main__":
    run_worker(bench)
