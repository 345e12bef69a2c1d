"""Gradient caching: a hook of the loss embeds the pieces of a batch again, each with its own pass.

Each variant must give the gradient of one process. With the argument `attach`, it uses no DDP.
"""

import atexit
import copy
import gc
import itertools
import sys
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()


class Encoder(nn.Module):
    def __init__(self, checkpoints):
        super().__init__()
        self.table = nn.Embedding(50, 64)
        self.layer = nn.Linear(64, 256)
        self.unused = nn.Linear(4, 4)
        self.checkpoints = checkpoints

    def forward(self, tokens):
        rows = self.table(tokens)
        if self.checkpoints and torch.is_grad_enabled():
            return checkpoint(self.layer, rows, use_reentrant=True)
        return self.layer(rows)


def loss_of(rows):
    return nn.functional.cross_entropy(rows[:4] @ rows[4:].T / 100, torch.arange(4))


def cached_loss(model, tokens, synchronized):
    # The workers have different numbers of pieces, as with a budget of tokens.
    pieces = tokens.split(2 + rank)
    with torch.no_grad():
        rows = torch.cat([model(piece) for piece in pieces])
    loss = loss_of(rows.requires_grad_())
    loss.backward()

    def replay(factor):
        for number, (piece, cached) in enumerate(
            zip(pieces, rows.grad.split(2 + rank), strict=True)
        ):
            syncs = number in [one % len(pieces) for one in synchronized]
            with torch.enable_grad(), nullcontext() if syncs else model.no_sync():
                ((model(piece) * cached).sum() * factor).backward()

    result = loss.detach().requires_grad_()
    result.register_hook(replay)
    return result


def check(synchronized, batches, checkpoints):
    torch.manual_seed(0)
    alone = Encoder(checkpoints)
    model = copy.deepcopy(alone)
    optimizers = [torch.optim.SGD(one.parameters(), 0.1) for one in (model, alone)]
    if "attach" in sys.argv:
        import arignote

        model.no_sync = arignote.attach(model, optimizers[0]).no_sync
    else:
        model = DistributedDataParallel(model, find_unused_parameters=True)
    for _ in range(3):
        for number, tokens in enumerate(torch.randint(50, (batches, size, 8)), 1):
            with nullcontext() if number == batches else model.no_sync():
                cached_loss(model, tokens[rank], synchronized).backward()
            (sum(loss_of(alone(one)) for one in tokens) / size).backward()
        for ours, theirs in zip(model.parameters(), alone.parameters(), strict=True):
            torch.testing.assert_close(ours.grad, theirs.grad)
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()


gc.freeze()  # Each new wrapper collects the garbage.
atexit.register(gc.unfreeze)  # Triton would report its frozen objects as memory leaks.
# A static graph also synchronizes the first piece.
for variant in itertools.product(([-1], [0, -1]), (1, 2), (False, True)):
    check(*variant)
dist.destroy_process_group()
