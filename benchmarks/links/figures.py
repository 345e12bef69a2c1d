"""The figures that the tables, the goals and the chart share, from the raw results alone."""

from __future__ import annotations

from dataclasses import dataclass
from statistics import mean, median

from links import plan
from links.plan import Result, Run, Task

Results = dict[Run, Result]
TASK_TITLES = {"gpt": "GPT", "cnn": "CNN", "distilgpt2": "distilgpt2"}
TITLES = {plan.DDP: "DDP", plan.FP16: "fp16 hook", plan.POWERSGD: "PowerSGD"}
TITLES |= {rule: f"`{rule}`" for rule in plan.RULES}


@dataclass(frozen=True)
class Link:
    """A point of the curve."""

    run: Run
    result: Result

    def seconds(self, method: str) -> list[float]:
        """Return the step of each round: that of the slower host, but the mean of two copies."""
        of_both = mean if method == plan.COPY else max
        return [of_both(hosts) for hosts in self.result["methods"][method]["step_seconds"]]

    def over(self, method: str, other: str = plan.COPY) -> list[float]:
        """Return the samples a second over those of `other`, for each round that both have made."""
        samples = 2 if other == plan.COPY else 1
        pairs = zip(self.seconds(method), self.seconds(other), strict=False)
        return [samples * theirs / own for own, theirs in pairs]

    @property
    def ratio(self) -> float:
        """R, with the step that was measured on this link."""
        line_seconds = 32e-6 * self.run.task.weights / self.run.mbit
        return line_seconds / median(self.seconds(plan.COPY))

    @property
    def over_best_of_torch(self) -> list[float]:
        """The speeds of `auto` over the method of torch beside which it does worst."""
        return min((self.over(plan.AUTO, other) for other in plan.OF_TORCH), key=median)


def links_of(results: Results, task: Task) -> list[Link]:
    """Return the measured links of a task's curve."""
    found = results.items()
    return [Link(run, one) for run, one in found if run.part == plan.CURVE and run.task == task]


def by_seed(results: Results, task: Task, method: str, ratio: float) -> dict[int, Result]:
    """Return the runs of one kind that have trained to the end."""
    return {
        run.seed: result
        for run, result in results.items()
        if (run.task, run.method, run.ratio) == (task, method, ratio) and "loss" in result
    }


def score_of(result: Result) -> float:
    """Return the accuracy if the task has one, and otherwise the loss."""
    return result.get("accuracy", result["loss"])


def beside_ddp(results: Results, task: Task, method: str, ratio: float) -> list[float]:
    """Return the difference from DDP for each seed: in points of accuracy, or in % of the loss."""
    ddp = by_seed(results, task, plan.DDP, plan.LOOPBACK)
    return [
        own["accuracy"] - ddp[seed]["accuracy"]
        if "accuracy" in own
        else 100 * (own["loss"] / ddp[seed]["loss"] - 1)
        for seed, own in by_seed(results, task, method, ratio).items()
        if seed in ddp
    ]


def unit_of(task: Task) -> str:
    """Return the unit of `beside_ddp`."""
    return "points" if task == plan.CNN else "%"


def whole_over(results: Results, method: str, ratio: float, other: str) -> list[float]:
    """Return how many times as fast each whole run is as that of `other` on one host.

    A run is compared with that of its own seed, which is nearest in time, if there is one.
    """
    theirs = by_seed(results, plan.GPT, other, plan.LOOPBACK)
    if not theirs:
        return []
    first = next(iter(theirs.values()))
    return [
        theirs.get(seed, first)["last_step_ended"] / own["last_step_ended"]
        for seed, own in by_seed(results, plan.GPT, method, ratio).items()
    ]
