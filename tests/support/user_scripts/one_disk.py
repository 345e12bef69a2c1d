"""Scripts in which one worker reads what another has saved: `one_disk.py SEED USE...`."""

import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

seed, uses, rank = int(sys.argv[1]), sys.argv[2:], int(os.environ["RANK"])
torch.manual_seed(seed)
inputs = torch.randn(256, 16)


def loss_of(inputs, labels):
    return (layers(inputs)[:, 0] - labels).square().mean()


def train(model, optimizer, steps=3):
    for step in range(steps):
        optimizer.zero_grad()
        (model(inputs[rank + 2 * step :: 8]) - 1).square().mean().backward()
        optimizer.step()


def trainer(folder="out/trainer", **options):
    import transformers

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.layers = layers

        def forward(self, inputs, labels):
            return {"loss": loss_of(inputs, labels)}

    data = [{"inputs": one, "labels": one.sum()} for one in inputs]
    arguments = transformers.TrainingArguments(
        folder,
        max_steps=12,
        save_steps=3,
        eval_steps=3,
        eval_strategy="steps",
        save_total_limit=2,
        load_best_model_at_end=True,
        # So the first checkpoint is the best, and the last weights would be wrong.
        greater_is_better=True,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
        **options,
    )
    trainer = transformers.Trainer(Model(), arguments, train_dataset=data, eval_dataset=data[:32])
    trainer.train()
    return trainer.evaluate()["eval_loss"]


def each_node():
    return trainer("out/each node", save_on_each_node=True)


def lightning():
    import lightning as L

    class Model(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = layers

        def training_step(self, batch):
            return loss_of(*batch)

        def validation_step(self, batch):
            self.log("loss", loss_of(*batch), sync_dist=True)

        test_step = validation_step

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 1e-4)

    data = torch.utils.data.DataLoader(list(zip(inputs, inputs.sum(1), strict=True)), 32)
    best = L.pytorch.callbacks.ModelCheckpoint(
        "out/lightning", monitor="loss", mode="max", save_last=True
    )
    devices = int(os.environ["LOCAL_WORLD_SIZE"])
    options = {"devices": devices, "num_nodes": 2 // devices, "strategy": "ddp"}
    options |= {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = L.Trainer(accelerator="cpu", max_epochs=3, callbacks=best, **options)
    trainer.fit(Model(), data, data)
    return trainer.test(dataloaders=data, ckpt_path="best", verbose=False)[0]["loss"]


def accelerate():
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    model, optimizer = accelerator.prepare(layers, torch.optim.Adam(layers.parameters()))
    train(model, optimizer)
    accelerator.save_state("out/state")
    accelerator.wait_for_everyone()
    train(model, optimizer)
    accelerator.load_state("out/state")
    train(model, optimizer)
    return loss_of(inputs, 0).item()


def checkpoint():
    import torch.distributed.checkpoint as dcp

    if not dist.is_initialized():
        dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(layers)
    train(model, optimizer := torch.optim.SGD(model.parameters(), 1e-4))
    dcp.async_save(layers.state_dict(), checkpoint_id="out/in a thread").result()
    train(model, optimizer)
    dcp.save(layers.state_dict(), checkpoint_id="out/at once")
    losses = []
    for name in ("in a thread", "at once"):
        dcp.load(layers.state_dict(), checkpoint_id=f"out/{name}")
        losses.append(loss_of(inputs, 0).item())
    return losses


def barriers():
    from safetensors.torch import load_file, save_file

    rank or Path("before the group").touch()
    dist.init_process_group("gloo")
    assert Path("before the group").exists()
    train(nn.parallel.DistributedDataParallel(layers), torch.optim.SGD(layers.parameters(), 1e-4))
    dist.broadcast_object_list(folder := [Path("out").resolve()])
    folder[0].mkdir(parents=True, exist_ok=True)
    kinds = {
        "barrier": dist.barrier,
        "monitored": dist.monitored_barrier,
        "later": lambda: dist.barrier(async_op=True).wait(),
        "objects": lambda: dist.all_gather_object([None, None], 0),
        "group": lambda: dist.barrier(dist.new_group([0, 1])),
    }
    sums = []
    for name, barrier in kinds.items():
        save_file({"a": torch.full((10**5,), rank + 1.0)}, f"out/{name}{rank}")
        torch.save(rank, folder[0] / f"absolute {name}{rank}")
        barrier()
        files = sorted(folder[0].glob(f"{name}?"))
        sums += [load_file(one)["a"].sum().item() for one in files]
        sums += [torch.load(one) for one in sorted(Path("out").glob(f"absolute {name}?"))]
    rank or (folder[0] / "of worker 0").mkdir()
    dist.barrier()
    torch.save(rank, f"{folder[0]}/of worker 0/{rank}")
    return sums


for use in uses:
    torch.manual_seed(seed)
    # The weights are too large to be sent at a barrier.
    layers = nn.Sequential(nn.Linear(16, 4096), nn.Tanh(), nn.Linear(4096, 1))
    print(f"RESULT {use} {rank} {globals()[use]()}\n", end="")
