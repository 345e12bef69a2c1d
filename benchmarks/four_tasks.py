"""Four ordinary training scripts in one file; `second_machine.py` launches them.

    torchrun --nproc-per-node 2 benchmarks/four_tasks.py TASK DATA STEPS RATE SEED [--peer NAME]

DATA is a folder with input.txt (Tiny Shakespeare) and cifar10/{train,test}/CLASS/*.jpg. Worker 0
validates its own weights after each quarter of the run, and prints one line of JSON at the end.
The learning rate rises during the first twentieth of the steps, and then falls to 0 in a line.
"""

from __future__ import annotations

import argparse
import functools
import json
import os
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

RANK, WORKERS = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))
TOKENS = 64
BATCH_SIZES = {"distilgpt2": 2, "lora": 2, "resnet18": 16, "gpt-nano": 5}
Scores = dict[str, float]


class Progress:
    """Times the steps, and validates between them."""

    def __init__(self, args: argparse.Namespace, model: nn.Module, score: Callable[[], Scores]):
        self._args, self._model, self._score = args, model, score
        self.seconds: list[float] = []
        self.forward_seconds: list[float] = []
        """The processor time of each forward pass, which shows how fast the machine is just now."""
        self.scores: dict[int, Scores] = {}
        model.register_forward_pre_hook(self._begin_forward)
        model.register_forward_hook(self._end_forward)
        self.begin()

    def _begin_forward(self, *_: Any) -> None:
        self._forward_begun = time.thread_time()

    def _end_forward(self, *_: Any) -> None:
        if self._model.training:
            self.forward_seconds.append(time.thread_time() - self._forward_begun)

    def begin(self) -> None:
        """Start the clock of the next step."""
        self._begun = time.perf_counter()

    def end_step(self) -> None:
        """Note the time of a step, and validate if that is due."""
        self.seconds.append(time.perf_counter() - self._begun)
        step, steps = len(self.seconds), self._args.steps
        every = steps // max(1, self._args.validations)
        if RANK == 0 and self._args.validations and step % every == 0:
            with torch.no_grad():
                self._model.eval()
                self.scores[step] = self._score()
                self._model.train()
        self.begin()

    def report(self) -> None:
        """Print the results."""
        trained = sum(p.nbytes for p in self._model.parameters() if p.requires_grad)
        times = {"seconds": self.seconds, "forward_seconds": self.forward_seconds}
        line = json.dumps({**times, "scores": self.scores, "bytes": trained})
        if RANK == 0:
            sys.stdout.write(f"{line}\n")


def add_powersgd(args: argparse.Namespace, wrapper: DistributedDataParallel) -> None:
    """Let DDP compress with PowerSGD of rank 4, from the first step on."""
    from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as hook

    # DDP refuses a hook whose annotations are strings.
    def compress(state, bucket):
        future = hook.powerSGD_hook(state, bucket)
        # On one host, the hook's later collectives race with DDP's own, and gloo aborts.
        # A timed run does not validate, and must not be slowed by this wait.
        if args.validations:
            future.wait()
        return future

    state = hook.PowerSGDState(None, matrix_approximation_rank=4, start_powerSGD_iter=2)
    # Torch waits two steps for DDP to rebuild its buckets, which these wrappers never do.
    state.start_powerSGD_iter = 0
    wrapper.register_comm_hook(state, compress)


def add_torchft(args: argparse.Namespace, model: nn.Module, optimizer: Any, stack: ExitStack):
    """Let torchft's DiLoCo follow `optimizer`; each worker is a replica group of its own."""
    from torchft import Manager, ProcessGroupGloo
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    patience, (host, port) = timedelta(minutes=20), args.lighthouse
    if RANK == 0:
        bind = f"{'127.0.0.1' if host == '127.0.0.1' else '0.0.0.0'}:{port}"
        stack.callback(LighthouseServer(bind=bind, min_replicas=WORKERS).shutdown)
    own = "127.0.0.1" if host == "127.0.0.1" else os.uname().nodename
    store = dist.TCPStore(own, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        ProcessGroupGloo(patience),
        load_state_dict=lambda state: None,
        state_dict=dict,
        min_replica_size=WORKERS,
        use_async_quorum=False,
        init_sync=False,
        **dict.fromkeys(("timeout", "quorum_timeout", "connect_timeout"), patience),
        rank=0,
        world_size=1,
        store_addr=own,
        store_port=store.port,
        hostname=own,
        lighthouse_addr=f"http://{host}:{port}",
        replica_id=f"worker{RANK}",
    )
    stack.callback(lambda: (manager.shutdown(wait=False), store))
    # It would exchange frozen parameters too.
    trained = nn.ParameterList(p for p in model.parameters() if p.requires_grad)
    outer = torch.optim.SGD(trained, lr=0.7, momentum=args.outer_momentum, nesterov=True)
    # Without a bucket, each tensor would wait for its own round trips.
    options = {"pin_memory": False, "use_bucketization": True}
    stack.enter_context(DiLoCo(manager, [trained], optimizer, outer, args.period, **options))


