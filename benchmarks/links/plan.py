"""The tasks, bandwidths, methods and seeds of the bandwidth benchmark, and its list of runs.

A stored result is used only if its settings match a run that is listed here.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

RESULTS = Path(__file__).parents[2] / "docs/benchmarks/links.jsonl"
Result = dict[str, Any]


@dataclass(frozen=True)
class Task:
    """A model from `train.py` and its hyperparameters for two workers.

    With more workers, the same global batch is split among them.
    """

    name: str
    batch: int
    """The samples of one worker in a step."""
    steps: int
    learning_rate: float
    weights: int
    step_seconds: float
    """The step time on the machine that measured the task, used to convert R into a bandwidth."""
    bucket_share: float
    """The part of the gradients that fills a bucket; 0 leaves DDP's default."""
    decays: bool = True
    """Whether the learning rate falls to zero after its warm-up, or stays constant."""


# The learning rates are conventions: nanoGPT's for characters, about 0.1 for 256 images, and a
# usual one for fine-tuning. A bucket is the same part of the model as DDP's 25 MB are of GPT-2 and
# ResNet-50.
GPT = Task("gpt", 8, 660, 1e-3, 1_829_441, 0.32, 25 / 498)
CNN = Task("cnn", 48, 400, 0.04, 1_886_122, 0.3, 25 / 102)
DISTILGPT2 = Task("distilgpt2", 2, 40, 1e-4, 81_912_576, 1.7, 0)
CONSTANT_GPT = replace(GPT, steps=330, decays=False)
"""The GPT of the end-to-end runs, with a constant learning rate."""
BRIEF_GPT = replace(GPT, steps=60)
"""A short run from scratch, in which a delay of a few steps is a larger part of the training."""
TIMED_GPT = replace(GPT, step_seconds=0.21)
"""The task of all runs whose speed is compared. On another machine, set this step time to the
result of `sizes/gpt`, which keeps R the same."""

SEEDS = (0, 1, 2)
CURVE_ROUNDS = {0.2: 7, 1: 7, 3: 5, 10: 5, 30: 5, 100: 5}
"""The rounds for each R. On fast links the methods are close, so they need more."""
FAR = 10
"""From this R on, a network counts as slow."""
LOOPBACK = 0
"""This R stands for no link: the workers share a host."""

ONE = "one"
"""One idle machine accumulates the batches of both workers."""
HALF = "half"
"""One idle machine takes a separate step for each worker's batch."""
COPY = "copy"
"""The no-communication baseline: both hosts train independently."""
DDP, FP16, POWERSGD = OF_TORCH = "ddp", "fp16", "powersgd"
QSGD, TRICKLE, AUTO = RULES = "qsgd", "trickle", "auto"
STAYING = "auto-own-optimizer"
"""`auto` in a script with its own optimizer class, which cannot switch to `trickle`."""
RULE_OF = {rule: rule for rule in RULES} | {STAYING: AUTO}
"""The rule of each method that uses Arignote."""
WARMED_UP = "powersgd with its warm-up"
WARM_UP = 0.1
"""Torch advises that PowerSGD sends whole gradients for this part of the steps."""
CHOSEN = {2: "trickle:one_in=15,delay=1", 4: "trickle:one_in=15,delay=1"}
CHOSEN[8] = "trickle:one_in=42,delay=1"
"""The settings that `auto` chooses at R = 10, by number of hosts.

With fixed options, the result of `trickle` does not depend on the bandwidth.
"""
FEWEST_BITS, FAST = "qsgd:bits=4", 0.2
"""The 4-bit result does not depend on bandwidth, but `qsgd` needs two hosts, which use this R."""
SPARSE = "trickle:one_in=127,delay=2"
"""The sparsest updates that `trickle` chooses without a warning."""
IN_TURNS = "turns"
"""The method name of a throughput run, which interleaves `CURVE_METHODS`."""
CURVE_METHODS = (HALF, COPY, *OF_TORCH, *RULE_OF)
"""Speedups are relative to `HALF`, which trains on one host while the other host is idle."""

