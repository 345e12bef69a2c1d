"""The speed measurement of `arignote doctor --train`, which runs inside `probe.py`.

The workers train a small transformer on the first host alone, and then on all hosts with plain DDP,
`qsgd` and `trickle`. Every decision is based on values that all ranks have gathered, so all ranks
run the same number of steps. A step is one optimizer step, including its gradient accumulation.
"""

from __future__ import annotations

import copy
import gc
import os
import time
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from functools import lru_cache
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

from arignote.base import accelerator, rule_names
from arignote.base.errors import quantity
from arignote.base.limits import free_memory_bytes
from arignote.comm.base import Communicator
from arignote.drop_in.checks import unused_rule
from arignote.drop_in.ddp import patches
from arignote.drop_in.qsgd.choice import BITS, TRIAL_PASSES
from arignote.drop_in.qsgd.report import QsgdReporter
from arignote.drop_in.speedup.trickle_waits import UNSETTLED_STEPS
from arignote.models.language import Decoder
from arignote.rules.trickle.amount import LONGEST_DELAY, SPARSEST
from arignote.session.process import process
from arignote.tools.doctor import speeds

_WHAT = "the speed measurement of arignote doctor"
_PLAN_SECONDS = 100.0
"""The time to plan for. The rest of the two minutes is for starting and stopping the workers."""
_MARGIN = 1.2
"""A step may take this many times as long as calculated."""
_LINK_SECONDS = 10.0
_TIMED_SECONDS = 5.0
_MOST_STEPS = 200
_SHORT_STEP_SECONDS = 0.05
"""If a step without gradient accumulation is shorter than this, the next model size is tried."""
_STEP_SECONDS = 0.25
"""Gradients are accumulated until a step takes about this long. Shorter steps would make the
benchmark far more dependent on the network than a typical training job."""
_VOCABULARY = 256


class Size(NamedTuple):
    """The dimensions of a transformer and of one worker's batch."""

    width: int
    layers: int
    batch: int
    length: int
    accumulation: int = 1
    """The number of batches per optimizer step."""

    def memory_bytes(self) -> int:
        """Return a generous estimate of the memory that training needs under any rule."""
        return self.width * self.layers * (32 * 12 * self.width + 64 * self.batch * self.length)


_SIZES = (
    *(Size(32, 2, 2, 32), Size(64, 2, 4, 32), Size(128, 4, 4, 64), Size(256, 4, 8, 64)),
    *(Size(384, 6, 8, 128), Size(512, 8, 8, 256), Size(768, 12, 8, 512)),
)


class Method(NamedTuple):
    """A way to synchronize the workers, and the number of steps that it takes to time it."""

    rule: str
    """Empty for plain DDP."""
    warm_up_steps: int
    """The steps in which DDP rebuilds its buckets, or in which the rule tunes itself."""
    lead_steps: int = 0
    """Untimed steps right before the timed ones, which fill the queue of messages in flight."""
    least_steps: int = 3

    def seconds(self, step_seconds: float) -> float:
        """Return the time to allow for the method, given its calculated step time."""
        # Some steps of qsgd's warm-up send twice as many bits as calculated.
        untimed = self.warm_up_steps + 1 + self.lead_steps + TRIAL_PASSES * (self.rule == "qsgd")
        timed_seconds = max(self.least_steps * step_seconds, _TIMED_SECONDS)
        return _MARGIN * (untimed * step_seconds + timed_seconds)


_DDP = Method("", 2)
_QSGD = Method("qsgd", 2 + len(BITS) * TRIAL_PASSES)
_TRICKLE = Method("trickle", UNSETTLED_STEPS, LONGEST_DELAY, 2 * LONGEST_DELAY)


