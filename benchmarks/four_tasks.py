"""Four ordinary training scripts in one file; `study.py` launches them.

    torchrun --nproc-per-node 2 benchmarks/four_tasks.py TASK DATA STEPS RATE SEED --batch B

DATA is a folder with input.txt (Tiny Shakespeare) and cifar10/{train,test}/CLASS/*.jpg. A seed
fixes the order of the samples, whatever the number of workers. The learning rate rises during the
first twentieth of the steps, and then falls to 0 in a line. At the end, worker 0 validates its own
weights, and prints one line of JSON.
"""

from __future__ import annotations

import argparse
import functools
import json
import math
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

RANK = int(os.environ.get("RANK", 0))
WORKERS = int(os.environ.get("WORLD_SIZE", 1))
HELD_TOKENS = 8192
_ONE_BUCKET = {"bucket_cap_mb": 1000, "find_unused_parameters": True}
Batch = tuple[torch.Tensor, torch.Tensor]


class Progress:
    """Notes the time on the wall clock at the beginning of the training, and after each step."""

    def __init__(self, args: argparse.Namespace, model: nn.Module) -> None:
        self._args = args
        self._model = model
        self._times: list[float] = []

    def note(self) -> bool:
        """Read the clock, and return whether a timed stretch is over."""
        self._times.append(time.time())
        return 0 < self._args.timed_steps < len(self._times)

    def report(self, held: Batch, score: Callable[[torch.Tensor, torch.Tensor], float]) -> None:
        """Print the times of a timed run, and the scores of a whole one on parts of `held`."""
        if RANK:
            return
        trained = [one for one in self._model.parameters() if one.requires_grad]
        result: dict[str, Any] = {"weights": sum(one.numel() for one in trained)}
        is_whole = self._args.timed_steps in (0, self._args.steps)
        if self._args.timed_steps:
            result["times"] = [self._times[0], self._times[-1]] if is_whole else self._times
        if is_whole:
            parts = [*zip(held[0].chunk(16), held[1].chunk(16), strict=True)][: self._args.parts]
            self._model.eval()
            with torch.no_grad():
                result["scores"] = [round(score(*part), 4) for part in parts]
        sys.stdout.write(f"{json.dumps(result)}\n")


def add_hook(args: argparse.Namespace, wrapper: DistributedDataParallel) -> None:
    """Let DDP compress its gradients, if the command line asks for that."""
    from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

    if args.fp16:
        wrapper.register_comm_hook(None, fp16_compress_hook)
    if args.powersgd:
        add_powersgd(wrapper)


def add_powersgd(wrapper: DistributedDataParallel) -> None:
    """Let DDP compress with PowerSGD of rank 4, from the first step on."""
    from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as hook

    # DDP refuses a hook whose annotations are strings.
    def compress(state, bucket):
        future = hook.powerSGD_hook(state, bucket)
        # The hook's later collectives would race with DDP's own, and gloo would abort. With one
        # bucket, the backward pass is over anyway.
        future.wait()
        return future

    state = hook.PowerSGDState(None, matrix_approximation_rank=4, start_powerSGD_iter=2)
    # Torch waits two steps for DDP to rebuild its buckets, which these wrappers never do.
    state.start_powerSGD_iter = 0
    wrapper.register_comm_hook(state, compress)


def sample_order(count: int, args: argparse.Namespace) -> torch.Tensor:
    """Return the indices of the samples, of shape (steps, workers, batch)."""
    generator = torch.Generator().manual_seed(args.seed)
    needed = args.steps * WORKERS * args.batch
    epochs = [torch.randperm(count, generator=generator) for _ in range(math.ceil(needed / count))]
    return torch.cat(epochs)[:needed].view(args.steps, WORKERS, args.batch)