WHOLE_GPT = replace(TIMED_GPT, steps=330)
SMALL_BATCH_GPT = replace(TIMED_GPT, batch=GPT.batch // 2)
"""With this task, two hosts take the same steps that `HALF` takes with `WHOLE_GPT`."""
WHOLE_RATIO = 4
"""The nominal R of the end-to-end runs. On a slower link, DDP's runs would take hours."""
CHECKPOINT_STEPS = 10
"""This divides the steps, so that the last checkpoint has the final weights."""
LOSS_TOLERANCE = 0.01
"""A checkpoint reaches DDP's loss if it is at most this fraction above it for the same seed."""
CANDIDATES = {
    f"{POWERSGD}:rank={rank},warm_up={percent}": (rank, percent)
    for rank in (4, 16, 32)
    for percent in (2, 10)
}
"""The PowerSGD settings to try. The first to reach DDP's loss wins, or else the lowest loss."""
TUNED = "powersgd:rank=16,warm_up=2"
"""The winner of the trial."""
TRIAL_GPT, TRIAL_RATIO = replace(GPT, steps=330), 3
"""The trial ran on another machine, where these settings gave an R of about 4."""

ROUND_SEEDS = range(5)
"""The part `rounds` repeats the end-to-end job with one machine, the no-communication baseline,
`auto` and tuned PowerSGD. Each round has its own seed."""
ROUND_GPT = replace(WHOLE_GPT, step_seconds=0.48)
"""The rounds ran on a slower machine. Its step time, from `sizes/gpt`, keeps R the same."""

PARTS = "sizes", "curve", "whole", "trial", "rounds", "loss"
SIZES, CURVE, WHOLE, TRIAL, ROUNDS, LOSS = PARTS
SIZES_STEPS = 12
ALL_EVALUATE, FIRST_EVALUATES = "all evaluate", "rank 0 evaluates"
"""The parts of `benchmarks/evaluation.py`, whose runs evaluate after every `EVALUATION_STEPS`."""
EVALUATION_STEPS = 50


@dataclass(frozen=True)
class Run:
    """The settings of one benchmark run, which produces one line of the results file."""

    part: str
    task: Task
    method: str
    ratio: float = LOOPBACK
    """R: the time to send the fp32 gradients over the link, divided by the step time."""
    seed: int = 0
    rounds: int = 0
    workers: int = 2

    @property
    def name(self) -> str:
        """The run's path-like name. A prefix of it selects runs on the command line."""
        task = self.task.name + ("" if self.task.decays else "-constant")
        task += f"-{self.task.steps}" if self.part == LOSS else ""
        task += "-small-batch" if self.task == SMALL_BATCH_GPT else ""
        method = self.method + (f"-of-{self.workers}" if self.workers != 2 else "")
        return f"{self.part}/{task}/{self.ratio:g}/{method}/{self.seed}"

    @property
    def is_whole(self) -> bool:
        """Whether the run is timed end to end, including startup."""
        return self.part in (WHOLE, TRIAL, ROUNDS)

    @property
    def mbit(self) -> float:
        """The link's bandwidth in Mbit/s, rounded to two significant digits."""
        return float(f"{32e-6 * self.task.weights / self.task.step_seconds / self.ratio:.2g}")

    def to_json(self) -> str:
        """Return the settings for a worker's command line."""
        return json.dumps(asdict(self))

    @staticmethod
    def of(settings: dict[str, Any]) -> Run:
        """Return the run whose settings were read from JSON."""
        return Run(**settings | {"task": Task(**settings["task"])})


def whole_run(method: str, seed: int, part: str = WHOLE) -> Run:
    """Return the run that measures a method's end-to-end time."""
    return Run(part, ROUND_GPT if part == ROUNDS else WHOLE_GPT, method, WHOLE_RATIO, seed)


def target_run(run: Run) -> Run:
    """Return the run whose final loss is the target of an end-to-end run."""
    # One machine has the same loss as DDP.
    return whole_run(ONE, run.seed, ROUNDS) if run.part == ROUNDS else whole_run(DDP, run.seed)


def small_batch_runs(seed: int) -> tuple[Run, Run]:
    """Return the single-machine run and the two-host run with half the global batch size."""
    return whole_run(HALF, seed), Run(WHOLE, SMALL_BATCH_GPT, AUTO, WHOLE_RATIO, seed)


def loss_runs() -> list[Run]:
    """Return the first seed's run for each row of the loss table."""
    found = []
    for task in (GPT, CONSTANT_GPT, BRIEF_GPT, CNN, DISTILGPT2):
        found += [Run(LOSS, task, DDP), Run(LOSS, task, CHOSEN[2])]
        if task == GPT:
            found.insert(-1, Run(LOSS, GPT, FEWEST_BITS, FAST))
            found += [Run(LOSS, GPT, CHOSEN[workers], workers=workers) for workers in (4, 8)]
            found += [Run(LOSS, GPT, SPARSE)]
    return found


def shorter_run(task: Task) -> Run:
    """Return DDP's run with fewer steps, whose loss converts a loss difference into extra steps."""
    return Run(LOSS, replace(task, steps=task.steps * 3 // 4), DDP)


def runs() -> list[Run]:
    """Return all planned runs in order. Runs whose times are compared are adjacent."""
    found = [Run(SIZES, task, HALF) for task in (TIMED_GPT, CNN, DISTILGPT2)]
    found += [Run(CURVE, TIMED_GPT, IN_TURNS, r, rounds=n) for r, n in CURVE_ROUNDS.items()]
    # DDP comes first, because it sets the target of its seed.
    for seed in SEEDS:
        found += [whole_run(method, seed) for method in (DDP, FP16, TUNED, ONE, AUTO, STAYING)]
        found += small_batch_runs(seed)
    found += [Run(TRIAL, TRIAL_GPT, method, TRIAL_RATIO) for method in CANDIDATES]
    for seed in ROUND_SEEDS:
        # One machine comes first, because it sets the target of its seed. The others alternate.
        others = (COPY, AUTO, TUNED)[:: -1 if seed % 2 else 1]
        found += [whole_run(method, seed, ROUNDS) for method in (ONE, *others)]
    # The CNN's accuracy is too noisy to be converted into steps.
    shorter = [shorter_run(task) for task in (GPT, CONSTANT_GPT, BRIEF_GPT, DISTILGPT2)]
    return found + [replace(run, seed=seed) for run in (*loss_runs(), *shorter) for seed in SEEDS]


def measured(path: Path) -> dict[Run, Result]:
    """Return the latest result in `path` for each planned run, in the planned order."""
    lines = path.read_text().splitlines() if path.exists() else []
    found = {Run.of(result["run"]): result for result in map(json.loads, lines)}
    return {run: found[run] for run in runs() if run in found}


_BYTES = {DDP: 1.05, FP16: 0.53, POWERSGD: 0.035, QSGD: 0.14}
"""The fraction of the fp32 gradient bytes that a step waits for; used only to plan run lengths."""


def expected_step(run: Run, method: str) -> float:
    """Return a rough estimate of the step time in seconds."""
    return run.task.step_seconds * max(1.2, 0.5 + run.ratio * _BYTES.get(method, 0))


class Turns(NamedTuple):
    """The numbers of warm-up steps, rounds and timed steps for one method at one bandwidth."""

    warm_up: int
    """The steps before the first round. A rule makes further ones until it has chosen."""
    rounds: int
    lead_in: int
    """The steps of each turn before its clock starts."""
    steps: int


def turns_of(run: Run, method: str) -> Turns:
    """Return how many steps to time for `method`. Network-bound methods need only a few."""
    if method in (TRICKLE, AUTO, STAYING):
        # After a pause no message is on its way, so the first steps could not wait for one.
        return Turns(2, run.rounds, 3, 8)
    seconds = expected_step(run, method)
    if seconds < 1:
        return Turns(2, run.rounds, 1, min(max(round(1.5 / seconds), 2), 6))
    # DDP's first step has one bucket, which hardly matters beside so long a wait.
    warm_up = 0 if method in (DDP, FP16) and seconds > 2 else 2
    return Turns(warm_up, min(run.rounds, 3 if seconds < 10 else 2), 0, 1)


def expected_seconds(run: Run) -> float:
    """Return a rough estimate of a run's duration in seconds."""
    task = run.task
    start = 25 if task.name == DISTILGPT2.name else 10
    if run.part == SIZES:
        return start / 2 + SIZES_STEPS * task.step_seconds
    # A rule chooses in about five steps on a slow link, and in about thirteen on a fast one.
    choice = max(5 * expected_step(run, QSGD), 13 * task.step_seconds)
    if run.method == IN_TURNS:
        seconds = 2 * start + 2 * choice
        for method in CURVE_METHODS:
            one = turns_of(run, method)
            steps = one.warm_up + one.rounds * (one.lead_in + one.steps)
            seconds += steps * expected_step(run, method)
        return seconds
    step = 2 * task.step_seconds if run.method in (ONE, HALF) else expected_step(run, run.method)
    step *= 1 + run.workers // 8
    return start + 10 + task.steps * step + (choice if run.method == AUTO else 0)
