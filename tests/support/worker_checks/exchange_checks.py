"""Conformance checks for the all-reduce algorithms and codecs on CPUs, run by mpi_checks.py."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable
from dataclasses import replace

import torch

from arignote.comm.base import Communicator
from arignote.config.registry import CODECS, ROUTES
from arignote.exchange.codecs.fp32 import FP32
from arignote.exchange.exchange import Exchange, open_exchange
from arignote.exchange.vector_messages import random_partners, sendrecv

SIZES = (1, 4096, 300_007)
"""Vector sizes: too small to split, one `asa` chunk, and several chunks for each of 4 workers."""
CPU = torch.device("cpu")
BOUNDS = {"fp16": 0.002, "bf16": 0.02, "int8": 0.02}


def on_hosts(comm: Communicator, names: str) -> Communicator:
    """Return a copy of `comm` with fake host names, given as one character per rank."""
    pretended = comm.split(0)
    pretended.peers = tuple(replace(p, host=names[p.rank]) for p in pretended.peers)
    return pretended


def same_bits(comm: Communicator, vector: torch.Tensor) -> bool:
    digest = hashlib.sha256(vector.numpy().tobytes()).hexdigest()
    return len(set(comm.allgather_object(digest, "a comparison"))) == 1


def check_mean(comm: Communicator, make: Callable[[], Exchange]) -> None:
    """Check repeated weighted and unweighted averaging, in exchange-owned and external buffers."""
    n = comm.size
    total = n * (n + 1) / 2
    weight = n * (comm.rank + 1) / total
    for elements in SIZES:
        exchange = make()
        if exchange.codec.name == "powersgd" and elements == 1:
            continue  # It refuses vectors without a matrix to make smaller.
        base = (torch.arange(elements) % 97).float()
        vectors = [exchange.route.allocate(elements, torch.float32, CPU), torch.empty(elements)]
        side = math.isqrt(elements)
        shapes = [torch.Size([side, side]), torch.Size([elements - side**2])]
        exchange.prepare(vectors, [shapes, shapes])
        for vector in vectors * 2:
            vector.copy_(base + comm.rank)
            comm.synchronize("a check")
            exchange.mean_(vector, weight=weight, what="a check")
            assert same_bits(comm, vector)
            error = (vector - base - sum((r + 1) * r for r in range(n)) / total).abs().max()
            if exchange.codec.lossless:
                assert error < 1e-4
            elif exchange.codec.name in BOUNDS:
                assert error <= BOUNDS[exchange.codec.name] * (97 + n) * 2
        exchange.route.close()


def check_swaps(comm: Communicator) -> None:
    holder = list(range(comm.size))
    vector = torch.full((300_007,), float(comm.rank))
    for number in range(4):
        partners = random_partners(comm.size, number)
        codec = FP32()
        vector, _ = sendrecv(vector, partners[comm.rank], comm, codec, "a check")
        holder = [holder[partner] for partner in partners]
        assert torch.equal(vector, torch.full_like(vector, float(holder[comm.rank])))


def check_all(comm: Communicator) -> int:
    """Check the combinations of all-reduce algorithm and codec, and return how many were run."""
    layouts = {2: ["ab"], 3: ["aab", "abc"], 4: ["aabb", "aaab", "abab"]}[comm.size]
    hosts = [on_hosts(comm, names) for names in layouts]
    count = 0
    for route in ("allreduce", "asa", "shm", "hier"):
        codecs = ROUTES.load(route).codecs
        places = [comm, *hosts] if route == "hier" else [comm]
        for codec in CODECS:
            lossless = codec.name == "fp32"
            # Three workers are enough for the lossy codecs.
            if (codec.name not in codecs and codecs != ("*",)) or not (lossless or comm.size == 3):
                continue
            for place in places if lossless else places[-1:]:
                name = f"{route}:{codec.name}"
                check_mean(place, lambda place=place, name=name: open_exchange(name, place))
                count += 1
    check_swaps(comm)
    return count
