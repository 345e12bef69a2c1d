"""Measure what a second machine gives on a slow link, with each method, for `four_tasks.py`.

    python benchmarks/second_machine.py DATA runs/second-machine

DATA is the folder that `four_tasks.py` describes. The results of all runs are kept in the second
folder, so an interrupted study goes on where it was. It takes some hours on two cores, and needs
root (`scripts/netlab`), transformers, peft and torchft.

Losses come from runs on this host, where `trickle` uses the compression ratio that it has chosen in
a first run at 10 Mbit/s. Times come from two emulated hosts. A peer that would need more than
`LONGEST_SECONDS` for one exchange is not timed: its time is calculated from its bytes, which favors
it.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import socket
import subprocess
import sys
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import mean
from typing import Any

import click
from unchanged_script import NETLAB, echo_headings, echo_row

SCRIPT = Path(__file__).with_name("four_tasks.py")
SEEDS, LINKS_MBIT, ROUND_TRIP = (0, 1, 2), (10, 100), "50ms"
OUTER_MOMENTUM, WARM_UP_STEPS, LONGEST_SECONDS = 0.6, 2, 20
ONE, DDP, TRICKLE = "one machine", "DDP", "`trickle`"
POWERSGD, DILOCO, TORCHFT = "DDP, PowerSGD", "`diloco`", "torchft's DiLoCo"
IN_HOSTS = "`bsp/trickle`"
METHODS = ONE, DDP, TRICKLE, IN_HOSTS, DILOCO, POWERSGD, TORCHFT
UNSETTLED_STEPS = 6
"""In the first steps, `trickle` compiles its pass and chooses its compression ratio."""
Result = dict[str, Any]


@dataclass(frozen=True)
class Task:
    """A task of `four_tasks.py`, and its settings."""

    name: str
    steps: int
    rates: tuple[float, ...]
    """DDP tries these, and all methods use its best one."""
    period: int
    """Of both kinds of DiLoCo."""
    model: str = ""
    workers: int = 2


TASKS = {
    "distilgpt2": Task("distilgpt2", 32, (1e-4, 2e-4, 4e-4), 8, "distilbert/distilgpt2"),
    "distilgpt2, LoRA": Task("lora", 32, (3e-3, 1e-2, 3e-2), 8, "distilbert/distilgpt2"),
    "ResNet-18": Task("resnet18", 128, (0.008, 0.02, 0.05), 16, "timm/resnet18.a1_in1k"),
    "gpt-nano": Task("gpt-nano", 384, (4e-3, 8e-3, 1.6e-2), 16),
    "gpt-nano, 4 workers": Task("gpt-nano", 384, (2e-3, 4e-3, 8e-3), 16, workers=4),
}


def with_torchrun(script: list[str], workers: int, is_across: bool) -> list[str]:
    """Return the command that starts `script` with torchrun, on this host or on two."""
    # A peer may lie outside the environment, and ssh passes no variable on.
    path = f"PYTHONPATH={os.environ.get('PYTHONPATH', '')}"
    run = ["env", path, "OMP_NUM_THREADS=1", sys.executable, "-m", "torch.distributed.run"]
    if is_across:
        run = ["env", "GLOO_SOCKET_IFNAME=eth0", *run, "--nnodes=2", "--master-addr=h0"]
        first, second = (shlex.join([*run, f"--node-rank={rank}", *script]) for rank in range(2))
        return ["sh", "-ec", f"ssh h1 {shlex.quote(second)} & {first}; wait $!"]
    with socket.create_server(("127.0.0.1", 0)) as unused:
        address = "--master-addr=127.0.0.1", f"--master-port={unused.getsockname()[1]}"
    return ["env", "GLOO_SOCKET_IFNAME=lo", *run, f"--nproc-per-node={workers}", *address, *script]


def with_rule(script: list[str], rule: str, workers: int, is_across: bool) -> list[str]:
    """Return the command that starts `script` with one of our rules."""
    where = f"--hosts=h0:{workers // 2},h1:{workers // 2}" if is_across else f"-n{workers}"
    # Emulated hosts share their cores, so both would bind their worker to the same one.
    settings = "--set=launch.threads=1", "--set=launch.bind=false"
    return [sys.executable, "-m", "arignote", "run", f"--rule={rule}", where, *settings, *script]


@dataclass
class Study:
    """Makes each run once, and remembers its result."""

    data: Path
    folder: Path

    def run(
        self,
        task: Task,
        method: str,
        rate: float,
        seed: int,
        *,
        mbit: int | None = None,
        **how: Any,
    ) -> Result:
        """Return the result of a run: with `mbit` a timed one, and across hosts unless it is 0."""
        steps, rule = how.get("steps", task.steps), how.get("rule", "trickle")
        workers = 1 if method == ONE else task.workers
        # A time does not depend on the rate.
        kind = f"{rate} {seed} {steps}" if mbit is None else f"{steps} timed {mbit}"
        label = rule if method in (TRICKLE, IN_HOSTS) else method
        name = f"{task.name} {workers} {label} {kind}"
        path = self.folder / (re.sub(r"[^\w.=-]+", "_", name) + ".json")
        if not path.exists():
            script = [str(SCRIPT), task.name, str(self.data), str(steps), str(rate), str(seed)]
            if mbit is not None:
                script.append("--validations=0")
            if method == IN_HOSTS:
                mbit = LINKS_MBIT[0]  # On one host, all workers would be one sender.
            command = self._command(task, method, rule, script, bool(mbit))
            if mbit:
                link = "2", f"{mbit}mbit", f"--delay={ROUND_TRIP}"
                command = [sys.executable, str(NETLAB), *link, "--", *command]
            click.echo(name, err=True)
            path.write_text(json.dumps(_result_of(command)))
        result: Result = json.loads(path.read_text())
        return result

    def _command(
        self, task: Task, method: str, rule: str, script: list[str], is_across: bool
    ) -> list[str]:
        if task.model:
            from huggingface_hub import snapshot_download

            files = ["*.json", "*.txt", "*.safetensors"]
            script = [*script, f"--model={snapshot_download(task.model, allow_patterns=files)}"]
        if method == DILOCO:
            rule = f"diloco:period={task.period},outer_momentum={OUTER_MOMENTUM}"
        if method in (DILOCO, TRICKLE, IN_HOSTS):
            return with_rule(script, rule, task.workers, is_across)
        outer = f"--period={task.period}", f"--outer-momentum={OUTER_MOMENTUM}"
        peer = {POWERSGD: ["--peer=powersgd"], TORCHFT: ["--peer=torchft", *outer]}.get(method, [])
        if method == ONE:
            return ["env", "OMP_NUM_THREADS=1", sys.executable, *script]
        return with_torchrun([*script, *peer], task.workers, is_across)

    def best_rate(self, task: Task) -> float:
        """Return the learning rate with which DDP ends at the lowest loss."""

        def loss(rate: float, seeds: tuple[int, ...]) -> float:
            return mean(last(self.run(task, DDP, rate, seed))["loss"] for seed in seeds)

        best = sorted(task.rates, key=lambda rate: loss(rate, SEEDS[:1]))
        # From scratch, one seed says little about a rate near the limit.
        return best[0] if task.model else min(best[:2], key=lambda rate: loss(rate, SEEDS))

    def whole_run(self, task: Task, method: str, mbit: int) -> Result:
        """Return a timed run of all steps, of one machine or of `trickle`."""
        rule = self.chosen_rule(task, TRICKLE) if mbit == LINKS_MBIT[0] else "trickle"
        return self.run(task, method, task.rates[1], SEEDS[0], mbit=mbit, rule=rule)

    def step_seconds(self, task: Task, method: str, mbit: int) -> tuple[float, bool]:
        """Return the time of a step, and whether it was measured."""
        rate, seed = task.rates[1], SEEDS[0]
        if method in (ONE, TRICKLE):
            run, alone = self.whole_run(task, method, mbit), self.whole_run(task, ONE, 0)
            return mean(run["seconds"][UNSETTLED_STEPS:]) / slowdown(run, alone), True
        period = task.period if method in (DILOCO, TORCHFT) else 1
        line = 8e-6 * self.run(task, DDP, rate, seed)["bytes"] / mbit
        if line > LONGEST_SECONDS and method != POWERSGD:
            alone = self.step_seconds(task, ONE, 0)[0]
            return (max(alone, line) if method == DDP else alone + line / period), False
        stretch = 3 if method in (DDP, POWERSGD) else task.period
        # Short steps cost little, so they get more chances to meet a fast moment.
        steps = WARM_UP_STEPS + stretch * (1 if task.model else 4)
        return fastest(self.run(task, method, rate, seed, mbit=mbit, steps=steps), stretch), True

    def chosen_rule(self, task: Task, method: str) -> str:
        """Return `trickle` or `bsp/trickle`, with the options chosen by two hosts at 10 Mbit/s."""
        pair = next(one for one in TASKS.values() if one.name == task.name)
        first = self.run(pair, TRICKLE, pair.rates[1], SEEDS[0], mbit=LINKS_MBIT[0])
        one_in, delay = first["choice"]
        if method == IN_HOSTS:
            return f"bsp/trickle:one_in={one_in},delay={delay}"
        # Each worker sends to all others, so more of them must send less.
        return f"trickle:one_in={one_in * (task.workers - 1)},delay={delay}"


def _result_of(command: list[str]) -> Result:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise click.ClickException(f"{shlex.join(command)} failed:\n{done.stderr}")
    lines = (line for line in done.stdout.splitlines() if line.startswith('{"seconds"'))
    choices = re.findall(r"trickle:one_in=(\d+),delay=(\d+)", done.stdout + done.stderr)
    return {**json.loads(next(lines)), "choice": [int(n) for n in choices[-1]] if choices else []}


def fastest(result: Result, steps: int) -> float:
    """Return the mean step in the fastest stretch of so many, since the machine's speed drifts."""
    seconds = result["seconds"][WARM_UP_STEPS:]
    return min(mean(seconds[first : first + steps]) for first in range(len(seconds) - steps + 1))


