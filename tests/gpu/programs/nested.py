"""A DDP script on simulated GPUs, which a launcher within the command starts."""

import json
import os
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2] / "support/helpers"))
import simulated_gpu

simulated_gpu.install()

import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402

device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
torch.cuda.set_device(device)
dist.init_process_group("nccl")
rank = dist.get_rank()
torch.manual_seed(rank)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1).to(device), [device.index])
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for _ in range(2):
    model(torch.randn(2, 4).to(device)).sum().backward()
    optimizer.step()
weight = model.module.weight
facts = {"device": str(weight.device), "weights": weight.detach().cpu().tolist()}
facts["visible"] = os.environ.get("CUDA_VISIBLE_DEVICES")
Path(f"{sys.argv[1]}-{rank}.json").write_text(json.dumps(facts))
dist.destroy_process_group()
