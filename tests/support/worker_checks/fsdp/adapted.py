"""Train, save and resume an adapter with FSDP2 in a framework: `adapted.py FRAMEWORK STEPS`.

Each of two hosts sees half of the features. The result holds this run's steps and the relative loss
before the first step and before the last.
"""

import os
import runpy
import sys
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

runpy.run_path(str(Path(__file__).parents[4] / "examples/fsdp_on_cpus.py"))
EPOCH_STEPS, BATCH, RATE = 20, 16, 0.04
SIZE, STEPS = int(os.environ["WORLD_SIZE"]), int(sys.argv[2])
HOST = 2 * int(os.environ["RANK"]) // SIZE


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.base = nn.Parameter(base.clone(), requires_grad=False)
        self.adapter = nn.Parameter(torch.zeros_like(base))

    def forward(self, inputs, labels):
        # Only here are the weights whole without a collective of the script's own.
        assert torch.equal(self.base, base)
        weight = self.base + self.adapter
        history.append(float((weight.detach() - truth).square().sum() / truth.square().sum()))
        return {"loss": nn.functional.mse_loss(inputs @ weight, labels)}


torch.manual_seed(0)
truth, base = torch.randn(2, 16, 4) / 4
points = torch.randn(SIZE * EPOCH_STEPS * BATCH, 16) * (torch.arange(16) % 2 == HOST)
data = [{"inputs": point, "labels": point @ truth} for point in points]
history = []


def accelerate():
    from accelerate import Accelerator, FullyShardedDataParallelPlugin

    accelerator = Accelerator(fsdp_plugin=FullyShardedDataParallelPlugin(fsdp_version=2))
    net = Net()
    optimizer = torch.optim.AdamW([net.adapter], RATE)
    net, optimizer, loader = accelerator.prepare(net, optimizer, DataLoader(data, BATCH))
    done = 0
    if Path("state").exists():
        accelerator.load_state("state")
        done = int(optimizer.state[net.adapter]["step"])
    for _ in range(done, STEPS, EPOCH_STEPS):
        for batch in loader:
            accelerator.backward(net(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
    accelerator.save_state("state")
    accelerator.wait_for_everyone()


def trainer():
    from transformers import Trainer, TrainingArguments

    settings = TrainingArguments(
        "out",
        max_steps=STEPS,
        per_device_train_batch_size=BATCH,
        learning_rate=RATE,
        lr_scheduler_type="constant",
        fsdp=True,
        fsdp_config={"version": 2},
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
    )
    resumes = any(Path().glob("out/checkpoint-*"))
    Trainer(Net(), settings, train_dataset=data).train(resume_from_checkpoint=resumes)


def lightning():
    from lightning import LightningModule, Trainer
    from lightning.pytorch.strategies import ModelParallelStrategy

    class Module(LightningModule):
        def configure_model(self):
            self.net = fully_shard(Net(), mesh=self.device_mesh["data_parallel"])

        def training_step(self, batch):
            loss = self.net(**batch)["loss"]
            self.log("loss", loss, sync_dist=True)
            return loss

        def configure_optimizers(self):
            return torch.optim.AdamW([self.net.adapter], RATE)

    running = Trainer(
        accelerator="cpu",
        devices=SIZE,
        strategy=ModelParallelStrategy(data_parallel_size=SIZE, tensor_parallel_size=1),
        max_steps=STEPS,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    saved = Path("last")
    running.fit(Module(), DataLoader(data, BATCH), ckpt_path=saved if saved.exists() else None)
    running.save_checkpoint(saved)


globals()[sys.argv[1]]()
result = {"steps": len(history), "at_first": history[0], "unexplained": history[-1]}
