"""Collectives through host memory, whose inputs another stream than the default one computes."""

import torch
import torch.distributed as dist

from arignote.base.accelerator import SideStream
from common import report

dist.init_process_group("arignote")
RANK, SIZE = dist.get_rank(), dist.get_world_size()
# Workers that share a GPU get no NCCL.
DEVICE = torch.device("cuda", 0)
side, results = SideStream(DEVICE), {}


def outputs(device="cpu"):
    return [torch.zeros(1, device=device) for _ in range(SIZE)]


CALLS = {
    "gather": lambda out, x: dist.gather(x, None if RANK else out, 0, async_op=True),
    "all_gather": lambda out, x: dist.all_gather(out, x, async_op=True),
    "all_to_all": lambda out, x: dist.all_to_all(out, [x] * SIZE, async_op=True),
    "scatter": lambda out, x: dist.scatter(out[0], [x] * SIZE if RANK else None, 1, async_op=True),
    "reduce_scatter": lambda out, x: dist.reduce_scatter(out[0], [x] * SIZE, async_op=True),
}
for name, call in CALLS.items():
    found, values = outputs(DEVICE if name == "gather" else "cpu"), torch.zeros(1, device=DEVICE)
    side.follow()
    with side.inside():
        call(found, values.add_(RANK + 1)).wait()
        values.zero_()
        results[name] = [float(one) for one in found]
    side.join()
report(RANK, results)
dist.destroy_process_group()
