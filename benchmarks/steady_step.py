"""Measure the CPU overhead of a steady-state `trickle` step, optionally against another checkout.

    python benchmarks/steady_step.py [OTHER_SRC] [--turns 3]

Two workers of an unchanged DDP script meet on loopback. Each alternates between blocks of steps
with the wrapper, and the same steps on a twin without it. A figure is the difference of their
processor times, as the median over the blocks and the workers.

    tensors   300 small tensors in 33 layers like Llama's, with fused AdamW. The forward pass only
              sums the weights, so that it adds little noise. The figure is the training thread's
              time without the kernel: a GPU would be idle for most of it.
    lora      the same, with 462 trained tensors among frozen modules.
    gpt       a small GPT. The figure is the time of all threads, with the kernel, beside DDP's.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from pathlib import Path
from statistics import median

RULE = "trickle:one_in=15,delay=1"
WARM_UP_STEPS = 70
BLOCKS = 8
STEPS = 16


def many_tensors(has_adapters):
    import torch
    from torch import nn

    def projection():
        dense = nn.Linear(16, 16, bias=False).requires_grad_(not has_adapters)
        if not has_adapters:
            return dense
        parts = {
            "dropout": nn.Identity(),
            "a": nn.Linear(16, 4, False),
            "b": nn.Linear(4, 16, False),
        }
        named = {name: nn.ModuleDict({"default": part}) for name, part in parts.items()}
        return nn.ModuleDict({"base": dense, "embedding": nn.ParameterDict(), **named})

    def norm():
        return nn.RMSNorm(16).requires_grad_(not has_adapters)

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = nn.ModuleList(
                nn.ModuleList([*(projection() for _ in range(7)), norm(), norm()])
                for _ in range(33)
            )
            self.ends = nn.ModuleList(norm() for _ in range(3))
            self.trained = [one for one in self.parameters() if one.requires_grad]

        def forward(self, batch):
            weights = torch.cat([one.view(-1) for one in self.trained])
            return (weights - batch.view(-1)[0]).square().mean()

    return Model()


def small_gpt():
    import torch
    from torch import nn

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.embedding = nn.Embedding(65, 64)
            layer = nn.TransformerEncoderLayer(64, 4, 256, 0.0, batch_first=True, norm_first=True)
            self.layers = nn.TransformerEncoder(layer, 4, enable_nested_tensor=False)
            self.head = nn.Linear(64, 65)

        def forward(self, batch):
            mask = torch.ones(32, 32, dtype=torch.bool).triu(1)
            states = self.layers(self.embedding(batch[:, :-1]), mask, is_causal=True)
            return nn.functional.cross_entropy(self.head(states).mT, batch[:, 1:])

    return Model()


def time_kernel():
    """Instrument the Numba kernel, and return a one-item list that accumulates its CPU time."""
    from arignote.rules.trickle.passes import with_numba

    total = [0.0]
    kernel = with_numba._one_pass

    def timed(*arguments):
        begun = time.thread_time()
        kernel(*arguments)
        total[0] += time.thread_time() - begun

    with_numba._one_pass = timed
    return total


def work(task):
    import torch
    import torch.distributed as dist

    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    kernel = time_kernel() if os.environ.get("ARIGNOTE_RULE") else [0.0]

    def stepper(wrap):
        torch.manual_seed(0)
        model = wrap(small_gpt() if task == "gpt" else many_tensors(task == "lora"))
        trained = [one for one in model.parameters() if one.requires_grad]
        optimizer = torch.optim.AdamW(trained, fused=True)
        generator = torch.Generator().manual_seed(dist.get_rank())

        def steps(count):
            begun = time.process_time(), time.thread_time() - kernel[0]
            for _ in range(count):
                optimizer.zero_grad()
                model(torch.randint(65, (2, 33), generator=generator)).backward()
                optimizer.step()
            ended = time.process_time(), time.thread_time() - kernel[0]
            return [1e3 * (end - start) / count for start, end in zip(begun, ended, strict=True)]

        steps(WARM_UP_STEPS)
        return steps

    wrapped = stepper(torch.nn.parallel.DistributedDataParallel)
    alone = stepper(lambda model: model)
    which = 0 if task == "gpt" else 1
    extra = [wrapped(STEPS)[which] - alone(STEPS)[which] for _ in range(BLOCKS)]
    sys.stdout.write(json.dumps(extra) + "\n")
    dist.destroy_process_group()


def measure(task, rule, source):
    variables = os.environ | {"ARIGNOTE_RULE": rule, "PYTHONPATH": str(source)}
    launch = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    command = [*launch, __file__, "--work", task]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(done.stderr)
    return median(one for line in done.stdout.splitlines() for one in json.loads(line))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("other", nargs="?", type=Path, help="the folder src of another checkout")
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--tasks", nargs="+", default=["tensors", "lora", "gpt"])
    parser.add_argument("--work", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.work:
        work(given.work)
        return
    own = Path(__file__).parents[1] / "src"
    for task in given.tasks:
        rows = {"trickle": (RULE, own)}
        if given.other:
            rows["trickle of the other source"] = RULE, given.other
        if task == "gpt":
            rows["DDP"] = "", own
        turns = [[measure(task, *row) for row in rows.values()] for _ in range(given.turns)]
        for name, times in zip(rows, zip(*turns, strict=True), strict=True):
            spread = f"{min(times):.2f} to {max(times):.2f}"
            sys.stdout.write(f"{task}, {name}: {median(times):.2f} ms ({spread})\n")


if __name__ == "__main__":
    main()
