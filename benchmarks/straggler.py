"""Measure how much one slow worker slows down a rule.

    arignote run -n 4 benchmarks/straggler.py bsp local-sgd easgd asgd adpsgd

Computation is emulated by sleeping, since workers may share cores; the rule and its exchange are
real. If the last of 4 workers is half as fast and all wait for each other in every step, they reach
at most 57 % of their combined speed.
"""

from __future__ import annotations

import time
from typing import Any

import click
import torch

import arignote
from arignote.config.rule_spec import RuleSpec


@click.command(help=__doc__.partition("\n")[0] if __doc__ else None)
@click.argument("rules", nargs=-1, required=True)
@click.option(
    "--slow", default=2.0, show_default=True, help="How many times slower the last worker is."
)
@click.option("--step-seconds", default=0.02, show_default=True, help="A step of the others.")
@click.option("--elements", default=100_000, show_default=True, help="Parameters of the model.")
@click.option("--seconds", default=8.0, show_default=True, help="For each rule.")
def main(rules: tuple[str, ...], **options: Any) -> None:
    arignote.print("| rule | total steps/s | fraction of ideal throughput |")
    arignote.print("|---|---|---|")
    for rule in rules:
        total, alone = measure(rule, **options)
        arignote.print(f"| `{rule}` | {total:.1f} | {100 * total / alone:.0f}% |")


def measure(
    rule: str, slow: float, step_seconds: float, elements: int, seconds: float
) -> tuple[float, float]:
    """Return the total steps per second of all workers, and the ideal rate with no overhead."""
    module = torch.nn.Linear(elements, 1, bias=False)
    optimizer = torch.optim.SGD(module.parameters(), lr=1e-4)
    replica = arignote.attach(module, optimizer, rule=rule)
    pace = step_seconds * (slow if replica.rank == replica.size - 1 else 1)
    inputs = torch.full((1, elements), 1.0 + replica.rank)

    def step(pause: float) -> None:
        optimizer.zero_grad()
        module(inputs).sum().backward()
        time.sleep(pause)
        optimizer.step()

    for _ in range(20):
        step(0.0)
    arignote.barrier()
    steps, begun = 0, time.perf_counter()
    if RuleSpec(rule).options.asynchronous:
        while time.perf_counter() - begun < seconds:
            step(pace)
            steps += 1
    else:
        steps = int(seconds / (slow * step_seconds))
        for _ in range(steps):
            step(pace)
    speed = steps / (time.perf_counter() - begun)
    replica.detach()
    return arignote.allreduce(speed, "sum"), arignote.allreduce(1 / pace, "sum")


if __name__ == "__main__":
    main()
