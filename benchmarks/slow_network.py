"""How much sooner than DistributedDataParallel do we reach its accuracy across a slow network?

    python benchmarks/slow_network.py PREPARED_CIFAR10 OUT [--only-steps]

Synchronous rules compute the same weights on any network, so the time has two factors that are
measured apart: the steps to the target, on one host, and the seconds of a step, on emulated hosts.
That saves the hours that DDP would wait for the slowest link. Finished runs in OUT are kept.
"""

from __future__ import annotations

import argparse
import math
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from statistics import median

import numpy as np

from arignote.config.spec import Spec
from arignote.data.base import Batch, Dataset, open_data
from arignote.data.sharding import Indices
from arignote.launch.series import one_fork_server, train
from arignote.recorder.events import read_events
from arignote.recorder.summary import read_summary

PART, TEST_IMAGES, BATCH_SIZE = 3200, 2000, 32
PARTS, MOST_PARTS = 5, 10
"""The target is DDP's accuracy after `PARTS`; a run that has not reached it goes on."""
SEEDS, WORKERS, LINKS = (0, 1, 2), (2, 4), ("100mbit", "1gbit")
RATES = {"cifar10-alexnet": (0.005, 0.01, 0.02), "cifar10-cnn": (0.01, 0.02, 0.04)}
METHODS = {
    "ddp": ("--rule", "arignote.bench.ddp:DDP"),
    "powersgd": ("--rule", "bsp", "--exchange", "asa:powersgd"),
    "int8": ("--rule", "bsp", "--exchange", "asa:int8"),
}
TRIED = {"cifar10-alexnet": ("ddp", "powersgd"), "cifar10-cnn": tuple(METHODS)}
SETTINGS = (
    *("schedule.name=constant", "schedule.milestones=[]", "schedule.scaling=none"),
    *("schedule.warmup=from-zero", "schedule.warmup_epochs=1", "train.augment=none"),
    *("launch.threads=1", "launch.bind=false", "launch.restarts=0", "loading.loaders=0"),
    *("checkpoint.every_epochs=0", "checkpoint.keep_last=1", "checkpoint.keep_best=false"),
    "train.timeout_seconds=3600",
)
NETLAB = Path(__file__).parents[1] / "scripts" / "netlab"


class Parts(Dataset):
    """CIFAR-10 whose every epoch is another part of the training images, to validate more often."""

    train_size, validation_size = PART, TEST_IMAGES

    def __init__(self, whole: Dataset) -> None:
        self._whole = whole
        self.classes, self.sample_shape = whole.classes, whole.sample_shape

    @classmethod
    def open(cls, spec: Spec, *, augment: str) -> Dataset:
        return cls(open_data(f"prepared:{spec.arguments[0]}", augment))

    def train_batch(self, indices: Indices, *, seed: int, epoch: int) -> Batch:
        order = np.random.default_rng(seed).permutation(self._whole.train_size)
        return self._whole.train_batch(order[epoch * PART + indices], seed=seed, epoch=0)

    def validation_batch(self, indices: Indices) -> Batch:
        return self._whole.validation_batch(indices * (self._whole.validation_size // TEST_IMAGES))


@dataclass
class Row:
    """The runs of one method with one model and number of workers."""

    model: str
    workers: int
    method: str
    data: Path
    out: Path
    variables: Mapping[str, str]

    def arguments(self, rate: float, seed: int) -> list[str]:
        """For `arignote train`."""
        return [
            *(self.model, *METHODS[self.method], f"--data={__file__}:Parts:{self.data}"),
            *(f"--workers={self.workers}", f"--batch-size={BATCH_SIZE}"),
            *(f"--lr={rate}", f"--seed={seed}", *(f"--set={setting}" for setting in SETTINGS)),
        ]

    def accuracies(self, rate: float, seed: int, parts: int = PARTS) -> list[float]:
        """The test accuracy after each of so many parts."""
        folder = self.out / f"{self.model}-n{self.workers}-{self.method}-lr{rate}-seed{seed}"
        summary = read_summary(folder)
        if summary is None or summary.epochs < parts:
            more = [f"--epochs={parts}", "--auto-resume"]
            train([*self.arguments(rate, seed), *more], folder, self.variables)
        return [e["accuracy"] for e in read_events(folder) if e["event"] == "validation"][:parts]

    def best_rate(self) -> float:
        """The learning rate with the best accuracy for the first seed."""
        return max(RATES[self.model], key=lambda rate: max(self.accuracies(rate, SEEDS[0])))

    def steps_to(self, target: float, seed: int) -> float:
        """Steps until the first validation that reaches `target`; infinite if none does."""
        for parts in range(PARTS, MOST_PARTS + 1):
            for done, accuracy in enumerate(self.accuracies(self.best_rate(), seed, parts), 1):
                if accuracy >= target:
                    return done * PART // (BATCH_SIZE * self.workers)
        return math.inf

    def step_seconds(self, link: str) -> float:
        """The mean time of a step with one worker on each emulated host, without the first two."""
        folder = self.out / f"{self.model}-n{self.workers}-{self.method}-{link}"
        if read_summary(folder) is None:
            hosts = ",".join(f"h{host}:1" for host in range(self.workers))
            slow = (self.model, self.method, link) == ("cifar10-alexnet", "ddp", "100mbit")
            command = [
                *(str(NETLAB), str(self.workers), link, "--", sys.executable, "-m", "arignote"),
                *("train", *self.arguments(self.best_rate(), SEEDS[0]), f"--hosts={hosts}"),
                *(f"--steps={7 if slow else 25}", f"--out={folder}", "--auto-resume"),
                *("--set=train.validate_every_epochs=0", "--set=recorder.every_seconds=1e-9"),
            ]
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        ends = [event["time"] for event in read_events(folder) if event["event"] == "step"]
        return float(np.diff(ends[1:]).mean())


def write_row(*cells: object) -> None:
    """Print a row of a Markdown table."""
    sys.stdout.write(f"| {' | '.join(map(str, cells))} |\n")
    sys.stdout.flush()


def main() -> None:
    """Train what is missing, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("out", type=Path)
    parser.add_argument("--only-steps", action="store_true", help="Do not emulate hosts.")
    given = parser.parse_args()
    links = () if given.only_steps else LINKS
    timed = [heading for link in links for heading in (f"{link}: step", "to the target", "sooner")]
    headings = ["model", "n", "target", "method", "learning rate", "steps by seed", *timed]
    write_row(*headings)
    write_row(*["---"] * len(headings))
    with one_fork_server() as variables:
        for model, workers in product(RATES, WORKERS):
            rows = [Row(model, workers, m, given.data, given.out, variables) for m in TRIED[model]]
            ddp = rows[0]
            target = median(max(ddp.accuracies(ddp.best_rate(), seed)) for seed in SEEDS)
            ddp_seconds: dict[str, float] = {}
            for row in rows:
                steps = [row.steps_to(target, seed) for seed in SEEDS]
                cells = [row.method, row.best_rate(), ", ".join(map(str, steps))]
                for link in links:
                    step = row.step_seconds(link)
                    seconds = step * median(steps)
                    sooner = ddp_seconds.setdefault(link, seconds) / seconds
                    cells += [f"{step * 1e3:,.0f} ms", f"{seconds:.1f} s", f"{sooner:.2f} x"]
                write_row(model, workers, f"{target:.1%}", *cells)


if __name__ == "__main__":
    main()
