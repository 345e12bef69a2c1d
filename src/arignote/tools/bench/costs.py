"""Measure the time of each part of a training step on this machine, for `arignote predict`.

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

from arignote.base.errors import UserError
from arignote.comm.base import Communicator
from arignote.comm.process_groups import ProcessGroups
from arignote.config.exchange_spec import ExchangeSpec
from arignote.config.load import resolve
from arignote.config.model_source import find_model
from arignote.config.settings import Settings
from arignote.exchange.base import Route
from arignote.exchange.exchange import open_exchange
from arignote.exchange.overlap import buckets_of
from arignote.models.base import Model
from arignote.recorder.phases import Recorder
from arignote.rules.base import StepInput
from arignote.rules.bsp import BSP, BSPOptions
from arignote.tools.bench.harness import Case, Row, measure, run_worker
from arignote.trainer.torch_task import TorchTask

_WHAT = "a round of the measurement"
_UNCACHED_ELEMENTS = 1 << 23
"""Size of the vector used to time a copy: in a run, activations evict weights from the cache."""
_LEARNING_RATE = 1e-9
"""Tiny, because the same gradient is applied many times."""
_CODEC_ELEMENTS = 1 << 22
"""The maximum number of elements to time a codec on, unless it needs the layer shapes."""
_LEAST_SAMPLES = 2
"""Batch norm needs at least two samples in training mode."""
_PART_OF_THE_TIME = 1 / 8
"""Use a smaller batch if one forward and backward pass exceeds this share of the time budget."""


class _Backward:
    """Runs a task's forward and backward passes, and records when each gradient is ready."""

    def __init__(self, task: TorchTask) -> None:
        self._task = task
        self._buckets = buckets_of(task.replica.shapes)
        self._times: dict[tuple[int, int], float] = {}
        self._fractions: list[list[float]] = []
        self._places = list(task.replica.flat_gradients.places.values())
        task.replica.listen(self)

    def begin(self, samples: float) -> None:
        self._times.clear()

    def ready(self, vector: int, start: int) -> None:
        self._times[vector, start] = time.perf_counter()

    def run(self, samples: int) -> None:
        begun = time.perf_counter()
        _compute_gradients(self._task, samples)
        end = time.perf_counter()
        moments = [self._times.get((place.vector, place.start), end) for place in self._places]
        self._fractions.append([(moment - begun) / (end - begun) for moment in moments])

    def _ready(self) -> dict[tuple[int, int], float]:
        keys = [(place.vector, place.start) for place in self._places]
        return dict(zip(keys, np.median(self._fractions, axis=0), strict=True))

    def buckets(self) -> list[tuple[float, float]]:
        """Return a (ready time, size) pair for each gradient bucket, for `Costs.buckets`.

        The time is a fraction of the forward and backward pass, and the size is a fraction of all
        gradients.
        """
        ready, total = self._ready(), sum(b.stop - b.start for b in self._buckets)
        return [
            (max(ready[b.vector, member] for member in b.members), (b.stop - b.start) / total)
            for b in self._buckets
        ]

    def gradients(self, samples: int) -> list[list[Any]]:
        """Run one more step and return per-parameter gradient statistics for the predictor.

        See `tools.predict.formulas.Gradient` for the fields.
        """
        replica, ready = self._task.replica, self._ready()
        matrices, embeddings = replica.layer_places()
        tables = {id(place.tensor) for place in embeddings}
        recorded = {id(p.tensor): replica.record_factors(p.tensor, math.inf) for p in matrices}
        for key in tables:
            recorded[key].is_table = True
        _compute_gradients(self._task, samples)
        rows = {key: sum(map(len, one.seal().rows or ())) for key, one in recorded.items()}
        for one in recorded.values():
            one.close()
        scale, found = self._task.settings.train.batch_size / samples, []
        for weight, view, vector, start in self._places:
            key = id(weight)
            # For a tied output layer, count only the dense product, whose rows are far longer.
            kind = "dense" if rows.get(key) else "embedding" if key in tables else ""
            total = rows.get(key, 0) * scale
            if kind == "embedding":
                total = min(int(view.any(dim=1).sum()) * scale, len(weight))
            found.append([ready[vector, start], list(weight.shape), kind, total])
        return found


