"""Measure exchanges on GPUs and the bandwidths that limit them; used by `scripts/test-gpu`.

    arignote run -n 2 benchmarks/gpu_rates.py cuda

The two workers may share a GPU. Rank 0 prints a line of JSON with medians over ROUNDS:

    copy_seconds           copy the vector from the device to pinned memory and back, concurrently
    device_seconds         copy the vector on the device, on both workers at the same time
    ROUTE_seconds          exchange the vector; host_asa_seconds: a vector in host memory
    calc, after, beside    a BSP step: without an exchange, with one after, or during, backward
    plain, attached        a step of a single worker: with torch only, and with our trainer
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from statistics import median
from typing import Any

import torch
from torch import nn

from arignote.base import accelerator
from arignote.base.errors import UserError
from arignote.comm.base import Communicator
from arignote.comm.process_groups import open_communicator
from arignote.comm.serial import SerialCommunicator
from arignote.config.rule_spec import RuleSpec
from arignote.engine.engine import recorder_for
from arignote.exchange.exchange import CHUNK, Staging, open_exchange
from arignote.replica.torch_replica import TorchReplica
from arignote.rules.base import StepInput
from arignote.rules.bsp import BSP

ROUNDS = 15
ELEMENTS = {"cuda": 64 << 20, "cpu": 3 << 20}
"""Size of the vector: 256 MiB, but small on a CPU, which only serves to test this script."""
LAYERS, WIDTH, BATCH = 12, 2048, 4096
_WHAT = "a round of the bench"


class Bench:
    """Runs the bandwidth, exchange and training step benchmarks on one worker."""

    def __init__(self, comm: Communicator, kind: str) -> None:
        self.comm = comm
        self.on_gpu = kind != "cpu"
        index = f":{comm.local_rank % accelerator.count()}" if self.on_gpu else ""
        self.device = torch.device(kind + index)
        if self.on_gpu:
            accelerator.use(self.device)
        self.elements = ELEMENTS[kind]
        self.rounds = ROUNDS if self.on_gpu else 2

    def wait(self) -> None:
        """Wait for the device."""
        if self.on_gpu:
            accelerator.wait_for_stream(self.device)

    def seconds(self, work: Callable[[], object], comm: Communicator | None = None) -> float:
        """Return the median time of `work` on the slowest worker, with synchronized starts."""
        comm, times = comm or self.comm, []
        for _ in range(self.rounds + 2):
            self.wait()
            comm.synchronize(_WHAT)
            begun = time.perf_counter()
            work()
            self.wait()
            times.append(time.perf_counter() - begun)
        return float(max(comm.allgather_object(median(times[2:]), _WHAT)))

    def copies(self) -> dict[str, float]:
        """Time a round-trip copy through host memory and a copy within the device."""
        vector = torch.zeros(self.elements, device=self.device)
        other = torch.zeros_like(vector)
        staging = Staging(self.device)

        def nothing(chunk: torch.Tensor, part: slice) -> int:
            return 0

        return {
            "copy_seconds": self.seconds(
                lambda: staging.through(vector, vector.dtype, nothing, in_chunks=True)
            ),
            "device_seconds": self.seconds(lambda: other.copy_(vector)),
        }

    def routes(self) -> dict[str, Any]:
        """Time gradient averaging with each all-reduce algorithm (route)."""
        found: dict[str, Any] = {}
        places = [(name, self.device) for name in ("asa", "shm", "allreduce", "ipc", "nccl")]
        for name, device in (*places, ("host_asa", torch.device("cpu"))):
            try:
                exchange = open_exchange(f"{name.removeprefix('host_')}:fp32", self.comm, device)
                vector = exchange.route.allocate(self.elements, torch.float32, device)
                exchange.prepare([vector], [[vector.shape]])
            except UserError as error:
                found[name] = str(error)
                continue

            def round_(exchange: Any = exchange, vector: torch.Tensor = vector) -> None:
                if exchange.route.needs_sync:
                    self.comm.synchronize(_WHAT)
                exchange.mean_(vector, what=_WHAT, synchronized=True)

            found[f"{name}_seconds"] = self.seconds(round_)
            found[f"{name}_memory"] = exchange.report.get("memory", "")
            exchange.close()
        return found

    def module(self) -> nn.Module:
        """An MLP whose backward takes about as long as a fast exchange of its gradients."""
        width = WIDTH if self.on_gpu else 256
        layers = [nn.Sequential(nn.Linear(width, width), nn.ReLU()) for _ in range(LAYERS)]
        return nn.Sequential(*layers).to(self.device)

    def batch(self) -> torch.Tensor:
        """Return a random batch of inputs, which are also used as the targets."""
        shape = (BATCH, WIDTH) if self.on_gpu else (64, 256)
        return torch.randn(shape, device=self.device)

    def step_seconds(self, comm: Communicator, spec: str, rule_text: str) -> float:
        """Return the duration of a synchronous (BSP) training step over `comm`."""
        module, batch = self.module(), self.batch()
        exchange = open_exchange(spec, comm, self.device)
        options: Any = RuleSpec(rule_text).options
        rule = BSP(options, comm, exchange, recorder_for(self.device))
        optimizer = torch.optim.SGD(module.parameters(), lr=1e-4, momentum=0.9)
        replica = TorchReplica(module, optimizer, allocate=exchange.route.allocate)
        rule.start(replica)

        def step() -> None:
            replica.zero_grad()
            loss = (module(batch) - batch).square().mean()
            replica.backward(loss, 1.0)
            rule.step(replica, StepInput(samples=1.0, loss=float(loss.detach())))

        found = self.seconds(step)
        rule.finish(replica)
        return found

    def plain(self, *, every_worker: bool) -> float:
        """Return the duration of a plain PyTorch step, on worker 0 or on all workers at once."""
        module, batch = self.module(), self.batch()
        optimizer = torch.optim.SGD(module.parameters(), lr=1e-4, momentum=0.9)

        def step() -> None:
            if every_worker or self.comm.rank == 0:
                optimizer.zero_grad()
                loss = (module(batch) - batch).square().mean()
                loss.backward()
                optimizer.step()
                float(loss.detach())

        return self.seconds(step)

    def steps(self) -> dict[str, Any]:
        """Time training steps on all workers, and then on a single worker."""
        asa = "asa:fp32"
        found: dict[str, Any] = {
            "calc": self.plain(every_worker=True),
            "after": self.step_seconds(self.comm, asa, "bsp:sharded=off,overlap=off"),
            "beside": self.step_seconds(self.comm, asa, "bsp:sharded=off,overlap=on"),
            "plain": self.plain(every_worker=False),
        }
        alone: list[float] = []
        if self.comm.rank == 0:
            other = Bench(SerialCommunicator(), self.device.type)
            alone = [other.step_seconds(other.comm, asa, "bsp")]
        found["attached"] = self.comm.allgather_object(alone, _WHAT)[0][0]
        return found


def main() -> None:
    """Run all measurements and print the results."""
    bench = Bench(open_communicator(300.0), sys.argv[1])
    found = {
        "library": bench.comm.library,
        "workers": bench.comm.size,
        "elements": bench.elements,
        "chunk": CHUNK,
        **bench.copies(),
        **bench.routes(),
        **bench.steps(),
    }
    if bench.comm.rank == 0:
        sys.stdout.write("RATES " + json.dumps(found) + "\n")
        sys.stdout.flush()
    bench.comm.synchronize("the end")
    bench.comm.close()


if __name__ == "__main__":
    main()