def fine_tune(args: argparse.Namespace) -> None:
    """Fine-tune distilgpt2 with Hugging Face's Trainer, wholly or with LoRA."""
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(args.model)
    text = (args.data / "input.txt").read_text()[:400_000]
    tokens = torch.tensor(tokenizer(text, verbose=False).input_ids)
    rows = tokens.unfold(0, args.tokens, args.tokens)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    held, rows = rows.tensor_split([HELD_TOKENS // args.tokens])
    rows = rows[sample_order(len(rows), args).flatten()]
    no_dropout = dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), 0.0)
    model = transformers.AutoModelForCausalLM.from_pretrained(args.model, **no_dropout)
    if args.task == "lora":
        import peft

        lora = peft.LoraConfig(r=8, target_modules="all-linear", fan_in_fan_out=True)
        model = peft.get_peft_model(model, lora)
    progress = Progress(args, model)

    class Follow(transformers.TrainerCallback):
        def on_train_begin(self, *_: Any, **__: Any) -> None:
            add_hook(args, trainer.model_wrapped)
            progress.note()

        def on_step_end(self, _settings: Any, _state: Any, control: Any, **_: Any) -> None:
            control.should_training_stop |= progress.note()

    with tempfile.TemporaryDirectory() as folder:
        settings = transformers.TrainingArguments(
            folder,
            per_device_train_batch_size=args.batch,
            max_steps=args.steps,
            learning_rate=args.rate,
            warmup_steps=max(1, args.steps // 20),
            train_sampling_strategy="sequential",
            use_cpu=True,
            ddp_find_unused_parameters=args.powersgd,
            ddp_bucket_cap_mb=1000 if args.powersgd else None,
            ddp_broadcast_buffers=False,
            save_strategy="no",
            logging_strategy="no",
            disable_tqdm=True,
            report_to=[],
        )
        samples = [{"input_ids": row, "labels": row} for row in rows]
        trainer = transformers.Trainer(model, settings, train_dataset=samples, callbacks=[Follow()])
        trainer.train()
    progress.report((held, held), lambda ids, labels: float(model(ids, labels=labels).loss))


def read_images(folder: Path) -> Batch:
    """Return the images as bytes, and their classes. A file beside the folder keeps them."""
    from PIL import Image

    decoded = folder.with_suffix(".pt")
    if not decoded.exists():
        paths = sorted(folder.glob("*/*.jpg"), key=lambda path: (path.name, path.parent))
        pixels = np.stack([Image.open(path).convert("RGB") for path in paths])
        _, classes = np.unique([path.parent.name for path in paths], return_inverse=True)
        # Another worker may write the same file meanwhile.
        own = folder.with_suffix(f".{os.getpid()}")
        torch.save((torch.from_numpy(pixels), torch.from_numpy(classes)), own)
        own.replace(decoded)
    pixels, classes = torch.load(decoded, mmap=True)
    return pixels.permute(0, 3, 1, 2), classes


def classify(args: argparse.Namespace) -> None:
    """Train a CNN with batch norm from scratch on CIFAR-10, with SGD."""

    def block(inputs: int, outputs: int, pool: int = 1) -> nn.Module:
        convolution = nn.Conv2d(inputs, outputs, 3, padding=1, bias=False)
        pooling = nn.MaxPool2d(pool) if pool > 1 else nn.Identity()
        return nn.Sequential(convolution, pooling, nn.BatchNorm2d(outputs), nn.ReLU())

    def loss(pixels: torch.Tensor, answers: torch.Tensor) -> float:
        return float(cross_entropy(model(pixels / 64 - 2), answers))

    def accuracy(pixels: torch.Tensor, answers: torch.Tensor) -> float:
        return 100 * float((model(pixels / 64 - 2).argmax(1) == answers).double().mean())

    blocks = block(3, 24, pool=2), block(24, 48, pool=2), block(48, 96, pool=2), block(96, 128)
    model = nn.Sequential(*blocks, nn.AvgPool2d(2), nn.Flatten(), nn.Linear(512, 10))
    images, classes = read_images(args.data / "cifar10/train")
    order = sample_order(len(images), args)[:, RANK]
    batches = ((images[rows] / 64 - 2, classes[rows]) for rows in order)
    optimizer = torch.optim.SGD(model.parameters(), args.rate, 0.9, weight_decay=5e-4, fused=True)
    progress = loop(args, model, optimizer, batches)
    # A timed run is compared by its loss, as those of the other tasks are.
    progress.report(read_images(args.data / "cifar10/test"), loss if args.timed_steps else accuracy)


def pretrain(args: argparse.Namespace) -> None:
    """Train a small GPT from scratch on characters, with AdamW."""
    from arignote.models.language import Decoder

    def loss(inputs: torch.Tensor, targets: torch.Tensor) -> float:
        return float(cross_entropy(model(inputs).flatten(0, 1), targets.flatten()))

    # Subnormal numbers slow the later backward passes by up to a half, and each run differently.
    torch.set_flush_denormal(True)
    text = torch.frombuffer(bytearray((args.data / "input.txt").read_bytes()), dtype=torch.uint8)
    alphabet, tokens = text.unique(return_inverse=True)
    tokens, held = tokens.tensor_split([len(tokens) * 9 // 10])
    rows = tokens.unfold(0, args.tokens + 1, 1)
    held = held.unfold(0, args.tokens + 1, args.tokens)
    held = held[: len(held) // 16 * 16]
    model = Decoder(len(alphabet), args.tokens, layers=2, width=96, heads=3, dropout=0.0)
    order = sample_order(len(rows), args)[:, RANK]
    batches = [(batch[:, :-1], batch[:, 1:].flatten()) for batch in rows[order]]
    optimizer = torch.optim.AdamW(model.parameters(), args.rate, (0.9, 0.99), fused=True)
    loop(args, model, optimizer, batches).report((held[:, :-1], held[:, 1:]), loss)


def loop(
    args: argparse.Namespace,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    batches: Iterable[Batch],
) -> Progress:
    """Train in the usual loop of a DDP script."""
    wrapper = model
    if WORKERS > 1:
        dist.init_process_group("gloo")
        wrapper = DistributedDataParallel(model, **(_ONE_BUCKET if args.powersgd else {}))
        add_hook(args, wrapper)
    warm_up = max(1, args.steps // 20)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min((step + 1) / warm_up, 1 - step / args.steps)
    )
    progress = Progress(args, model)
    progress.note()
    for inputs, targets in batches:
        optimizer.zero_grad()
        cross_entropy(wrapper(inputs).flatten(0, -2), targets).backward()
        if args.task == "gpt":
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        if progress.note():
            break
    return progress


def main() -> None:
    """Train the task that the command line names."""
    tasks = {"distilgpt2": fine_tune, "lora": fine_tune, "cnn": classify, "gpt": pretrain}
    parser = argparse.ArgumentParser()
    parser.add_argument("task", choices=tasks)
    for name, kind in (("data", Path), ("steps", int), ("rate", float), ("seed", int)):
        parser.add_argument(name, type=kind)
    parser.add_argument("--batch", type=int, required=True, help="the samples of each worker")
    parser.add_argument("--tokens", type=int, default=64, help="the length of a sample")
    parser.add_argument("--model", help="the folder of the pretrained model")
    parser.add_argument("--parts", type=int, default=16, help="sixteenths of the validation set")
    parser.add_argument("--timed-steps", type=int, default=0, help="time so many, and then stop")
    parser.add_argument("--fp16", action="store_true", help="use DDP's hook for that")
    parser.add_argument("--powersgd", action="store_true")
    args = parser.parse_args()
    # All workers build the same weights, and DDP would need minutes to broadcast them.
    begin = functools.partialmethod(DistributedDataParallel.__init__, init_sync=False)
    DistributedDataParallel.__init__ = begin
    torch.set_num_threads(1)
    torch.manual_seed(args.seed)
    tasks[args.task](args)
    if dist.is_initialized():
        dist.barrier()
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
