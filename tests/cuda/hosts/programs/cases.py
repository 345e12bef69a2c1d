"""Train the cases in NAME.json one after the other, since a start costs more than all of them."""

import gc
import json
import os
import sys
from pathlib import Path

import cuda_stand_in
import loops
import task
import torch
import torch.distributed as dist


def run(loop, rule="", delay_ms=0, width=67, steps=6, alike_steps=0):
    if rule:
        os.environ["ARIGNOTE_RULE"] = rule
    model, data = task.Net(width), task.samples(steps, alike_steps)
    inputs = set()
    model.head.register_forward_pre_hook(lambda _, x: inputs.add((str(x[0].device), len(x[0]))))
    with cuda_stand_in.delay(delay_ms):
        getattr(loops, loop)(model, data)
    [(device, batch)] = inputs
    assert device == f"cuda:{os.environ['LOCAL_RANK']}", device
    return task.judge(model, width, data) | {"batch": batch, "backend": dist.get_backend()}


torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
name = sys.argv[1]
for case in json.loads(Path(f"{name}.json").read_text()):
    print("case", case, flush=True)
    result = run(**case)
    with Path(f"{name}-{dist.get_rank()}.jsonl").open("a") as file:
        print(json.dumps(result), file=file)
    gc.collect()
dist.barrier()
dist.destroy_process_group()