def results(comm: Communicator, host: str, device: torch.device) -> Iterator[dict[str, Any]]:
    """Measure the speed, and yield all results so far after each part. All ranks must call this."""
    begun = time.monotonic()
    unused_rule.note_training()  # Training without a rule is intended here.
    run = _Run(comm, device)
    names = list(dict(comm.allgather_object([comm.peers[comm.rank].host, host], _WHAT)).values())
    hosts = len(names)
    size, slowest_seconds, notes = run.choose_size()
    size, slowest_seconds = run.accumulate(size, slowest_seconds)
    parameters = sum(
        one.numel() for one in _network(size.width, size.layers, size.length).parameters()
    )
    model = size._asdict() | {"parameters": parameters, "precision": run.precision}
    rows: dict[str, dict[str, Any]] = {}
    found: dict[str, Any] = {"model": model, "links": [], "methods": rows}
    first = [peer.rank for peer in comm.peers if peer.host == comm.peers[0].host]
    first = first if hosts > 1 else first[:1]
    alone = run.measure(_DDP, size, first)
    rows["first host alone" if hosts > 1 else "one worker alone"] = alone | {"speedup": 1.0}
    yield {"speed": found, "notes": notes}

    def with_speedup(row: dict[str, Any]) -> dict[str, Any]:
        ratio = alone["step_seconds"] / row["step_seconds"]
        return row | {"speedup": ratio * comm.size / len(first)}

    methods = {"plain DDP": _DDP} if comm.size > 1 else {}
    if hosts > 1:
        trickle = "trickle" if comm.size == hosts else "bsp/trickle"
        methods |= {"qsgd": _QSGD, trickle: _TRICKLE._replace(rule=trickle)}
        found["links"] = _links(comm, names)
        # R, as the manual defines it: the time to send fp32 gradients over the compute time.
        found["ratio"] = 4 * parameters / _slowest_rate(found["links"]) / alone["step_seconds"]
        if missing := hosts * (hosts - 1) // 2 - len(found["links"]):
            notes.append(f"there was no time to measure {quantity(missing, 'more network link')}")
        for name, row in zip(methods, _calculated(parameters, hosts, found["links"]), strict=True):
            compute = max(slowest_seconds, alone["step_seconds"])
            transfer = row.pop("step_seconds")
            seconds = max(compute, transfer) if name == trickle else compute + transfer
            # These rows remain in the report if a method is skipped, or if the run fails.
            rows[name] = with_speedup(row | {"step_seconds": seconds, "workers": comm.size})
        yield {"speed": found, "notes": notes}
    needs = [one.seconds(rows.get(name, alone)["step_seconds"]) for name, one in methods.items()]
    for name, method in methods.items():
        left = _seconds_left(comm, begun)
        # Leave enough time for the later methods, which send less and matter more.
        if needs.pop(0) + sum(later for later in needs if later <= left) > left:
            notes.append(f"{name} was not measured, because it would have taken too long")
        else:
            measured = run.measure(method, size, list(range(comm.size)))
            if not method.rule:
                measured["sent_bytes"] = rows.get(name, alone)["sent_bytes"]
            rows[name] = with_speedup(measured)
        yield {"speed": found, "notes": notes}


def _seconds_left(comm: Communicator, begun: float) -> float:
    """Return the same remaining time on all ranks. All ranks must call this."""
    return _PLAN_SECONDS - float(max(comm.allgather_object(time.monotonic() - begun, _WHAT)))


def _links(comm: Communicator, names: list[str]) -> list[dict[str, Any]]:
    """Measure the network between the first workers of the hosts. All ranks must call this."""
    firsts = comm.split(int(comm.local_rank == 0))
    links = speeds.measure_links(firsts, _LINK_SECONDS, names) if comm.local_rank == 0 else []
    gathered = comm.allgather_object([link.model_dump() for link in links], _WHAT)
    firsts.close()
    return list(gathered[0])


def _slowest_rate(links: list[dict[str, Any]]) -> float:
    """Return the bandwidth of the slowest link and direction, in bytes per second."""
    return float(min(min(link["there_mbit"], link["back_mbit"]) for link in links)) * 1e6 / 8


