"""A DDP script for two emulated hosts that varies its bandwidth and step time during training.

Each argument is a phase STEPS:MBIT:SECONDS. On the clock of trickle, a step takes exactly that
long, however busy the machine is. The transfers take their real time. With a fourth field, each
step ends with an all-reduce of the script.
"""

from __future__ import annotations

import socket
import subprocess
import sys
import time

import torch
import torch.distributed as dist

from arignote.rules.trickle import Trickle

WIDTH = 2000


def set_rate(mbit):
    """Limit this host's outgoing bandwidth to `mbit` Mbit/s, allowing only small bursts."""
    assert socket.gethostname() in ("h0", "h1"), "this script is only for the hosts of netlab"
    shaper = f"tbf rate {mbit}mbit burst 4000 limit 400000"
    subprocess.run(f"tc qdisc change dev eth0 root {shaper}".split(), check=True)


def main():
    slept = []
    Trickle._clock = staticmethod(lambda: sum(slept))
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(WIDTH, WIDTH))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    torch.manual_seed(dist.get_rank())
    for phase in sys.argv[1:]:
        steps, mbit, seconds, *reduces = phase.split(":")
        set_rate(mbit)
        begun = time.monotonic()
        for _ in range(int(steps)):
            optimizer.zero_grad()
            loss = model(torch.randn(1, WIDTH)).square().mean()
            loss.backward()
            time.sleep(float(seconds))
            slept.append(float(seconds))
            optimizer.step()
            if reduces:
                dist.all_reduce(loss.detach())
        if dist.get_rank() == 0:
            print(f"phase {phase} took {time.monotonic() - begun:.1f} s", flush=True)
    dist.destroy_process_group()


main()
