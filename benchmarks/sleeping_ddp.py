"""A plain DDP script that sleeps in each step to emulate a host waiting for its GPU.

    torchrun ... benchmarks/sleeping_ddp.py SECONDS STEPS [--fp16] [--bucket-mb MB]

Two cores can thus emulate eight hosts. The gradients and the optimizer are real. Worker 0 prints
when each step has ended.
"""

from __future__ import annotations

import argparse
import json
import logging
import sys
import time
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

LAYERS = 12


class Model(nn.Module):
    """Linear layers that sleep for a third of `seconds` in forward and the rest in backward."""

    def __init__(self, width: int, seconds: float) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(width, width, bias=False) for _ in range(LAYERS))
        self._nap_seconds = seconds / LAYERS / 3

    def forward(self, values: Tensor) -> Tensor:
        """Run the layers, with hooks that delay each layer's gradient in the backward pass."""
        for layer in self.layers:
            time.sleep(self._nap_seconds)
            change = layer(values)
            change.register_hook(partial(_sleep, 2 * self._nap_seconds))
            values = values + change.tanh() / LAYERS
        return values


def _sleep(seconds: float, _gradient: Tensor) -> None:
    time.sleep(seconds)


def main() -> None:
    """Train, and print the seconds from the loop's beginning to the end of each step."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seconds", type=float)
    parser.add_argument("steps", type=int)
    parser.add_argument("--width", type=int, default=256)
    parser.add_argument("--bucket-mb", type=float)
    parser.add_argument("--fp16", action="store_true")
    options = parser.parse_args()
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    module = Model(options.width, options.seconds)
    model = nn.parallel.DistributedDataParallel(module, bucket_cap_mb=options.bucket_mb)
    logging.getLogger("arignote").setLevel(logging.INFO)  # This shows the amounts of trickle.
    if options.fp16:
        model.register_comm_hook(None, fp16_compress_hook)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    torch.manual_seed(1 + dist.get_rank())
    dist.barrier()
    begun = time.perf_counter()
    ends = []
    for _ in range(options.steps):
        inputs = torch.randn(2, options.width)
        nn.functional.mse_loss(model(inputs), inputs.roll(1, 1)).backward()
        optimizer.step()
        optimizer.zero_grad()
        ends.append(round(time.perf_counter() - begun, 4))
    dist.barrier()
    if dist.get_rank() == 0:
        sys.stdout.write(f"ends {json.dumps(ends)}\n")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
