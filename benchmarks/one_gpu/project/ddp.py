"""Train GPT-2, BERT-base or ResNet-50 in an ordinary DDP loop, which does not import Arignote."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
import torch.nn.functional as F
from timing import DEVICE, HAS_GPU, Stopwatch, job, rank, register_peer
from torch import Tensor, nn

WORKERS = int(os.getenv("WORLD_SIZE", "1"))
IS_SMALL = job.is_tiny or (job.is_light and rank() > 0)
VOCABULARY = 50_304
VALIDATION_ROWS = 4 if job.is_tiny else 128

type Batch = tuple[Tensor, Tensor]


class OwnAdamW(torch.optim.AdamW):
    """A subclass may change the update, so `auto` does not switch to `trickle` with it."""


def build_model() -> nn.Module:
    """Return the task's model with random weights."""
    if job.task == "resnet50":
        import torchvision

        return torchvision.models.resnet50().to(memory_format=torch.channels_last)
    import transformers

    sizes = {"num_hidden_layers": 1, "hidden_size": 48} if job.is_tiny else {}
    if job.task == "bert":
        return transformers.BertForSequenceClassification(transformers.BertConfig(**sizes))
    sizes |= {"vocab_size": VOCABULARY, "resid_pdrop": 0, "embd_pdrop": 0, "attn_pdrop": 0}
    # The default activation runs as eight kernels, and longer steps would hide communication.
    config = transformers.GPT2Config(activation_function="gelu_pytorch_tanh", use_cache=False)
    config.update(sizes)
    return transformers.GPT2LMHeadModel(config)


def random_batches() -> Iterator[Batch]:
    """Yield batches that are drawn on the device, so that loading them takes no time."""
    options: dict[str, Any] = {"device": DEVICE}
    options["generator"] = torch.Generator(DEVICE).manual_seed(rank())
    if job.task == "resnet50":
        size, side = (2, 32) if IS_SMALL else (128, 224)
        images = torch.randn(size, side, side, 3, **options).permute(0, 3, 1, 2)
        while True:
            yield images, torch.randint(100, (size,), **options)
    shape = (1, 16) if IS_SMALL else (32, 128) if job.task == "bert" else (8, 1024)
    while True:
        # As in real text, the frequency of a token falls with its rank.
        tokens = (30_000 ** torch.rand(shape, **options)).long()
        yield tokens, tokens[:, 0] % 2 if job.task == "bert" else tokens


def text_rows() -> Tensor:
    """Return the corpus in rows of one sequence each. The first rows are for validation."""
    tokens = torch.from_numpy(np.load(Path(job.home, "tokens.npy")).astype(np.int64))
    length = 16 if job.is_tiny else 1024
    return tokens[: len(tokens) // length * length].view(-1, length).to(DEVICE)


def text_batches(rows: Tensor) -> Iterator[Batch]:
    """Yield this worker's batches. One worker with two batches per step sees the same rows."""
    order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(job.seed))
    batches = rows[order.to(DEVICE)].split(8)
    for number in count(rank(), WORKERS):
        yield batches[number], batches[number]


def loss_of(model: nn.Module, batch: Batch) -> Tensor:
    """Return the loss of a batch, computed in mixed precision."""
    inputs, labels = batch
    with torch.autocast(DEVICE.type, torch.bfloat16, enabled=HAS_GPU):
        if job.task == "resnet50":
            return F.cross_entropy(model(inputs), labels)
        return model(inputs, labels=labels).loss


def build_optimizer(model: nn.Module) -> torch.optim.Optimizer:
    """Return the optimizer with which the task's model is usually trained."""
    if job.task == "resnet50":
        return torch.optim.SGD(model.parameters(), 0.01, momentum=0.9, weight_decay=1e-4)
    matrices = {"params": [one for one in model.parameters() if one.dim() > 1]}
    vectors = {"params": [one for one in model.parameters() if one.dim() < 2], "weight_decay": 0}
    kind = OwnAdamW if job.task.endswith("fixed") else torch.optim.AdamW
    rate = 2e-5 if job.task == "bert" else 6e-4
    return kind([matrices, vectors], rate, betas=(0.9, 0.95), weight_decay=0.1, fused=HAS_GPU)


def rate_factor(step: int) -> float:
    """Warm up for a tenth of the run, and decay to a tenth of the peak along a cosine."""
    progress = (step + 1) / (job.warm + job.steps)
    return min(10 * progress, 0.55 + 0.45 * math.cos(math.pi * min(progress, 1)))


def wrap(model: nn.Module) -> nn.Module:
    """Return the model with the job's kind of communication."""
    if WORKERS == 1 or job.method == "none":
        return model
    # Over gloo, PowerSGD's collectives can start in the wrong order if there are several buckets.
    has_one_bucket = job.backend == "gloo" and job.method.startswith("powersgd")
    options = {"bucket_cap_mb": 1 << 20} if has_one_bucket else {}
    # The peers skip the first broadcast, which is not timed, because their seeds are equal.
    ddp = nn.parallel.DistributedDataParallel(model, init_sync=not job.backend, **options)
    register_peer(ddp)
    return ddp


def main() -> None:
    """Train for the job's steps, and print the results."""
    if WORKERS > 1:
        dist.init_process_group((job.backend or "nccl") if HAS_GPU else "gloo")
    torch.manual_seed(job.seed)
    torch.set_float32_matmul_precision("high")
    with DEVICE:
        model = build_model()
    rows = text_rows() if job.part == "loss" else None
    batches = random_batches() if rows is None else text_batches(rows[VALIDATION_ROWS:])
    # CUDA loads its kernels on first use, which need not keep the other jobs waiting.
    loss_of(model, next(random_batches())).backward()
    model.zero_grad()

    stopwatch = Stopwatch()
    wrapper, optimizer = wrap(model), build_optimizer(model)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, rate_factor)
    passes = 2 // WORKERS if job.part == "loss" else 1

    def step() -> None:
        for _ in range(passes):
            (loss_of(wrapper, next(batches)) / passes).backward()
        if job.task != "resnet50":
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()

    for _ in range(job.warm + job.steps):
        step()
        stopwatch.end_step()
    results = {}
    if rows is not None:
        model.eval()
        with torch.no_grad():
            losses = [loss_of(model, (part, part)) for part in rows[:VALIDATION_ROWS].split(8)]
        results["validation_loss"] = round(torch.stack(losses).mean().item(), 4)
    else:
        stopwatch.profile(step)
    if WORKERS > 1:
        dist.barrier()
    stopwatch.report(**results)
    if WORKERS > 1:
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
