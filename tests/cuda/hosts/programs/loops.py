"""The ways in which scripts train on GPUs. Each function trains `model` in place."""

import os
from contextlib import nullcontext
from functools import partial
from unittest.mock import patch

import torch
from task import CLASSES, sgd
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import Shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

WORKERS = int(os.environ["WORLD_SIZE"])
GPUS = int(os.environ["LOCAL_WORLD_SIZE"])
BATCH = CLASSES // WORKERS


def batches(data, size=BATCH):
    sampler = DistributedSampler(data, shuffle=False)
    for batch in DataLoader(data, size, sampler=sampler, pin_memory=True):
        yield {name: tensor.cuda(non_blocking=True) for name, tensor in batch.items()}


def train(model, data, dtype=None, after_backward=lambda: None, **options):
    optimizer = sgd(model, **options)
    scaler = torch.amp.GradScaler(init_scale=256, enabled=dtype == torch.float16)
    for batch in batches(data):
        optimizer.zero_grad()
        with torch.autocast("cuda", dtype, enabled=dtype is not None):
            loss = model(**batch)["loss"]
        scaler.scale(loss).backward()
        after_backward()
        scaler.step(optimizer)
        scaler.update()


def wrapped(model, **options):
    # Each layer gets a bucket, so sums run beside the backward pass.
    return DistributedDataParallel(model.cuda(), bucket_cap_mb=0.004, **options)


def ddp(model, data, dtype=None):
    train(wrapped(model), data, dtype)


ddp_fp16 = partial(ddp, dtype=torch.float16)
ddp_bf16 = partial(ddp, dtype=torch.bfloat16)


def ddp_without_wait(model, data):
    """This is wrong on purpose: the step does not follow the stream that sums the gradients."""
    with patch("arignote.base.accelerator.SideStream.join"):
        ddp(model, data)


def ddp_accumulating(model, data):
    model = wrapped(model, gradient_as_bucket_view=True, find_unused_parameters=True)
    optimizer = sgd(model)
    for number, batch in enumerate(batches(data, BATCH // 2)):
        is_last = number % 2 == 1
        with nullcontext() if is_last else model.no_sync():
            (model(**batch)["loss"] / 2).backward()
        if is_last:
            optimizer.step()
            optimizer.zero_grad()


def ddp_finalized_by_hand(model, data):
    model = wrapped(model, lazy_bucket_allocation=True)
    model.require_manual_backward_finalization = True
    train(model, data, after_backward=model.finalize_backward)


def fsdp(model, data, **options):
    for unit in (*model.blocks, model):
        fully_shard(unit, **options)
    train(model, data)


fsdp_offloaded = partial(fsdp, offload_policy=CPUOffloadPolicy())
fsdp_bf16 = partial(fsdp, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
fsdp_by_columns = partial(fsdp, shard_placement_fn=lambda parameter: Shard(parameter.ndim - 1))


def fsdp_hybrid(model, data):
    mesh = init_device_mesh("cuda", (WORKERS // GPUS, GPUS), mesh_dim_names=("hosts", "gpus"))
    fsdp(model, data, mesh=mesh)


def fsdp_of_two_dtypes(model, data):
    model.cuda().head.weight.grad_dtype = torch.float64
    policy = MixedPrecisionPolicy(torch.float32, torch.float32)
    train(fully_shard(model, mp_policy=policy), data, foreach=False)
    assert model.head.weight.grad.dtype != model.head.bias.grad.dtype


def fsdp_overlapping(model, data):
    """Under qsgd, a unit's sum is only added when the pass ends, so its `.grad` is 0 until then."""
    seen = []

    def look(_):
        torch.cuda.synchronize()
        seen.append(model.blocks[1].weight.grad.to_local().any().item())

    def watch(module, inputs, output):
        output.register_hook(look)

    model.blocks[0].register_forward_hook(watch)
    fsdp(model, data)
    assert seen and not any(seen), seen


def trainer(model, data, **options):
    from transformers import Trainer, TrainingArguments

    class WithSgd(Trainer):
        def create_optimizer(self, *_, **__):
            self.optimizer = self.optimizer or sgd(self.model)
            return self.optimizer

    arguments = TrainingArguments(
        "trainer",
        per_device_train_batch_size=BATCH,
        num_train_epochs=1,
        train_sampling_strategy="sequential",
        lr_scheduler_type="constant",
        max_grad_norm=1e6,
        save_strategy="no",
        disable_tqdm=True,
        **options,
    )
    WithSgd(model, arguments, train_dataset=data).train()


def trainer_fsdp(model, data):
    """Accelerate keeps this choice for the process, so it must be the last loop."""
    config = {"version": 2, "transformer_layer_cls_to_wrap": ["Block"]}
    trainer(model, data, fsdp=True, fsdp_config=config)
    assert hasattr(model.head.weight, "full_tensor")


def accelerate(model, data):
    from accelerate import Accelerator

    accelerator = Accelerator()
    model, optimizer, loader = accelerator.prepare(model, sgd(model), DataLoader(data, BATCH))
    for batch in loader:
        optimizer.zero_grad()
        accelerator.backward(model(**batch)["loss"])
        optimizer.step()


def lightning(model, data):
    from lightning import LightningModule, Trainer

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.net = model

        def training_step(self, batch):
            return self.net(**batch)

        def configure_optimizers(self):
            return sgd(self)

    loader = DataLoader(data, BATCH, sampler=DistributedSampler(data, shuffle=False))
    Trainer(max_epochs=1, barebones=True).fit(Module(), loader)
