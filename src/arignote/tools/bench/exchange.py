"""Implement `arignote bench exchange`, which compares Arignote's all-reduce with MPI and Gloo.

mpi     MPI_Allreduce through mpi4py, in place, then a multiplication by 1/p
gloo    torch.distributed.all_reduce, then the same multiplication
copy    every worker copies the vector at the same time, which shows the memory bandwidth
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import nullcontext
from typing import Any

import torch
import torch.distributed as dist

from arignote.comm.base import Communicator
from arignote.comm.mpi import RawMean
from arignote.comm.process_groups import ProcessGroups
from arignote.config.exchange_spec import AUTO
from arignote.config.settings import Settings
from arignote.exchange.exchange import Exchange, open_exchange
from arignote.tools.bench.harness import (
    Case,
    DetailedRow,
    Row,
    gloo_group,
    least_sent_bytes,
    measure,
    run_worker,
)

_WHAT = "a round of the benchmark"


def bench(options: dict[str, Any], settings: Settings, groups: ProcessGroups) -> Iterator[Row]:
    """Benchmark each all-reduce method at each tensor size in `options["elements"]`."""
    comm = groups.workers
    with gloo_group(comm) if "gloo" in options["vs"] else nullcontext():
        for elements in options["elements"]:
            exchanges = [open_exchange(name, comm) for name in options["exchanges"]]
            source = torch.randn(elements)
            cases = [
                _exchange(name, exchange, source)
                for name, exchange in zip(options["exchanges"], exchanges, strict=True)
            ]
            cases += [_peer(peer, source.clone(), comm) for peer in options["vs"]]
            cases.append(_copy(source))
            for row in measure(f"{elements:,} elements", cases, comm, options["seconds"]):
                yield DetailedRow(**vars(row), details={"elements": elements})
            for exchange in exchanges:
                exchange.close()


def _exchange(name: str, exchange: Exchange, source: torch.Tensor) -> Case:
    vector = exchange.route.allocate(source.numel(), source.dtype, source.device)
    vector.copy_(source)
    # Treat the vector as a square weight and a bias, since some codecs compress matrices.
    side = math.isqrt(source.numel())
    shapes = [torch.Size((side, side)), torch.Size((source.numel() - side**2,))]
    exchange.prepare([vector], [shapes])
    return Case(
        f"auto ({exchange.name})" if name == AUTO else exchange.name,
        lambda: exchange.mean_(vector, what=_WHAT, synchronized=True),
        # A codec's speed may depend on the values, so start from the same ones each time.
        prepare=None if exchange.codec.lossless else lambda: vector.copy_(source),
        chosen=exchange.name if name == AUTO else None,
    )


def _peer(name: str, vector: torch.Tensor, comm: Communicator) -> Case:
    """Return a baseline benchmark case that averages `vector` with plain MPI or Gloo."""

    def gloo_mean() -> None:
        dist.all_reduce(vector)
        vector.mul_(1 / comm.size)

    mean = RawMean(vector) if name == "mpi" else gloo_mean
    sent = least_sent_bytes(vector.numel(), comm.size)

    def run() -> int:
        mean()
        return sent

    return Case(name, run, peer=True)


def _copy(source: torch.Tensor) -> Case:
    target = torch.empty_like(source)

    def run() -> None:
        target.copy_(source)

    return Case("copy", run, peer=True)


if __name__ == "__main__":
    run_worker(bench)