def slowdown(result: Result, other: Result) -> float:
    """Return how much slower the machine was than in another run, by the same forward passes."""
    own, theirs = (mean(run["forward_seconds"][UNSETTLED_STEPS:]) for run in (result, other))
    return own / theirs


def last(result: Result) -> dict[str, float]:
    """Return the scores at the end of a run."""
    scores: dict[str, float] = [*result["scores"].values()][-1]
    return scores


def steps_to(loss: float, results: list[Result]) -> float | None:
    """Return the steps after which the mean loss of the seeds reaches `loss`, by interpolation."""
    curve = [
        (int(step), mean(result["scores"][step]["loss"] for result in results))
        for step in results[0]["scores"]
    ]
    if curve[0][1] <= loss:
        return curve[0][0]
    for (early, high), (late, low) in pairwise(curve):
        if low <= loss:
            return early + (late - early) * (high - loss) / (high - low)
    return None


def quality(results: list[Result], of_ddp: list[Result]) -> list[str]:
    """Return the cells with the score of each seed, and with their distance from DDP's."""
    name = "accuracy" if "accuracy" in last(results[0]) else "loss"
    own, theirs = ([last(result)[name] for result in runs] for runs in (results, of_ddp))
    ours, ddp = mean(own), mean(theirs)
    if name == "accuracy":
        return [", ".join(f"{score:.1f}" for score in own) + " %", f"{ours - ddp:+.1f} points"]
    return [", ".join(f"{score:.3f}" for score in own), f"{100 * (ours / ddp - 1):+.1f} %"]


