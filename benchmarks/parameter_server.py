"""Measure the throughput of a parameter server: 1, 2, ... workers call push_pull continuously.

    arignote run -n 4 benchmarks/parameter_server.py                # in worker 0's memory
    arignote run -n 4 --servers 1 benchmarks/parameter_server.py    # on a rank of its own

A push_pull sends and receives n floats. If p workers call it every tau steps of T seconds, servers
with a throughput of b bytes per second are saturated when p * 8n = tau * T * b.
"""

from __future__ import annotations

import os
import time

import click
import torch

import arignote


@click.command(help=__doc__.partition("\n")[0] if __doc__ else None)
@click.option("--rule", default="easgd:period=1", show_default=True, help="Or asgd.")
@click.option("--elements", default=60_965_224, show_default=True, help="Default: AlexNet's.")
@click.option("--seconds", default=8.0, show_default=True, help="For each number of workers.")
def main(rule: str, elements: int, seconds: float) -> None:
    module = torch.nn.Linear(elements, 1, bias=False)
    optimizer = torch.optim.SGD(module.parameters(), lr=0.0)
    replica = arignote.attach(module, optimizer, rule=rule)
    module.weight.grad = torch.zeros_like(module.weight)
    optimizer.step()
    arignote.print("| the weights are | workers | GB/s in and out | a push_pull of worker 0 |")
    arignote.print("|---|---|---|---|")
    where = "on a server rank" if int(os.environ.get("ARIGNOTE_SERVERS", 0)) else "with worker 0"
    for count in range(1, replica.size + 1):
        arignote.barrier()
        steps, spent = 0, 0.0
        begun = time.perf_counter()
        while replica.rank < count and time.perf_counter() - begun < seconds:
            before = replica.recorder.seconds["comm"]
            optimizer.step()
            spent += replica.recorder.seconds["comm"] - before
            steps += 1
        rate = arignote.allreduce(8 * elements * steps / spent if steps else 0.0, "sum")
        milliseconds = spent / max(steps, 1) * 1e3
        arignote.print(f"| {where} | {count} | {rate / 1e9:.1f} | {milliseconds:.0f} ms |")


if __name__ == "__main__":
    main()
