"""The speed of qsgd beside DDP and its fp16 hook, on two emulated hosts.

    python benchmarks/qsgd_links.py [--rounds 14] [--steps 2] [LINK ...]

A GPT of 1.8 M weights takes 1,024 tokens in a step, so a pass over its weights is as small a part
of a step as on a GPU. One pair of workers has a wrapper for each method, and they take turns.
DDP and its hook get buckets as small as those that qsgd chooses, so that they overlap too.
A cell is the median and the range over the rounds. R is the time that the link needs for the
gradients, divided by that of a step.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import click
from unchanged_script import NETLAB, echo_headings, echo_row

MBIT = (10_000, 1000, 300, 100, 40)
RULES = {"32": "qsgd:bits=32", "8": "qsgd:bits=8", "4": "qsgd:bits=4", "qsgd": "qsgd"}
METHODS = ("alone", "DDP", "fp16", *RULES)
WIDTH, LENGTH, TOKENS = 192, 128, 128
SURVEY_STEPS = 14
"""By then, qsgd has chosen its bits."""


def build_gpt():
    from torch import nn
    from torch.nn import functional as F

    class Block(nn.Module):
        def __init__(self):
            super().__init__()
            self.attention = nn.Linear(WIDTH, 3 * WIDTH)
            self.mix = nn.Linear(WIDTH, WIDTH)
            self.dense = nn.Sequential(
                nn.Linear(WIDTH, 4 * WIDTH), nn.ReLU(), nn.Linear(4 * WIDTH, WIDTH)
            )

        def forward(self, x):
            heads = self.attention(F.layer_norm(x, [WIDTH])).unflatten(2, (9, -1)).transpose(1, 2)
            mixed = F.scaled_dot_product_attention(*heads.chunk(3, 1), is_causal=True)
            x = x + self.mix(mixed.transpose(1, 2).flatten(2))
            return x + self.dense(F.layer_norm(x, [WIDTH]))

    blocks = [Block() for _ in range(4)]
    ends = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, TOKENS)
    return nn.Sequential(nn.Embedding(TOKENS, WIDTH), *blocks, *ends)


def work(rounds, steps, result):
    """Be one of the two workers."""
    from unittest import mock

    import torch
    import torch.distributed as dist
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

    from arignote.ddp import with_qsgd
    from arignote.qsgd.hook import Hook

    torch.set_flush_denormal(True)
    dist.init_process_group("gloo")
    data = torch.Generator().manual_seed(dist.get_rank())

    def seconds_of(model, optimizer, count):
        dist.barrier()
        begun = time.perf_counter()
        for _ in range(count):
            rows = torch.randint(TOKENS, (8, LENGTH + 1), generator=data)
            optimizer.zero_grad()
            logits = model(rows[:, :-1]).flatten(0, 1)
            torch.nn.functional.cross_entropy(logits, rows[:, 1:].flatten()).backward()
            optimizer.step()
        return (time.perf_counter() - begun) / count

    hooks = []

    def build(method):
        torch.manual_seed(0)
        model = build_gpt()
        os.environ["ARIGNOTE_RULE"] = RULES.get(method, "qsgd")
        if method != "alone":
            model = torch.nn.parallel.DistributedDataParallel(model)
        if method == "fp16":
            model.register_comm_hook(None, fp16_compress_hook)
        pair = model, torch.optim.AdamW(model.parameters(), 1e-3, fused=True)
        hook_for = with_qsgd._Qsgd.hook_for

        def hook_of_method(*arguments):
            hooks.append(hook_for(*arguments) if method in RULES else None)
            return hooks[-1]

        with mock.patch.object(with_qsgd._Qsgd, "hook_for", hook_of_method):
            seconds_of(*pair, SURVEY_STEPS if method == "qsgd" else 2)
        return pair

    pairs = {method: build(method) for method in METHODS}
    own: Hook = hooks[-1].__self__
    rows = []
    for number in range(rounds):
        # Each round begins with another method.
        order = METHODS[number % len(METHODS) :] + METHODS[: number % len(METHODS)]
        row = {method: seconds_of(*pairs[method], steps) for method in order}
        rows.append(row | {"bits": own.choice.bits})
    if dist.get_rank() == 0:
        size = sum(one.nbytes for one in pairs["alone"][0].parameters())
        Path(result).write_text(json.dumps({"bytes": size, "rounds": rows}))
    dist.destroy_process_group()


def measure(mbit, rounds, steps):
    with TemporaryDirectory() as folder:
        result = Path(folder, "result.json")
        variables = "ARIGNOTE_RULE=qsgd MASTER_ADDR=h0 MASTER_PORT=29500 WORLD_SIZE=2"
        program = f"{sys.executable} {Path(__file__).resolve()} worker {rounds} {steps} {result}"
        command = f"{variables} OMP_NUM_THREADS=1 {program}"
        both = f"ssh h1 'RANK=1 {command}' & RANK=0 {command}; wait $!"
        rate = f"{mbit}mbit" if mbit % 1000 else f"{mbit // 1000}gbit"
        lab = [sys.executable, NETLAB, "2", rate, "--", "sh", "-ec", both]
        done = subprocess.run(lab, capture_output=True, text=True, check=False)
        if done.returncode:
            raise click.ClickException(done.stderr)
        return json.loads(result.read_text())


def cell(ratios):
    return f"{median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"


@click.command(help=__doc__)
@click.option("--rounds", default=14)
@click.option("--steps", default=2, help="The steps of each method in a round.")
@click.argument("links", nargs=-1, type=int)
def main(rounds, steps, links):
    speeds = "DDP", "fp16 hook", "`bits=32`", "`bits=8`", "`bits=4`", "`qsgd`"
    echo_headings("Mbit/s", "R", *speeds, "its bits", "over DDP", "over fp16", "over the best")
    for mbit in links or MBIT:
        found = measure(mbit, rounds, steps)
        rows = found["rounds"]

        def over(method, other, factor=1, rows=rows):
            return [factor * row[other] / row[method] for row in rows]

        step = median(row["alone"] for row in rows)
        best = max(METHODS[1:-1], key=lambda method: median(over(method, "qsgd")))
        echo_row(
            f"{mbit:,}",
            f"{found['bytes'] * 8e-6 / mbit / step:.2g}",
            *(cell(over(method, "alone", 2)) for method in METHODS[1:]),
            " and ".join(map(str, sorted({row["bits"] for row in rows}))),
            *(cell(over("qsgd", other)) for other in ("DDP", "fp16", best)),
        )


if __name__ == "__main__":
    work(*map(int, sys.argv[2:4]), sys.argv[4]) if sys.argv[1:2] == ["worker"] else main()
