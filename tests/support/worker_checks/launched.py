"""A loop with `attach`, for any launcher: `launched.py MODE RULE[@EXCHANGE]...`.

Worker 0 prints the digest of the weights for each rule. The modes:

    plain            the launcher has started the workers
    killed           the loop saves, and the last worker is killed once under the first two rules
    spawn, fork      the script starts two workers with `mp.spawn`
    raises           as fork, and worker 1 raises an error
"""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import arignote
from arignote.engine.state_files import weights_sha256

MODE, *VARIANTS = sys.argv[1:]
SAVE_EVERY, KILLED_AT = 5, 13


def train(number, variant):
    rule, _, exchange = variant.partition("@")
    torch.manual_seed(0)
    inputs = torch.randn(96, 200)
    data = TensorDataset(inputs, inputs.sum(1, keepdim=True))
    model = nn.Sequential(nn.Linear(200, 200), nn.Dropout(0.1), nn.Tanh(), nn.Linear(200, 1))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    replica = arignote.attach(model, optimizer, rule=rule, exchange=exchange or "auto")
    loader = replica.shard(DataLoader(data, batch_size=4, shuffle=True))
    things = {"model": model, "optimizer": optimizer, "loader": loader}
    folder, death = f"run-{number}", Path(f"death-{number}")
    state = arignote.load(folder, **things) if MODE == "killed" else {}
    if state:
        arignote.print(f"resumed at step {replica.steps}", flush=True)
    for epoch in range(state.get("epoch", 0), 2):
        for inputs, targets in loader:
            optimizer.zero_grad()
            (model(inputs) - targets).square().mean().backward()
            optimizer.step()
            is_turn = replica.steps == KILLED_AT and replica.rank == replica.size - 1
            if MODE == "raises" and is_turn:
                raise ValueError("a fault of the script's own")
            if MODE == "killed" and replica.steps % SAVE_EVERY == 0:
                arignote.save(folder, **things, epoch=epoch)
            if MODE == "killed" and is_turn and number < 2 and not death.exists():
                death.touch()
                os.kill(os.getpid(), signal.SIGKILL)
    replica.detach()
    arignote.print(f"digest {variant} {weights_sha256(model.state_dict())}", flush=True)


def main(rank=None):
    if rank is not None:
        dist.init_process_group("gloo", rank=rank, world_size=2)
    for number, variant in enumerate(VARIANTS):
        train(number, variant)
    if rank is not None:
        dist.destroy_process_group()


if __name__ == "__main__":
    if MODE in ("plain", "killed"):
        main()
    else:
        method = "spawn" if MODE == "spawn" else "fork"
        torch.multiprocessing.start_processes(main, nprocs=2, start_method=method)