def _calculated(
    parameters: int, hosts: int, links: list[dict[str, Any]]
) -> Iterator[dict[str, Any]]:
    """Yield a host's bytes and transfer time per step for plain DDP, 4-bit qsgd and trickle."""
    rate = _slowest_rate(links)
    round_trip = 2e-6 * max(link["latency_us"] for link in links)
    copies = 2 * (hosts - 1) / hosts
    for share in (4 * copies, 4.25 / 8 * copies, (hosts - 1) / SPARSEST):
        sent = round(share * parameters)
        yield {"is_calculated": True, "sent_bytes": sent, "step_seconds": sent / rate + round_trip}


@lru_cache(maxsize=1)
def _network(width: int, layers: int, length: int) -> nn.Module:
    """Return a transformer whose weights are equal on all hosts, so that none have to be sent."""
    heads = max(width // 64, 1)
    module = Decoder(_VOCABULARY, length, layers=layers, width=width, heads=heads, dropout=0.0)
    generator = torch.Generator().manual_seed(0)
    for weight in (one.detach() for one in module.parameters() if one.ndim > 1):
        # Unlike normally distributed values, random integers do not depend on the CPU's model.
        weight.random_(-32, 33, generator=generator).div_(1024)
    return module


class _Run:
    """Trains and times the transformer. All ranks must call the constructor and public methods."""

    def __init__(self, comm: Communicator, device: torch.device) -> None:
        self._comm, self._device = comm, device
        self._is_gpu = accelerator.is_gpu(device)
        own = "float32"
        if self._is_gpu:
            own = "bfloat16" if accelerator.computes_bf16(device) else "float16"
        # With mixed devices, all workers use a precision that every one of them supports.
        wanted = comm.allgather_object(own, _WHAT)
        self.precision = next(one for one in ("float32", "float16", "bfloat16") if one in wanted)
        torch.manual_seed(comm.rank)

    def choose_size(self) -> tuple[Size, float, list[str]]:
        """Return a size that suits every device, the slowest worker's step time, and any notes."""
        comm, device = self._comm, self._device
        gpu = accelerator.identity(device) if self._is_gpu else ""
        place = [comm.peers[comm.rank].host, gpu]
        sharers = comm.allgather_object(place, _WHAT).count(place)
        own = accelerator.memory_bytes(device.index)[0] if gpu else free_memory_bytes()
        free = min(comm.allgather_object(own / sharers, _WHAT))
        notes = []
        if any(comm.allgather_object(bool(gpu) and sharers > 1, _WHAT)):
            notes.append("several workers share a GPU, which lowers the speedups")
        if any(comm.allgather_object(not gpu and accelerator.available(), _WHAT)):
            notes.append("the speed was measured on CPUs, because not every worker uses a GPU")
        for size, larger in zip(_SIZES, [*_SIZES[1:], None], strict=True):
            seconds = self._compute_seconds(size)
            if larger is None or seconds >= _SHORT_STEP_SECONDS:
                break
            if larger.memory_bytes() > free:
                notes.append(
                    f"the model was kept small, because one worker has only {free / 1e6:,.0f} MB "
                    "of free memory"
                )
                break
        return size, seconds, notes

    def accumulate(self, size: Size, seconds: float) -> tuple[Size, float]:
        """Add gradient accumulation to `size`, and return it with the slowest worker's step time.

        Args:
            seconds: the slowest worker's step time without accumulation.
        """
        # The first estimate is too low, because a step updates the weights only once.
        for _ in range(2):
            batches = max(round(size.accumulation * _STEP_SECONDS / seconds), 1)
            if batches != size.accumulation:
                size = size._replace(accumulation=batches)
                seconds = self._compute_seconds(size)
        return size, seconds

    def _compute_seconds(self, size: Size) -> float:
        """Return the slowest worker's step time without any communication."""
        step = self._new_step(size)
        # Use the faster of two timings, so that one slow step does not distort the result.
        return min(self._time(step, untimed, 1) for untimed in (1, 0))

    def measure(self, method: Method, size: Size, ranks: list[int]) -> dict[str, Any]:
        """Train a new model on `ranks`, time it after a warm-up, and return a report row."""
        comm, device = self._comm, self._device
        gc.collect()
        if self._is_gpu:
            accelerator.reset_peak(device)
        group = dist.new_group(ranks) if 1 < len(ranks) < comm.size else None
        step: Callable[[], None] = lambda: None  # noqa: E731
        if comm.rank in ranks:
            step = self._new_step(size, method.rule if len(ranks) > 1 else None, group)
        estimate = self._time(step, method.warm_up_steps, 1)
        steps = max(min(int(_TIMED_SECONDS / estimate), _MOST_STEPS), method.least_steps)
        before = QsgdReporter.total_bytes
        step_seconds = self._time(step, method.lead_steps, steps)
        sent = (QsgdReporter.total_bytes - before) / steps
        backend = _backend(comm, group) if len(ranks) > 1 and comm.rank == 0 else ""
        if "trickle" in method.rule:
            [rule] = [session.rule for session in process().sessions]
            load = getattr(rule, "outer", rule).link_load
            sent, backend = (load[1] if load else 0) * (comm.host_count - 1), _library(comm)
        peak = accelerator.peak_and_capacity(device)[0] if self._is_gpu else 0
        return {
            "is_calculated": False,
            "workers": len(ranks),
            "step_seconds": step_seconds,
            "sent_bytes": round(sent),
            "peak_gpu_bytes": max(comm.allgather_object(peak, _WHAT)),
            "backend": backend,
        }

    def _new_step(
        self, size: Size, rule: str | None = None, group: Any = None
    ) -> Callable[[], None]:
        """Return a function that trains a new model for one step, without DDP if `rule` is None."""
        device, dtype = self._device, getattr(torch, self.precision)
        module = copy.deepcopy(_network(size.width, size.layers, size.length)).to(device)
        if rule is not None:
            module = _wrap(module, rule, group)
        # A fused step takes just as long if the loss scaler skips the update.
        optimizer = torch.optim.AdamW(module.parameters(), lr=1e-4, fused=True)
        scaler = torch.amp.GradScaler(device.type, 1024.0, enabled=dtype == torch.float16)

        no_sync = getattr(module, "no_sync", nullcontext)

        def backward() -> None:
            tokens = torch.randint(_VOCABULARY, (size.batch, size.length + 1), device=device)
            with torch.autocast(device.type, dtype, enabled=dtype != torch.float32):
                scores = module(tokens[:, :-1]).flatten(0, 1)
                loss = nn.functional.cross_entropy(scores, tokens[:, 1:].flatten())
            scaler.scale(loss / size.accumulation).backward()  # type: ignore[no-untyped-call]

        def step() -> None:
            optimizer.zero_grad()
            for _ in range(size.accumulation - 1):
                with no_sync():
                    backward()
            backward()
            scaler.step(optimizer)
            scaler.update()

        return step

    def _time(self, step: Callable[[], None], untimed: int, steps: int) -> float:
        """Run `untimed` steps and then `steps` more, and return the slowest worker's step time.

        There is no barrier in between, since it would let trickle's messages in flight arrive.
        """
        for count in (untimed, steps):
            begun = time.perf_counter()
            for _ in range(count):
                step()
            accelerator.Mark(self._device).wait()
        return float(max(self._comm.allgather_object(time.perf_counter() - begun, _WHAT))) / steps


def _wrap(module: nn.Module, rule: str, group: Any) -> nn.Module:
    """Wrap `module` in DDP under `rule`. The run starts with qsgd, and trickle must come last."""
    os.environ[rule_names.RULE_VARIABLE] = rule
    if "trickle" in rule:
        patches.prepare_for_sessions()
    wrapped = DistributedDataParallel(module, process_group=group)
    if not rule:
        # This hook does what DDP does by default, and keeps qsgd from registering its own.
        wrapped.register_comm_hook(group, allreduce_hook)
        os.environ[rule_names.RULE_VARIABLE] = rule_names.QSGD
    return wrapped


def _library(comm: Communicator) -> str:
    return "gloo" if comm.uses_gloo else "MPI"


def _backend(comm: Communicator, group: Any) -> str:
    """Return the library that has carried the collectives of a process group."""
    group = group or dist.group.WORLD
    name = str(dist.get_backend(group))
    if name != "arignote":
        return name
    return "nccl" if group.on_gpus.has_run else _library(comm)
