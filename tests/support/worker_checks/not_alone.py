"""Check that Accelerate detects all CPU workers and that rules count wrapped optimizers' steps."""

import torch
import torch.distributed as dist
from accelerate import Accelerator

import arignote

dist.init_process_group("arignote", "mpi://")
accelerator = Accelerator(gradient_accumulation_steps=2)
assert accelerator.num_processes == 2


def train(rule, *, wraps, scales, fused):
    accelerator.scaler = torch.amp.GradScaler("cpu") if scales else None
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 1)
    inner = torch.optim.AdamW(model.parameters(), 0.1, fused=fused)
    optimizer = accelerator.prepare(inner)
    replica = arignote.attach(model, optimizer if wraps else inner, rule=rule)
    torch.manual_seed(1 + arignote.rank())
    for _ in range(8):
        with accelerator.accumulate():
            accelerator.backward(model(torch.randn(4, 8)).square().mean())
            optimizer.step()
            optimizer.zero_grad()
    assert replica.steps == 4
    assert torch.equal(*arignote.allgather_object(model.weight.detach()))
    replica.detach()
    return model.weight.detach()


for rule in ("bsp", "diloco:period=2"):
    plain = train(rule, wraps=False, scales=False, fused=False)
    for wraps, scales, fused in ((1, 0, False), (1, 1, False), (0, 1, False), (1, 1, True)):
        torch.testing.assert_close(train(rule, wraps=wraps, scales=scales, fused=fused), plain)
arignote.print("all hold")
