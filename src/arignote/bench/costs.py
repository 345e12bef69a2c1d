"""Measure what the parts of a step cost on this machine, for `arignote predict`.

All workers run each part at the same time, so they compete for memory as they do in a run.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from arignote.bench.harness import Case, Row, measure, run_worker
from arignote.comm.base import Communicator
from arignote.comm.process_groups import ProcessGroups
from arignote.config.load import resolve
from arignote.config.model_source import find_model
from arignote.config.settings import Settings
from arignote.errors import UserError
from arignote.exchange.base import Route
from arignote.exchange.exchange import open_exchange
from arignote.exchange.overlap import buckets_of
from arignote.models.base import Model
from arignote.recorder.phases import Recorder
from arignote.rules.base import StepInput
from arignote.rules.bsp import BSP, BSPOptions
from arignote.trainer.torch_task import TorchTask

_WHAT = "a round of the measurement"
_UNCACHED_ELEMENTS = 1 << 23
"""Size of the vector used to time a copy: in a run, activations evict weights from the cache."""
_LEARNING_RATE = 1e-9
"""Tiny, because the same gradient is applied many times."""


class _Backward:
    """Runs forward and backward of a task, and notes when each gradient is ready."""

    def __init__(self, task: TorchTask) -> None:
        self._task = task
        self._buckets = buckets_of(task.replica.shapes)
        self._times: dict[tuple[int, int], float] = {}
        self._fractions: list[list[float]] = []
        task.replica.listen(self)

    def begin(self, samples: float) -> None:
        self._times.clear()

    def ready(self, vector: int, start: int) -> None:
        self._times[vector, start] = time.perf_counter()

    def run(self) -> None:
        begun = time.perf_counter()
        _compute_gradients(self._task)
        end = time.perf_counter()
        last = [max(self._times.get((b.vector, m), end) for m in b.members) for b in self._buckets]
        self._fractions.append([(moment - begun) / (end - begun) for moment in last])

    def buckets(self) -> list[tuple[float, float]]:
        """See `predict.formulas.Costs.buckets`."""
        sizes = np.array([bucket.stop - bucket.start for bucket in self._buckets])
        return list(zip(np.median(self._fractions, axis=0), sizes / sizes.sum(), strict=True))


def bench(options: dict[str, Any], settings: Settings, groups: ProcessGroups) -> Iterable[Row]:
    """Write the fields of `predict.formulas.Costs` to the file `options["out"]`, as JSON."""
    comm = groups.workers
    if len({peer.host for peer in comm.peers}) > 1:
        raise UserError(
            "predict measures with two workers on one host, but this job puts them on two: use "
            "a job with -N 1 -n 2"
        )
    exchange, private = open_exchange("auto", comm), open_exchange("asa", comm).route
    whole, local = (_task(settings, name, comm, private) for name in ("bsp", "local-sgd"))
    shared = _task(settings, "bsp", comm, exchange.route)
    rule = BSP(BSPOptions(), comm, exchange, Recorder())
    rule.start(shared.replica)
    backward, weights = _Backward(whole), whole.replica.parameters
    codec_inputs = [vector.clone() for vector in weights]
    large = torch.ones(2, _UNCACHED_ELEMENTS)
    parts: dict[str, Callable[[], object]] = {
        "update_seconds": whole.replica.update,
        "local_update_seconds": local.replica.update,
        "shared_update_seconds": partial(rule.step, shared.replica, StepInput(1)),
        "copy_seconds": partial(large[0].copy_, large[1]),
    }
    compute = Case("compute", backward.run)
    cases = [compute, *(Case(name, partial(_drop_result, run)) for name, run in parts.items())]
    codecs, refused = {}, {}
    for codec in options["codecs"]:
        try:
            codecs[codec] = _codec_case(codec, local, codec_inputs)
        except UserError as error:
            refused[codec] = str(error)
    title = f"measuring {settings.run.model}"
    rows = measure(title, [*cases, *codecs.values()], comm, options["seconds"])
    seconds = {row.name: row.median_seconds for row in rows}
    parameters = sum(vector.numel() for vector in weights)
    seconds["copy_seconds"] *= parameters / _UNCACHED_ELEMENTS
    times = np.array(comm.allgather_object(compute.seconds, _WHAT))
    sent = comm.allreduce_scalars([case.sent_bytes for case in codecs.values()], _WHAT)
    found = {
        "parameters": parameters,
        "compute_seconds": times.mean(),
        **variation(times),
        **{name: seconds[name] for name in parts},
        "buckets": backward.buckets(),
        "codecs": {
            codec: [seconds[codec], total / _vectors_sent(codec, comm.size)]
            for codec, total in zip(codecs, sent, strict=True)
        },
        "refused": refused,
    }
    rule.finish(shared.replica)
    for task in (whole, local, shared):
        task.close()
    if comm.rank == 0:
        Path(options["out"]).write_text(json.dumps(found))
    return ()


def variation(times: Any) -> dict[str, float]:
    """`Costs.spread` and `Costs.correlation` of times with the shape (workers, rounds)."""
    deviations = times / times.mean(axis=0) - 1
    correlation = (deviations[:, 1:] * deviations[:, :-1]).mean() / (deviations**2).mean()
    return {
        "spread": math.sqrt(deviations.var(axis=0, ddof=1).mean()),
        "correlation": float(np.clip(correlation, 0, 1)),
    }


def _task(settings: Settings, rule: str, comm: Communicator, route: Route) -> TorchTask:
    """The model with the optimizer that `rule` would use, and the gradients of a batch."""
    model_class = find_model(settings.run.model).load()
    if not (isinstance(model_class, type) and issubclass(model_class, Model)):
        raise UserError(
            f"model {settings.run.model} is not an arignote.Model, so the parts of its step cannot "
            "be timed: use `arignote compare`"
        )
    changes = {"run": {"rule": rule}, "optimizer": {"learning_rate": _LEARNING_RATE}}
    settings = resolve([("", settings.model_dump()), ("", changes)])
    task = TorchTask(model_class(), settings, comm, route, torch.device("cpu"))
    if settings.train.batch_size * comm.size > task.train_size:
        raise UserError(
            f"the data set has only {task.train_size} samples: use --batch-size "
            f"{task.train_size // comm.size} or less"
        )
    _compute_gradients(task)
    return task


def _compute_gradients(task: TorchTask) -> None:
    task.train(0, 0, task.comm.rank, Recorder())
    task.replica.collect_gradients()


def _codec_case(codec: str, task: TorchTask, vectors: list[torch.Tensor]) -> Case:
    """An exchange of the task's gradients, which are first copied to `vectors`."""
    exchange = open_exchange(f"asa:{codec}", task.comm)
    exchange.prepare(vectors, task.replica.shapes)
    return Case(
        codec,
        lambda: sum(exchange.mean_(vector, what=_WHAT) for vector in vectors),
        prepare=partial(_copy, task.replica.gradients, vectors),
    )


def _vectors_sent(codec: str, workers: int) -> int:
    """How many encoded vectors all workers send; a mean of topk is as large as all its parts."""
    return (workers - 1) * (1 + (workers if codec.partition(",")[0] == "topk" else 1))


def _copy(sources: Iterable[torch.Tensor], targets: Iterable[torch.Tensor]) -> None:
    for source, target in zip(sources, targets, strict=True):
        target.copy_(source)


def _drop_result(run: Callable[[], object]) -> None:
    run()


if __name__ == "__main__":
    run_worker(bench)
