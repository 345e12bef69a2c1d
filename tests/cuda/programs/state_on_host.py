"""Train with trickle's state in each place, and print digests of the results on every worker.

state_on_host.py ddp|fsdp|attach DTYPE...
"""

import contextlib
import gc
import hashlib
import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import arignote
from arignote.base import accelerator
from arignote.engine.state_files import weights_sha256
from arignote.rules.trickle import placement, weights
from arignote.rules.trickle.passes import windows
from arignote.session.process import process

KIND, RANK = sys.argv[1], int(os.environ["RANK"])
GPU = torch.device("cuda", RANK)
RULE = "trickle:one_in=15,delay=2,state={}"
# The model then has three segments and five windows, which split tensors and join segments.
windows.ELEMENTS = 1900
weights._SEGMENT_ELEMENTS = 3000
placement._NEGLIGIBLE = 0
torch.cuda.set_device(GPU)
dist.init_process_group("nccl")


def build(dtype):
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(20, 50), nn.Tanh(), nn.Linear(50, 110), nn.Linear(110, 3))
    return module.to(GPU, dtype)


def adam(module):
    return torch.optim.AdamW(module.parameters(), lr=0.02, fused=True)


def train(model, optimizer, dtype, steps):
    """Return where the state was after each step, as a string of h (host) and g (GPU)."""
    places = ""
    for step in steps:
        batch = torch.randn(8, 20, generator=torch.Generator().manual_seed(2 * step + RANK))
        batch = batch.to(GPU, dtype)
        optimizer.zero_grad()
        (model(batch) - batch[:, :3]).float().square().mean().backward()
        optimizer.step()
        # This must not wait for the device, or it would hide a missing wait.
        common = process().sessions[-1].rule._weights._vectors[0].common
        assert common.is_cuda or common.is_pinned()
        places += "h" if common.is_cpu else "g"
    return places


def digests(module):
    # The state is read first, while the streams are still busy with the last pass.
    (common,) = process().sessions[-1].rule.common_state()
    found = {"common": weights_sha256({"": common.clone()})}
    own = {name: getattr(one, "_local_tensor", one) for name, one in module.named_parameters()}
    return found | {"weights": weights_sha256(own)}


def unchanged_script(state, dtype):
    os.environ["ARIGNOTE_RULE"] = RULE.format(state)
    module = build(dtype)
    model = fully_shard(module) if KIND == "fsdp" else DistributedDataParallel(module)
    optimizer = adam(module)
    places = train(model, optimizer, dtype, range(5))
    if KIND == "ddp":
        # Loaded weights restart the common weights in the middle of the run.
        module.load_state_dict(build(dtype).state_dict())
        train(model, optimizer, dtype, range(5, 9))
    return {"places": places, **digests(module)}


def own_loop(state, dtype):
    """Save after five steps and go on, then repeat the last steps from the checkpoint."""
    module = build(dtype)
    optimizer = adam(module)
    arignote.attach(module, optimizer, rule=RULE.format(state))
    places = train(module, optimizer, dtype, range(5))
    folder = Path(f"{dtype}-{state}")
    arignote.save(folder, model=module, optimizer=optimizer)
    dist.barrier()
    files = sorted(folder.rglob("*.safetensors"))
    stored = {file.name: stored_tensors(file) for file in files}
    train(module, optimizer, dtype, range(5, 7))
    found = {"places": places, "stored": stored, **digests(module)}
    module = build(dtype)
    optimizer = adam(module)
    arignote.attach(module, optimizer, rule=RULE.format("host" if state == "gpu" else "gpu"))
    arignote.load(folder, model=module, optimizer=optimizer)
    train(module, optimizer, dtype, range(5, 7))
    return found | {"resumed": digests(module)}


def stored_tensors(file):
    """Return a digest of all that follows the header, which also has the times of the steps."""
    content = file.read_bytes()
    return hashlib.sha256(content[8 + int.from_bytes(content[:8], "little") :]).hexdigest()


@contextlib.contextmanager
def full_gpu():
    """Only worker 1 has no room at the peak of a step, so the workers' placements differ."""
    real = accelerator.spare_bytes
    accelerator.spare_bytes = lambda device: (0, 1 << 30) if RANK else real(device)
    yield
    accelerator.spare_bytes = real


run = own_loop if KIND == "attach" else unchanged_script
results = {}
for name in sys.argv[2:]:
    dtype = getattr(torch, name)
    results[name] = {state: run(state, dtype) for state in ("gpu", "host")}
    with full_gpu():
        results[name]["auto"] = run("auto", dtype)
    gc.collect()
interpreter = sys.modules.get("cuda_stand_in.interpreter")
print("RESULT", json.dumps([results, interpreter.launches.total() if interpreter else 0]))
dist.barrier()
dist.destroy_process_group()
