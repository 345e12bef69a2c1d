"""Measure what a second machine gives on a slow link, with each method, for `four_tasks.py`.

    python benchmarks/second_machine.py DATA runs/second-machine

DATA is the folder that `four_tasks.py` describes. The results of all runs are kept in the second
folder, so an interrupted study goes on where it was. It takes some hours on two cores, and needs
root (`scripts/netlab`), transformers, peft and torchft.

Losses come from runs on this host, where `trickle` sends the amount that it has chosen at
10 Mbit/s. Times come from two emulated hosts. A peer that would need more than `LONGEST_SECONDS`
for one exchange is not timed: its time is calculated from its bytes, which favors it.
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
METHODS = ONE, DDP, TRICKLE, DILOCO, POWERSGD, TORCHFT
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
    where = "--hosts=h0:1,h1:1" if is_across else f"-n{workers}"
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
        name = f"{task.name} {workers} {rule if method == TRICKLE else method} {kind}"
        path = self.folder / (re.sub(r"[^\w.=-]+", "_", name) + ".json")
        if not path.exists():
            script = [str(SCRIPT), task.name, str(self.data), str(steps), str(rate), str(seed)]
            if mbit is not None:
                script.append(f"--validations={int(steps == task.steps)}")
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
        if method in (DILOCO, TRICKLE):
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

    def whole_run(self, task: Task, method: str) -> Result:
        """Return a timed run of all steps, for `trickle` across the slower link."""
        mbit = 0 if method == ONE else LINKS_MBIT[0]
        return self.run(task, method, task.rates[1], SEEDS[0], mbit=mbit)

    def step_seconds(self, task: Task, method: str, mbit: int) -> tuple[float, bool]:
        """Return the time of a step, and whether it was measured."""
        rate, seed = task.rates[1], SEEDS[0]
        if method == ONE or (method, mbit) == (TRICKLE, LINKS_MBIT[0]):
            return fastest(self.whole_run(task, method), task.period), True
        period = task.period if method in (DILOCO, TORCHFT) else 1
        line = 8e-6 * self.run(task, DDP, rate, seed)["bytes"] / mbit
        if line > LONGEST_SECONDS and method not in (POWERSGD, TRICKLE):
            alone = self.step_seconds(task, ONE, 0)[0]
            return (max(alone, line) if method == DDP else alone + line / period), False
        stretch = 3 if method in (DDP, POWERSGD) else task.period
        # Short steps cost little, so they get more chances to meet a fast moment.
        steps = 2 + stretch * (1 if task.model else 4) + (task.period if method == TRICKLE else 0)
        return fastest(self.run(task, method, rate, seed, mbit=mbit, steps=steps), stretch), True

    def chosen_rule(self, task: Task) -> str:
        """Return `trickle` with the amount that it chooses on the slower link."""
        pair = next(one for one in TASKS.values() if one.name == task.name)
        one_in, delay = self.whole_run(pair, TRICKLE)["choice"]
        # Each worker sends to all others, so more of them must send less.
        fewer = 2 ** (task.workers - 2).bit_length()
        return f"trickle:one_in={one_in * fewer},delay={delay}"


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
    ours, ddp = mean(own), mean(theirs[: len(own)])
    if name == "accuracy":
        return [", ".join(f"{score:.1f}" for score in own) + " %", f"{ours - ddp:+.1f} points"]
    return [", ".join(f"{score:.3f}" for score in own), f"{100 * (ours / ddp - 1):+.1f} %"]


def echo_task(study: Study, title: str, seeds: int, peer_seeds: int) -> None:
    """Print the rows of one task."""
    task = TASKS[title]
    rate, rule = study.best_rate(task), study.chosen_rule(task)
    counts = {ONE: max(1, peer_seeds), DDP: seeds, TRICKLE: seeds}
    results = {}
    for method in METHODS:
        own_seeds = SEEDS[: counts.get(method, peer_seeds)]
        results[method] = [study.run(task, method, rate, seed, rule=rule) for seed in own_seeds]
    goal = mean(last(one)["loss"] for one in results[ONE])
    for method, runs in results.items():
        speeds, times = ["", ""], ["", ""]
        # Two cores cannot time four workers.
        for place, mbit in enumerate(LINKS_MBIT if task.workers == 2 and method != ONE else ()):
            alone = study.step_seconds(task, ONE, 0)[0]
            seconds, is_measured = study.step_seconds(task, method, mbit)
            speeds[place] = f"{'' if is_measured else '≤ '}{2 * alone / seconds:.2f}"
            if not runs:
                continue
            steps = steps_to(goal, runs[: counts[ONE]])
            part = f"{steps * seconds / (task.steps * alone):.2f}" if steps else ""
            times[place] = f"{'' if is_measured else '≥ '}{part}" if steps else "never"
        first = f"{title}, rate {rate:g}" if method == ONE else ""
        name = f"`{rule}`" if method == TRICKLE else method
        if runs or any(speeds):
            scores = quality(runs, results[DDP]) if runs else ["", ""]
            echo_row(first, name, *scores, *speeds, *times)


@click.command()
@click.argument("data", type=click.Path(path_type=Path, resolve_path=True))
@click.argument("folder", type=click.Path(path_type=Path))
@click.option("--seeds", default=3, help="For DDP and trickle.")
@click.option(
    "--peer-seeds", default=3, help="For the other methods; with 0, peers are only timed."
)
def main(data: Path, folder: Path, seeds: int, peer_seeds: int) -> None:
    """Print quality, speed over one machine's, and the time to one machine's loss over its own."""
    folder.mkdir(parents=True, exist_ok=True)
    study = Study(data, folder)
    links = [f"{what}, {mbit} Mbit/s" for what in ("speed", "time") for mbit in LINKS_MBIT]
    echo_headings("task", "method", "loss or accuracy by seed", "beside DDP", *links)
    for title in TASKS:
        echo_task(study, title, seeds, peer_seeds)
    click.echo()
    echo_headings(
        "a whole run", "one machine, s", f"`trickle` at {LINKS_MBIT[0]} Mbit/s, s", "speed"
    )
    for title, task in TASKS.items():
        if task.workers == 2:
            alone, ours = (sum(study.whole_run(task, one)["seconds"]) for one in (ONE, TRICKLE))
            echo_row(title, f"{alone:.1f}", f"{ours:.1f}", f"{2 * alone / ours:.2f}")


if __name__ == "__main__":
    main()