def echo_task(study: Study, title: str) -> None:
    """Print the rows of one task."""
    task = TASKS[title]
    rate, results = study.best_rate(task), {}
    for method in METHODS:
        if method != IN_HOSTS or task.workers > 2:
            rule = study.chosen_rule(task, method)
            results[method] = [study.run(task, method, rate, seed, rule=rule) for seed in SEEDS]
    goal = mean(last(one)["loss"] for one in results[ONE])
    for method, runs in results.items():
        speeds, times = ["", ""], ["", ""]
        # Two cores cannot time four workers.
        if task.workers == 2 and method != ONE:
            for column, mbit in enumerate(LINKS_MBIT):
                alone = study.step_seconds(task, ONE, 0)[0]
                seconds, is_measured = study.step_seconds(task, method, mbit)
                speeds[column] = f"{'' if is_measured else '≤ '}{2 * alone / seconds:.2f}"
                steps = steps_to(goal, runs)
                part = f"{steps * seconds / (task.steps * alone):.2f}" if steps else ""
                times[column] = f"{'' if is_measured else '≥ '}{part}" if steps else "never"
        first = f"{title}, rate {rate:g}" if method == ONE else ""
        name = f"`{study.chosen_rule(task, method)}`" if method in (TRICKLE, IN_HOSTS) else method
        echo_row(first, name, *quality(runs, results[DDP]), *speeds, *times)


@click.command()
@click.argument("data", type=click.Path(path_type=Path, resolve_path=True))
@click.argument("folder", type=click.Path(path_type=Path))
def main(data: Path, folder: Path) -> None:
    """Print quality, speed over one machine's, and the time to one machine's loss over its own."""
    folder.mkdir(parents=True, exist_ok=True)
    study = Study(data, folder)
    links = [f"{what}, {mbit} Mbit/s" for what in ("speed", "time") for mbit in LINKS_MBIT]
    echo_headings("task", "method", "loss or accuracy by seed", "beside DDP", *links)
    for title in TASKS:
        echo_task(study, title)
    click.echo()
    ours = f"`trickle` at {LINKS_MBIT[0]} Mbit/s, s"
    echo_headings("a whole run", "one machine, s", ours, "speed", "time of its forward pass")
    for title, task in TASKS.items():
        if task.workers == 2:
            alone = study.whole_run(task, ONE, 0)
            run = study.whole_run(task, TRICKLE, LINKS_MBIT[0])
            one, two = sum(alone["seconds"]), sum(run["seconds"])
            ratios = 2 * one / two, slowdown(run, alone)
            echo_row(title, f"{one:.1f}", f"{two:.1f}", *(f"{ratio:.2f}" for ratio in ratios))


if __name__ == "__main__":
    main()