def own_rows(count: int, args: argparse.Namespace, *, of_all: bool = False) -> torch.Tensor:
    """Return the indices of this worker's batches, or those of all workers in turn."""
    batch_size, generator = BATCH_SIZES[args.task], torch.Generator().manual_seed(args.seed)
    order = torch.randperm(count, generator=generator)[: args.steps * WORKERS * batch_size]
    batches = order.view(args.steps, WORKERS, batch_size)
    return batches.flatten(0, 1) if of_all else batches[:, RANK]


def fine_tune(args: argparse.Namespace, stack: ExitStack) -> Progress:
    """Fine-tune distilgpt2 with Hugging Face's Trainer, wholly or with LoRA."""
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(args.model)
    text = (args.data / "input.txt").read_text()[:200_000]
    tokens = torch.tensor(tokenizer(text, verbose=False).input_ids)
    rows = tokens[: len(tokens) // TOKENS * TOKENS].view(-1, TOKENS)
    rows = rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]
    held, rows = rows[:24], rows[24:]
    rows = rows[own_rows(len(rows), args, of_all=args.peer != "torchft").flatten()]
    no_dropout = dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), 0.0)
    model = transformers.AutoModelForCausalLM.from_pretrained(args.model, **no_dropout)
    if args.task == "lora":
        import peft

        lora = peft.LoraConfig(r=8, target_modules="all-linear", fan_in_fan_out=True)
        model = peft.get_peft_model(model, lora)

    def score() -> Scores:
        losses = [float(model(input_ids=part, labels=part).loss) for part in held.split(4)]
        return {"loss": sum(losses) / len(losses)}

    progress = Progress(args, model, score)

    class Follow(transformers.TrainerCallback):
        def on_train_begin(self, *_: Any, **__: Any) -> None:
            if args.peer == "powersgd":
                add_powersgd(args, trainer.model_wrapped)
            if args.peer == "torchft":
                add_torchft(args, model, trainer.optimizer.optimizer, stack)
            progress.begin()

        def on_step_end(self, *_: Any, **__: Any) -> None:
            progress.end_step()

    settings = transformers.TrainingArguments(
        stack.enter_context(tempfile.TemporaryDirectory()),
        per_device_train_batch_size=BATCH_SIZES[args.task],
        max_steps=args.steps,
        learning_rate=args.rate,
        warmup_steps=max(1, args.steps // 20),
        train_sampling_strategy="sequential",
        use_cpu=True,
        ddp_find_unused_parameters=args.peer == "powersgd",
        ddp_bucket_cap_mb=1000 if args.peer == "powersgd" else None,
        ddp_broadcast_buffers=False,
        save_strategy="no",
        logging_strategy="no",
        disable_tqdm=True,
        report_to=[],
    )
    samples = [{"input_ids": row, "labels": row} for row in rows]
    trainer = transformers.Trainer(model, settings, train_dataset=samples, callbacks=[Follow()])
    trainer.train()
    return progress


def read_images(paths: list[Path], classes: list[str]) -> tuple[torch.Tensor, torch.Tensor]:
    """Return normalized images of 64 x 64 pixels, and the numbers of their folders."""
    from PIL import Image

    pixels = torch.from_numpy(np.stack([Image.open(path).convert("RGB") for path in paths]))
    images = (pixels.permute(0, 3, 1, 2).contiguous() / 255 - 0.45) / 0.225
    images = nn.functional.interpolate(images, scale_factor=2, mode="bilinear")
    return images, torch.tensor([classes.index(path.parent.name) for path in paths])


def classify(args: argparse.Namespace, stack: ExitStack) -> Progress:
    """Fine-tune a ResNet-18 from ImageNet on CIFAR-10, with SGD."""
    from safetensors.torch import load_file

    from arignote.models.resnet import ResNet18

    train, test = (sorted(args.data.glob(f"cifar10/{part}/*/*.jpg")) for part in ("train", "test"))
    classes = sorted({path.parent.name for path in test})
    # The class only builds torchvision's layers here, with the stem for large images.
    shapes = SimpleNamespace(sample_shape=(3, 224, 224), classes=classes)
    model = ResNet18.build(SimpleNamespace(**vars(ResNet18), width=64, dataset=shapes))
    pretrained = load_file(Path(args.model, "model.safetensors"))
    model.load_state_dict({k: v for k, v in pretrained.items() if "fc." not in k}, strict=False)
    held, answers = read_images(test[::5], classes)

    def score() -> Scores:
        scores = torch.cat([model(part) for part in held.split(32)])
        accuracy = 100 * float((scores.argmax(1) == answers).double().mean())
        return {"loss": float(cross_entropy(scores, answers)), "accuracy": accuracy}

    batches = [read_images([train[i] for i in row], classes) for row in own_rows(len(train), args)]
    optimizer = torch.optim.SGD(model.parameters(), args.rate, momentum=0.9, fused=True)
    return loop(args, model, optimizer, batches, Progress(args, model, score), stack)


def pretrain(args: argparse.Namespace, stack: ExitStack) -> Progress:
    """Train gpt-nano from scratch on characters, with AdamW."""
    from arignote.models.language import Decoder

    # Subnormal numbers slow the later backward passes by up to a half, and each run differently.
    torch.set_flush_denormal(not args.validations)
    text = torch.frombuffer(bytearray((args.data / "input.txt").read_bytes()), dtype=torch.uint8)
    alphabet, tokens = text.unique(return_inverse=True)
    rows = tokens.unfold(0, TOKENS + 1, TOKENS)
    rows, held = rows[: len(rows) * 9 // 10], rows[len(rows) * 9 // 10 :: 8]
    model = Decoder(len(alphabet), TOKENS, layers=5, width=128, heads=4, dropout=0.0)

    def score() -> Scores:
        scores = torch.cat([model(part) for part in held[:, :-1].split(16)])
        return {"loss": float(cross_entropy(scores.flatten(0, 1), held[:, 1:].flatten()))}

    batches = [(batch[:, :-1], batch[:, 1:].flatten()) for batch in rows[own_rows(len(rows), args)]]
    optimizer = torch.optim.AdamW(model.parameters(), args.rate, (0.9, 0.99), fused=True)
    return loop(args, model, optimizer, batches, Progress(args, model, score), stack)


def loop(
    args: argparse.Namespace,
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    batches: list[tuple[torch.Tensor, torch.Tensor]],
    progress: Progress,
    stack: ExitStack,
) -> Progress:
    """Train in the usual loop of a DDP script."""
    wrapper = model
    if args.peer == "torchft":
        add_torchft(args, model, optimizer, stack)
    elif WORKERS > 1:
        dist.init_process_group("gloo")
        one_bucket = {"bucket_cap_mb": 1000, "find_unused_parameters": True}
        wrapper = DistributedDataParallel(model, **(one_bucket if args.peer else {}))
    if args.peer == "powersgd":
        add_powersgd(args, wrapper)
    warm_up = max(1, args.steps // 20)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min((step + 1) / warm_up, 1 - step / args.steps)
    )
    progress.begin()
    for inputs, targets in batches:
        optimizer.zero_grad()
        cross_entropy(wrapper(inputs).flatten(0, -2), targets).backward()
        if args.task == "gpt-nano":
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        progress.end_step()
    return progress


def main() -> None:
    """Train the task that the command line names."""
    parser = argparse.ArgumentParser()
    parser.add_argument("task", choices=BATCH_SIZES)
    for name, kind in (("data", Path), ("steps", int), ("rate", float), ("seed", int)):
        parser.add_argument(name, type=kind)
    parser.add_argument("--model", help="the folder of the pretrained model")
    parser.add_argument("--validations", type=int, default=4)
    parser.add_argument("--peer", choices=("powersgd", "torchft"))
    parser.add_argument("--period", type=int, help="of torchft's DiLoCo")
    parser.add_argument("--outer-momentum", type=float, help="of torchft's DiLoCo")
    args = parser.parse_args()
    if args.peer == "torchft":
        args.lighthouse = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]) + 1
        for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE"):
            del os.environ[name]
    # All workers build the same weights, and DDP would need minutes to broadcast them.
    begin = functools.partialmethod(DistributedDataParallel.__init__, init_sync=False)
    DistributedDataParallel.__init__ = begin
    torch.set_num_threads(1)
    torch.manual_seed(args.seed)
    train = {"resnet18": classify, "gpt-nano": pretrain}.get(args.task, fine_tune)
    with ExitStack() as stack:
        train(args, stack).report()
        if dist.is_initialized():
            dist.barrier()
            dist.destroy_process_group()


if __name__ == "__main__":
    main()
