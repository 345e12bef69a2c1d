"""Worker code for the deprecated `arignote bench straggler` and `bench centre` commands.

Computation is emulated by sleeping, since workers may share cores. The synchronization rules are
not emulated.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict
from functools import partial
from typing import Any

import torch

from arignote.config.rule_spec import RuleSpec
from arignote.exchange.exchange import open_exchange
from arignote.rules.base import host_of
from arignote.rules.parameter_server import ParameterServerRule
from arignote.script.process import allgather_object, barrier
from arignote.script.replica import attach
from arignote.session.process import process
from arignote.tools.bench.harness import Case, describe_machine, measure

Rows = Iterator[dict[str, Any]]
_PEER = "allreduce:fp32"


class _Training:
    """A minimal training loop for benchmarks, whose model is a single weight vector."""

    def __init__(self, elements: int, **options: Any) -> None:
        self._module = torch.nn.Linear(elements, 1, bias=False)
        self._optimizer = torch.optim.SGD(self._module.parameters(), lr=1e-4)
        self.replica = attach(self._module, self._optimizer, **options)
        self._begun = time.perf_counter()
        self._inputs = torch.full((1, elements), 1.0 + self.replica.rank)

    def step(self, pause: float) -> None:
        self._optimizer.zero_grad()
        loss = self._module(self._inputs).sum()
        time.sleep(pause)
        loss.backward()
        self._optimizer.step()

    def visit(self) -> int:
        """Synchronize once with the parameter server, and return the bytes sent and received."""
        rule, before = self.replica._session.rule, self.replica.recorder.wire_bytes
        assert isinstance(rule, ParameterServerRule)
        rule.exchange_with_server(
            0, host_of(self.replica._session.attachment.replica.parameters[0])
        )
        return self.replica.recorder.wire_bytes - before

    def busy_seconds(self) -> float:
        """Return the cumulative busy time of the busiest parameter server, or 0 without servers.

        All ranks must call this.
        """
        notes, seconds = self.replica.recorder.notes, 0.0
        if self.replica.rank == 0 and process().groups.servers:
            # Every reply reports the fraction of time that the server has been busy.
            self.visit()
            seconds = notes["server_load"].last * (time.perf_counter() - self._begun)
        return float(allgather_object(seconds)[0])

    def run(self, pause: float, goes_on: Callable[[int, float], bool]) -> dict[str, list[Any]]:
        """Train while `goes_on(steps, seconds)` is true, and return per-worker statistics."""
        recorder = self.replica.recorder
        barrier()
        recorder.start()
        before = {**recorder.seconds, "exchanges": recorder.exchanges}
        steps, begun = 0, time.perf_counter()
        while goes_on(steps, time.perf_counter() - begun):
            self.step(pause)
            steps += 1
        after = {**recorder.seconds, "exchanges": recorder.exchanges}
        own = {name: after[name] - before[name] for name in before}
        own |= {"steps": steps, "seconds": time.perf_counter() - begun}
        workers = allgather_object(own)
        return {name: [worker[name] for worker in workers] for name in own}


def straggler(options: dict[str, Any]) -> Rows:
    """Measure the fraction of the ideal throughput that each rule achieves with one slow worker."""
    comm, slow, seconds = process().groups.workers, options["slow"], options["seconds"]
    pause = options["step_seconds"] * (slow if comm.rank == comm.size - 1 else 1)
    alone = allgather_object(1 / pause)
    in_step = max(1, int(seconds * min(alone)))
    for rule in options["rules"]:
        training = _Training(options["elements"], rule=rule, exchange=options["exchange"])
        training.run(0, lambda steps, _: steps < 20)
        free = RuleSpec(rule).options.asynchronous
        found: dict[str, Any] = training.run(
            pause, (lambda _, spent: spent < seconds) if free else lambda n, _: n < in_step
        )
        training.replica.close()
        found["seconds"] = max(found["seconds"])
        yield {
            "kind": "pace",
            "name": rule,
            "elements": options["elements"],
            "workers": comm.size,
            "asynchronous": free,
            "slow": slow,
            "alone": alone,
            **found,
            "kept": sum(found["steps"]) / found["seconds"] / sum(alone),
            "bound": None if free else comm.size * min(alone) / sum(alone),
        }


def centre(options: dict[str, Any]) -> Rows:
    """Measure a parameter server's throughput and cost per step, compared with an all-reduce."""
    comm, elements, seconds = process().groups.workers, options["elements"], options["seconds"]
    period, step_seconds = options["period"], options["step_seconds"]
    # The rule synchronizes in every step, so one step represents a whole period.
    training = _Training(elements, rule=options["every_step"])
    training.step(0)
    source, target = torch.ones(elements), torch.ones(elements)
    exchange = open_exchange(_PEER, comm)
    exchange.prepare([source], [[source.shape]])
    timed = {
        options["rule"].partition(":")[0]: training.visit,
        "copy": lambda: 0 * len(target.copy_(source)),
    }
    cases = [Case(name, run, alone=alone) for alone in (True, False) for name, run in timed.items()]
    cases.append(Case(_PEER, partial(exchange.mean_, source, what="the benchmark")))
    rows = measure(f"{elements:,} elements", cases, comm, seconds)
    copy, allreduce = rows[1], rows[-1]
    exchange.close()
    yield from ({"kind": "time", **asdict(row)} for row in rows)

    def run(workers: int, pause: float) -> dict[str, list[Any]]:
        found = training.run(pause, lambda n, t: comm.rank < workers and (t < seconds or not n))
        return {name: values[:workers] for name, values in found.items()}

    visit_bytes, most = 2 * 4 * elements, 0.0
    for workers in range(1, comm.size + 1):
        found = run(workers, 0)
        visits = sum(n / spent for n, spent in zip(found["steps"], found["comm"], strict=True))
        most = max(most, visits * visit_bytes)
        yield {
            "kind": "stream",
            "workers": workers,
            "elements": elements,
            "visits_per_second": visits,
            "copies_per_second": 1 / copy.median_seconds,
            "bytes_per_second": visits * visit_bytes,
            "of_copy": 2 * visits * copy.median_seconds,
        }
    full_at = period * step_seconds * most / visit_bytes
    reached = []
    for workers in range(1, comm.size + 1) if process().groups.servers else [comm.size]:
        before = training.busy_seconds()
        found = run(workers, period * step_seconds)
        busy = (training.busy_seconds() - before) / max(found["seconds"])
        reached.append(sum(found["steps"]) * visit_bytes / max(found["seconds"]) / most)
        steps = period * sum(found["steps"])
        cost = {"workers": workers, "comm_seconds": sum(found["comm"]) / steps}
        if process().groups.servers:
            yield {
                "kind": "load",
                **cost,
                "step_seconds": step_seconds,
                "model_load": workers / full_at,
                "reached_load": reached[-1],
                "busy": min(max(busy, 0.0), 1.0),
                "kept": 1 - sum(found["comm"]) / sum(found["seconds"]),
            }
    if process().groups.servers:
        model = {"period": period, "step_seconds": step_seconds, "bytes_per_second": most}
        if full_at <= comm.size:
            # Otherwise the servers were never saturated, so the measurement is only a lower bound.
            model["measured_at"] = max(reached) / reached[0]
        yield {"kind": "model", **model, "full_at": full_at}
    row = {"kind": "comm", "name": options["rule"], "elements": elements, **cost}
    yield {**row, "sync_seconds": sum(found["sync"]) / steps}
    yield {**row, "name": f"bsp, {_PEER}", "comm_seconds": allreduce.median_seconds}


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    rows = list({"straggler": straggler, "centre": centre}[given["bench"]](given))
    groups = process().groups
    if groups.workers.rank == 0:
        machine = {**describe_machine(groups.workers), "servers": groups.servers}
        sys.stdout.write(json.dumps({"machine": machine, "rows": rows}) + "\n")
