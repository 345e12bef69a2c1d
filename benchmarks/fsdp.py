"""Compare Arignote's rules under FSDP with plain FSDP, hybrid sharding and `trickle` under DDP.

    python benchmarks/fsdp.py bytes TEXT    # bytes and memory on 2 x 2 workers
    python benchmarks/fsdp.py time TEXT     # the step on 2 x 1 workers; it needs an idle machine

TEXT is Tiny Shakespeare. It needs root (`scripts/netlab`) and transformers.

With fixed options, the bytes do not depend on the link, so a few steps suffice. They are those of
the first host's interface after the first step, and the memory is worker 0's largest resident size
during the steps.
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

SCRIPT = Path(__file__).with_name("fsdp_trainer.py")
MBIT = 100
FAST_MBIT = 5000
WARM_UP_STEPS = 6
DENSE = "trickle:one_in=15,delay=1"
_VARIABLES = "OMP_NUM_THREADS=1", "GLIBC_TUNABLES=glibc.malloc.hugetlb=1", "HF_HUB_OFFLINE=1"
"""Huge pages reduce the page faults for new tensors, which a GPU's allocator does not have."""


def run(text: str, wrapper: str, steps: int, per_host: int, rule: str = "") -> dict[str, Any]:
    """Run `fsdp_trainer.py` on two emulated hosts and return its measurements."""
    files = ["*.json", "*.txt", "*.safetensors"]
    model = snapshot_download("distilbert/distilgpt2", allow_patterns=files)
    script = [str(SCRIPT), model, os.path.realpath(text), wrapper, str(steps)]
    # With this policy, gloo's threads do not take the cores from workers that share them.
    python = ["chrt", "-b", "0", "env", *_VARIABLES, f"ARIGNOTE_RULE={rule}", sys.executable]
    torchrun = ["env", "GLOO_SOCKET_IFNAME=eth0", *python, "-m", "torch.distributed.run"]
    torchrun += ["--nnodes=2", "--master-addr=h0", f"--nproc-per-node={per_host}"]
    first, second = (shlex.join([*torchrun, f"--node-rank={n}", *script]) for n in (0, 1))
    both = f"ssh h1 {shlex.quote(second)} & {first}; wait $!"
    rate = f"{MBIT if rule else FAST_MBIT}mbit"
    command = [sys.executable, str(NETLAB), "2", rate, "--", "sh", "-ec", both]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise click.ClickException(f"{shlex.join(command)} failed:\n{done.stderr}")
    line = next(line for line in done.stdout.splitlines() if line.startswith('{"times"'))
    said = [one for one in done.stderr.splitlines() if one.startswith("arignote")]
    click.echo("\n".join([f"{wrapper} {rule}: {line}", *said]), err=True)
    return json.loads(line)


def per_step(readings: list[float]) -> float:
    """Return the mean difference between consecutive readings."""
    return (readings[-1] - readings[0]) / (len(readings) - 1)


@click.group()
def main() -> None:
    """Benchmark FSDP and print the results as a Markdown table."""


@main.command("bytes")
@click.argument("text")
def echo_bytes(text: str) -> None:
    """Print the bytes sent per step and the peak memory of each method."""
    sides = {"plain FSDP": run(text, "fsdp", 3, 2), "hybrid sharding": run(text, "hybrid", 3, 2)}
    sides["`qsgd:bits=4`"] = run(text, "fsdp", 3, 2, "qsgd:bits=4")
    sides[f"`{DENSE}`"] = run(text, "fsdp", 12, 2, DENSE)
    link = f"calculated s at {MBIT} Mbit/s"
    echo_headings("method", "MB sent in a step", link, "peak memory, MB")
    for name, found in sides.items():
        sent = per_step(found["bytes"]) / 1e6
        cells = f"{sent:,.1f}", f"{8 * sent / MBIT:.1f}", f"{found['peak'] / 1e6:,.0f}"
        echo_row(name, *cells)


@main.command("time")
@click.argument("text")
@click.option("--turns", default=3)
@click.option("--steps", default=10, help="The timed steps of a turn.")
def echo_time(text: str, turns: int, steps: int) -> None:
    """Print the median step time of `trickle` under FSDP and DDP, from interleaved runs."""

    def seconds(wrapper: str) -> float:
        times = run(text, wrapper, WARM_UP_STEPS + steps, 1, "trickle")["times"]
        return per_step(times[WARM_UP_STEPS - 1 :])

    pairs = [(seconds("fsdp"), seconds("ddp")) for _ in range(turns)]
    ratios = sorted(sharded / whole for sharded, whole in pairs)
    echo_headings("step under FSDP, ms", "under DDP, ms", "ratio")
    medians = (f"{1e3 * median(side):,.0f}" for side in zip(*pairs, strict=True))
    echo_row(*medians, f"{median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})")


if __name__ == "__main__":
    main()
