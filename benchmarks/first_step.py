"""Measure the time to the first and tenth step of a DDP script on two emulated hosts.

    python benchmarks/first_step.py [--starts 5] [--link 1gbit] [--beside FOLDER] [RULE ...]

DDP and the rules (auto and trickle by default) take turns. The seconds count from the start of
torchrun, for the slower worker; a cell is their median and range. The model is the GPT of
links/train.py with a small batch. A first round, which is not counted, fills the caches of Python
and Numba. --beside names the src folder of another version, whose rules are timed too. With --cold,
each start has an empty cache of Numba, as after an installation.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import click
from unchanged_script import NETLAB, echo_headings, echo_row

HERE = Path(__file__).resolve()
TOKENS = 128
MARKS = ("worker starts", "torch imported", "group made", "wrapped", "step 1", "step 10")


def work(folder):
    """Train for ten steps as one of the two workers, and save the startup timestamps."""
    marks = [time.time()]
    import torch
    import torch.distributed as dist
    from links.train import CONTEXT, Gpt

    marks.append(time.time())
    dist.init_process_group("gloo")
    marks.append(time.time())
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(Gpt(TOKENS))
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    marks.append(time.time())
    data = torch.Generator().manual_seed(dist.get_rank())
    for step in range(1, 11):
        rows = torch.randint(TOKENS, (1, CONTEXT + 1), generator=data)
        optimizer.zero_grad()
        logits = model(rows[:, :-1]).flatten(0, 1)
        torch.nn.functional.cross_entropy(logits, rows[:, 1:].flatten()).backward()
        optimizer.step()
        if step in (1, 10):
            marks.append(time.time())
    Path(folder, f"{dist.get_rank()}.json").write_text(json.dumps(marks))
    dist.barrier()
    dist.destroy_process_group()


def measure(link, variables, cold=False):
    """Launch one run, and return the seconds until each startup milestone in `MARKS`."""
    with TemporaryDirectory() as folder:
        variables += f" NUMBA_CACHE_DIR={folder}/numba" if cold else ""
        # ssh passes no variables on, and `env -i` lets the first host begin with the same ones.
        torchrun = f"env -i PATH=/usr/bin:/bin OMP_NUM_THREADS=1 {variables} {sys.executable}"
        torchrun += " -m torch.distributed.run --nnodes 2 --master-addr h0 --node-rank"
        first, second = (f"{torchrun} {rank} {HERE} worker {folder}" for rank in range(2))
        both = f"date +%s.%N > {folder}/begun; ssh h1 '{second}' & {first}; wait $!"
        lab = [sys.executable, NETLAB, "2", *link.split(), "--", "sh", "-ec"]
        done = subprocess.run([*lab, both], capture_output=True, text=True, check=False)
        if done.returncode:
            raise click.ClickException(done.stderr)
        begun = float(Path(folder, "begun").read_text())
        by_worker = [json.loads(Path(folder, f"{rank}.json").read_text()) for rank in range(2)]
        return [max(times) - begun for times in zip(*by_worker, strict=True)]


def cell(seconds):
    return f"{median(seconds):.1f} ({min(seconds):.1f} to {max(seconds):.1f})"


@click.command(help=__doc__)
@click.argument("rules", nargs=-1)
@click.option("--starts", default=5)
@click.option("--link", default="1gbit", help="The arguments of scripts/netlab after the hosts.")
@click.option("--beside", type=click.Path(exists=True, resolve_path=True))
@click.option("--warm", is_flag=True, help="Leave out the first round.")
@click.option("--cold", is_flag=True, help="Give each start an empty cache of Numba.")
def main(rules, starts, link, beside, warm, cold):
    methods = {"DDP": ""}
    for rule in rules or ("auto", "trickle"):
        methods[rule] = f"ARIGNOTE_RULE={rule}"
        if beside:
            methods[f"{rule}, beside"] = f"{methods[rule]} PYTHONPATH={beside}"
    for variables in () if warm else methods.values():
        measure(link, variables)
    results = {name: [] for name in methods}
    for _ in range(starts):
        for name, variables in methods.items():
            results[name].append(measure(link, variables, cold))
    echo_headings("seconds until", *MARKS)
    for name, rows in results.items():
        echo_row(name, *map(cell, zip(*rows, strict=True)))


if __name__ == "__main__":
    if sys.argv[1:2] == ["worker"]:
        work(sys.argv[2])
    else:
        main()
