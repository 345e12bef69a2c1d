"""Compare `auto` under DeepSpeed with plain DeepSpeed, one idle machine and the limit.

    python benchmarks/zero.py measure TEXT    # it needs an idle machine, and writes zero.jsonl
    python benchmarks/zero.py table

TEXT is Tiny Shakespeare. It needs root (`scripts/netlab`), DeepSpeed, transformers and peft.
docs/benchmarks/deepspeed.md explains the method.
"""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from pathlib import Path
from statistics import median
from typing import Any

import click
from huggingface_hub import snapshot_download
from unchanged_script import NETLAB, echo_headings, echo_row

SCRIPT = Path(__file__).with_name("zero_loop.py")
RESULTS = Path(__file__).parents[1] / "docs/benchmarks/zero.jsonl"
JOBS = {"full": "ZeRO-2, all weights", "lora": "ZeRO-3, LoRA"}
FAST_MBIT = 10_000
STEPS, UNSTEADY = 16, 11
"""The steps of a run whose loss counts, and the first ones, in which `auto` chooses the bits."""
SHORT, WARM_UP = 5, 2
"""The same for a run without a rule that is only timed."""
_VARIABLES = (
    *("OMP_NUM_THREADS=1", "GLIBC_TUNABLES=glibc.malloc.hugetlb=1", "HF_HUB_OFFLINE=1"),
    *("DS_ACCELERATOR=cpu", "TORCHDYNAMO_DISABLE=1", "GLOO_SOCKET_IFNAME=eth0"),
    *("LOCAL_RANK=0", "LOCAL_WORLD_SIZE=1", "MASTER_PORT=29500"),
    f"PYTHONPATH={sys.prefix}/deepspeed",  # `make setup` installs it there.
)


def run(script: list[str], hosts: int, *, rule: str = "", apart: bool = False) -> Any:
    """Return what the script finds, with one worker on each host; `apart`, each trains alone."""

    def worker(host: int) -> str:
        rank, size, master = (0, 1, host) if apart else (host, hosts, 0)
        place = f"RANK={rank}", f"WORLD_SIZE={size}", f"MASTER_ADDR=h{master}"
        variables = *_VARIABLES, *place, f"ARIGNOTE_RULE={rule}"
        return shlex.join(["env", *variables, sys.executable, *script])

    both = f"ssh h1 {shlex.quote(worker(1))} & {worker(0)}; wait $!" if hosts > 1 else worker(0)
    command = [sys.executable, str(NETLAB), "2", f"{FAST_MBIT // 1000}gbit", "--", "sh", "-ec", both]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise click.ClickException(f"{shlex.join(command)} failed:\n{done.stderr}")
    lines = [line for line in done.stdout.splitlines() if line.startswith('{"trained_bytes"')]
    said = [line for line in done.stderr.splitlines() if line.startswith("arignote")]
    slowest = max(map(json.loads, lines), key=lambda one: one["times"][-1] - one["times"][0])
    return slowest | {"said": said}


def per_step(found: dict[str, Any], key: str = "times") -> float:
    """Return the mean of the steady steps."""
    readings = found[key][(UNSTEADY if len(found[key]) == STEPS else WARM_UP) - 1 :]
    return (readings[-1] - readings[0]) / (len(readings) - 1)


@click.group()
def main() -> None:
    """Measure, or print the table."""


@main.command()
@click.argument("text")
@click.option("--turns", default=2)
@click.option("--results", default=RESULTS, type=Path)
def measure(text: str, turns: int, results: Path) -> None:
    """Run all sides in turns. Plain DeepSpeed runs only in the first turn, since it is slow."""
    files = ["*.json", "*.txt", "*.safetensors"]
    model = snapshot_download("distilbert/distilgpt2", allow_patterns=files)
    results.write_text("")

    def side(job: str, turn: int, name: str, hosts: int, *numbers: int, **options: Any) -> Any:
        script = [str(SCRIPT), model, os.path.realpath(text), job, *map(str, numbers)]
        found = {"job": job, "turn": turn, "side": name, "mbit": (*numbers, FAST_MBIT)[1]}
        found |= run(script, hosts, **options)
        with results.open("a") as file:
            file.write(f"{json.dumps(found)}\n")
        click.echo(f"{job}, turn {turn}, {name}: {per_step(found):.2f} s", err=True)
        return found

    for job in JOBS:
        for turn in range(turns):
            alone = side(job, turn, "alone", 1, SHORT)
            if not turn:
                mbit = round(8 * alone["trained_bytes"] / per_step(alone) / 1e6)
            side(job, turn, "limit", 2, SHORT, apart=True)
            side(job, turn, "auto", 2, STEPS, mbit, 0, rule="auto")
            if not turn:
                side(job, turn, "plain", 2, WARM_UP + 1, mbit, WARM_UP)
                side(job, turn, "plain on a fast link", 2, STEPS)


@main.command()
@click.option("--results", default=RESULTS, type=Path)
def table(results: Path) -> None:
    """Print the table in Markdown. Each ratio is the median of those within a turn."""
    rows = [json.loads(line) for line in results.read_text().splitlines()]
    speeds = "times one idle machine", "of the limit"
    echo_headings("job", "link, Mbit/s", "side", "step, s", *speeds, "MB sent in a step", "loss")
    for job, title in JOBS.items():
        runs = {(row["side"], row["turn"]): row for row in rows if row["job"] == job}
        mbit = f"{runs['auto', 0]['mbit']:,}"
        for side in ("alone", "limit", "plain", "auto"):
            own = {turn: per_step(row) for (name, turn), row in runs.items() if name == side}
            hosts = 1 if side == "alone" else 2
            gains = [hosts * per_step(runs["alone", turn]) / step for turn, step in own.items()]
            shares = [
                hosts / 2 * per_step(runs["limit", turn]) / step for turn, step in own.items()
            ]
            share = f"{median(shares):.2f}"
            if side == "auto":
                share += f" ({min(shares):.2f} to {max(shares):.2f})"
            plain = runs["plain on a fast link", 0]["loss"]
            losses = [runs["auto", turn]["loss"] for turn in own if side == "auto"]
            loss = ", ".join(f"{one:.4f} ({one / plain - 1:+.2%})" for one in losses)
            cells = f"{median(own.values()):.2f}", f"{median(gains):.2f}", share
            sent = f"{per_step(runs[side, 0], 'bytes') / 1e6:,.1f}"
            echo_row(title, mbit, side, *cells, sent, f"{plain:.4f}" if side == "plain" else loss)


if __name__ == "__main__":
    main()
