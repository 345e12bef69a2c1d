"""The jobs of the GPU benchmark, and the file that stores their results."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]

type Result = dict[str, Any]

ONE, NONE, PLAIN = "one", "none", "plain"
"""The baselines: one worker, two workers that do not communicate, and a loop without Arignote."""
AUTO = "auto"
FIXED = "gpt2-fixed"
"""GPT-2 with a subclass of AdamW, with which `auto` cannot switch to `trickle`."""
RATES = "1gbit", "10gbit"
BACKENDS = "nccl", "gloo"
PEERS = "ddp", "fp16", "powersgd:4", "powersgd:16"
STEPS = {
    # The steps before `auto` has settled, and the timed steps.
    "gpt2": (50, 60),
    FIXED: (40, 30),
    "resnet50": (50, 60),
    "bert": (80, 90),
    "qwen": (24, 12),
    "qwen-lora": (24, 15),
}
LOSS_STEPS = 600
SHORTER_STEPS = 300, 450
"""One worker also trains for these steps, to show how many steps a given loss takes."""
BATCHES = {"alexnet": 128, "googlenet": 32}
"""The models of the Theano-MPI paper, with its batch size per worker."""
EXCHANGES = "allreduce", "asa", "asa:fp16"


@dataclass(frozen=True)
class Job:
    """One training run.

    Args:
        part: `speed`, `loss` or `paper`.
        method: a baseline, a peer, or one of Arignote's rules or exchanges.
        rate: the bandwidth between the two hosts, or empty if there is one host.
        backend: the backend that a peer uses.
        is_light: whether worker 1 gets a tiny batch, so that worker 0 has the GPU to itself.
        warm: the number of steps before the timed `steps`.
    """

    part: str
    task: str
    method: str
    warm: int
    steps: int
    rate: str = ""
    backend: str = ""
    is_light: bool = False
    seed: int = 0

    @property
    def name(self) -> str:
        """The name under which the job is selected and stored."""
        words = [self.part, self.task, self.rate, self.method, self.backend]
        words += ["light"] * self.is_light + [f"seed={self.seed}"] * bool(self.seed)
        words += [f"steps={self.warm + self.steps}"] * (self.part == "loss")
        return "/".join(filter(None, words))

    @property
    def is_peer(self) -> bool:
        """Whether plain torchrun launches the job."""
        return self.method in (NONE, *PEERS)

    @property
    def is_network_bound(self) -> bool:
        """Whether the job leaves the GPU almost idle, so that several such jobs may share it."""
        return self.method in ("ddp", "fp16") and (self.rate, self.backend) == ("1gbit", "gloo")


def _speed_jobs() -> Iterator[Job]:
    for task, (warm, steps) in STEPS.items():
        for is_light in False, True:
            for rate in RATES:
                yield Job("speed", task, AUTO, warm, steps, rate, is_light=is_light)
        if task == FIXED:
            continue  # Its baselines and peers are those of GPT-2.
        yield Job("speed", task, ONE, 5, steps)
        yield Job("speed", task, NONE, 5, steps, RATES[-1], "gloo")
        for rate in RATES:
            for peer in PEERS:
                # DDP rebuilds its buckets in its second step, and PowerSGD starts after that.
                lengths = (3, max(steps // 5, 3)) if "powersgd" in peer else (2, 3)
                for backend in BACKENDS:
                    yield Job("speed", task, peer, *lengths, rate, backend)


def _loss_jobs() -> Iterator[Job]:
    one = Job("loss", "gpt2", ONE, 0, LOSS_STEPS)
    yield from (one, replace(one, seed=1))
    yield from (replace(one, steps=steps) for steps in SHORTER_STEPS)
    yield from (replace(one, method=AUTO, rate=rate) for rate in RATES)
    yield replace(one, task=FIXED, method=AUTO, rate=RATES[0])
    # The bandwidth does not affect what PowerSGD computes.
    for peer in PEERS[2:]:
        yield replace(one, method=peer, rate="100gbit", backend="nccl")


def _paper_jobs() -> Iterator[Job]:
    for task in BATCHES:
        for method in PLAIN, ONE, "easgd":
            yield Job("paper", task, method, 60, 60)
        for method in EXCHANGES:
            yield Job("paper", task, method, 12, 12)


JOBS = {job.name: job for job in (*_speed_jobs(), *_loss_jobs(), *_paper_jobs())}


def stored(path: Path) -> dict[str, Result]:
    """Return the latest result of each job in a file of results."""
    results = map(json.loads, path.read_text().splitlines())
    return {result["job"]: result for result in results}
