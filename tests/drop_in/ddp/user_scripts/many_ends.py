"""Trains and ends again and again, with two new workers on this host each time.

Its arguments are the number of the host, and that of the runs.
"""

import sys
from datetime import timedelta

import torch
import torch.distributed as dist
import torch.multiprocessing as mp


def train(local_rank, host, run):
    rank = 2 * host + local_rank
    address = f"tcp://h0:{29500 + run}"
    dist.init_process_group("gloo", address, timedelta(seconds=280), 4, rank)
    own_host, _ = dist.new_subgroups(2)
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1000, 800))
    optimizer = torch.optim.AdamW(model.parameters())
    torch.manual_seed(rank)
    for _ in range(5):
        optimizer.zero_grad()
        model(torch.randn(4, 1000)).square().mean().backward()
        optimizer.step()
    # Each of these is reported to the other host, so the goodbyes of host 0 are queued.
    for _ in range(200 if host == 0 else 0):
        dist.all_reduce(torch.ones(1), group=own_host)
    dist.destroy_process_group()


if __name__ == "__main__":
    host, runs = map(int, sys.argv[1:])
    # The forked workers then need not import what an optimizer uses.
    torch.optim.SGD([torch.zeros(1)])

    for run in range(runs):
        mp.start_processes(train, (host, run), nprocs=2, start_method="fork")
        print(f"host {host} has ended run {run}")