def _affordable_samples(task: TorchTask, seconds: float) -> int:
    """Find the largest batch, up to the configured size, that takes at most about `seconds`.

    All ranks must call this.
    """
    batch_size = task.settings.train.batch_size
    samples = min(_LEAST_SAMPLES, batch_size)
    while samples < batch_size:
        begun = time.perf_counter()
        _compute_gradients(task, samples)
        (total,) = task.comm.allreduce_scalars([time.perf_counter() - begun], _WHAT)
        if 2 * total / task.comm.size > seconds:
            break
        samples = min(2 * samples, batch_size)
    return samples


def _whole_batch(times: dict[int, float], batch_size: int) -> float:
    """Extrapolate the compute time of a full batch from timings at one or two batch sizes."""
    few, most = min(times), max(times)
    each = times[most] / most
    slope = (times[most] - times[few]) / (most - few) if few < most else each
    return times[most] + (batch_size - most) * float(np.clip(slope, each / 2, each))


def bench(options: dict[str, Any], settings: Settings, groups: ProcessGroups) -> Iterable[Row]:
    """Measure the parts of a training step and write the costs as JSON to `options["out"]`."""
    comm = groups.workers
    if comm.host_count > 1:
        raise UserError(
            "predict needs two workers on the same host for its measurements, but this job "
            "places them on different hosts. Request an allocation with -N 1 -n 2 instead."
        )
    exchange, private = open_exchange("auto", comm), open_exchange("asa", comm).route
    whole, local = (_task(settings, name, comm, private) for name in ("bsp", "local-sgd"))
    shared = _task(settings, "bsp", comm, exchange.route)
    rule = BSP(BSPOptions(), comm, exchange, Recorder())
    rule.start(shared.replica)
    backward, weights = _Backward(whole), whole.replica.parameters
    batch_size = settings.train.batch_size
    samples = _affordable_samples(whole, options["seconds"] * _PART_OF_THE_TIME)
    codec_inputs = [vector.clone() for vector in weights]
    large = torch.ones(2, _UNCACHED_ELEMENTS)
    parts: dict[str, Callable[[], object]] = {
        "update_seconds": whole.replica.update,
        "local_update_seconds": local.replica.update,
        "shared_update_seconds": partial(rule.step, shared.replica, StepInput(1)),
        "copy_seconds": partial(large[0].copy_, large[1]),
    }
    computes = {samples: Case("compute", partial(backward.run, samples))}
    if 2 * _LEAST_SAMPLES <= samples < batch_size:
        computes[samples // 2] = Case("half", partial(_compute_gradients, local, samples // 2))
    cases = [*computes.values(), *(Case(n, partial(_drop_result, run)) for n, run in parts.items())]
    codecs, scales, refused = {}, {}, {}
    for codec in options["codecs"]:
        try:
            codecs[codec], scales[codec] = _codec_case(codec, local, codec_inputs)
        except UserError as error:
            refused[codec] = str(error)
    title = f"measuring {settings.run.model}"
    rows = measure(title, [*cases, *codecs.values()], comm, options["seconds"], least_rounds=2)
    seconds = {row.name: row.median_seconds for row in rows}
    parameters = sum(vector.numel() for vector in weights)
    seconds["copy_seconds"] *= parameters / _UNCACHED_ELEMENTS
    times = {n: np.array(comm.allgather_object(c.seconds, _WHAT)) for n, c in computes.items()}
    sent = comm.allreduce_scalars([case.sent_bytes for case in codecs.values()], _WHAT)
    found = {
        "parameters": parameters,
        "compute_seconds": _whole_batch({n: each.mean() for n, each in times.items()}, batch_size),
        "timed_samples": samples,
        **variation(times[samples]),
        **{name: seconds[name] for name in parts},
        "buckets": backward.buckets(),
        "gradients": backward.gradients(_LEAST_SAMPLES if samples < batch_size else samples),
        "codecs": {
            codec: [
                scales[codec] * seconds[codec],
                scales[codec] * total / _vectors_sent(codec, comm.size),
            ]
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
    """Return how much step times vary between workers, and their autocorrelation over time.

    `times` has the shape (workers, rounds). See `Costs.spread` and `Costs.correlation`.
    """
    deviations = times / times.mean(axis=0) - 1
    correlation = (deviations[:, 1:] * deviations[:, :-1]).mean() / (deviations**2).mean()
    return {
        "spread": math.sqrt(deviations.var(axis=0, ddof=1).mean()),
        "correlation": float(np.clip(correlation, 0, 1)),
    }


def _task(settings: Settings, rule: str, comm: Communicator, route: Route) -> TorchTask:
    """Build a training task with the optimizer that `rule` would use, and compute its gradients."""
    model_class = find_model(settings.run.model).load()
    if not (isinstance(model_class, type) and issubclass(model_class, Model)):
        raise UserError(
            f"the model {settings.run.model} is not an arignote.Model, so predict cannot time the "
            "parts of its training step. Use `arignote compare` instead."
        )
    changes = {"run": {"rule": rule}, "optimizer": {"learning_rate": _LEARNING_RATE}}
    settings = resolve([("", settings.model_dump()), ("", changes)])
    task = TorchTask(model_class(), settings, comm, route, torch.device("cpu"))
    if settings.train.batch_size * comm.size > task.train_size:
        raise UserError(
            f"the dataset has only {task.train_size} samples. Pass --batch-size "
            f"{task.train_size // comm.size} or less."
        )
    _compute_gradients(task, _LEAST_SAMPLES)
    return task


def _compute_gradients(task: TorchTask, samples: int) -> None:
    """Run the forward and backward passes on at most `samples` samples of the first batch."""
    indices = task.sampler.indices
    vars(task.sampler)["indices"] = lambda *position: indices(*position)[:samples]
    task.train(0, 0, task.comm.rank, Recorder())
    del task.sampler.indices
    task.replica.collect_gradients()


def _codec_case(codec: str, task: TorchTask, vectors: list[torch.Tensor]) -> tuple[Case, float]:
    """Return a benchmark case for a codec, and a factor to scale its cost to the full model."""
    spec, shapes = ExchangeSpec(f"asa:{codec}"), task.replica.shapes
    exchange, total = open_exchange(spec, task.comm), sum(map(len, vectors))
    if not hasattr(spec.codec_type, "exchange_type"):
        vectors = [vector[:_CODEC_ELEMENTS] for vector in vectors]
        shapes = tuple((vector.shape,) for vector in vectors)
    exchange.prepare(vectors, shapes)
    case = Case(
        codec,
        lambda: sum(exchange.mean_(vector, what=_WHAT, synchronized=True) for vector in vectors),
        prepare=partial(_copy, task.replica.gradients, vectors),
    )
    return case, total / sum(map(len, vectors))


def _vectors_sent(codec: str, workers: int) -> int:
    """Return the total traffic of one all-reduce, in multiples of the encoded vector's size.

    A top-k mean is as large as the contributions of all workers combined.
    """
    return (workers - 1) * (1 + (workers if codec.partition(",")[0] == "topk" else 1))


def _copy(sources: Iterable[torch.Tensor], targets: Iterable[torch.Tensor]) -> None:
    for source, target in zip(sources, targets, strict=True):
        target.copy_(source[: len(target)])


def _drop_result(run: Callable[[], object]) -> None:
    run()


if __name__ == "__main__":
    run_worker(bench)
