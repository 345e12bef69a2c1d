"""Count what the steps of the cases in NAME.json ask of the device; see `test_counts.py`."""

import ctypes
import gc
import itertools
import json
import os
import sys
import threading
from pathlib import Path
from unittest.mock import patch

import cuda_stand_in
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

from arignote.base.accelerator import Mark, Reading

BATCH = 4
PATIENCE_SECONDS = 20
LIBC = ctypes.CDLL(None)
kept = []
"""What one case frees late would lower the memory that the next one finds."""


class Transformer(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("positions", torch.randn(4, 16))
        self.body = nn.TransformerEncoderLayer(16, 2, 32, dropout=0, batch_first=True)
        self.head = nn.Linear(16, 4)

    def features(self, x):
        return self.body(x.view(-1, 4, 16) + self.positions).mean(1)

    def forward(self, x, labels):
        return {"loss": nn.functional.cross_entropy(self.head(self.features(x)), labels)}


class ResNet(nn.Module):
    forward = Transformer.forward

    def __init__(self):
        super().__init__()
        layers = [(nn.Conv2d(4, 4, 3, padding=1), nn.BatchNorm2d(4), nn.ReLU()) for _ in range(2)]
        self.body = nn.Sequential(*itertools.chain(*layers))
        self.head = nn.Linear(4, 4)

    def features(self, x):
        images = x.view(-1, 4, 4, 4)
        return (images + self.body(images)).mean((2, 3))


class Wide(nn.Module):
    """Its 2**18 weights take far more memory than its activations and our tables."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.randn(512, 512))

    def forward(self, x, labels):
        return {"loss": (self.weight.new_ones(1, 512) @ self.weight).square().mean()}


class Gate:
    """Stops the stream. So it also shows a wait for a thread that waits for the device."""

    def __init__(self):
        self.was_forced = False
        self._semaphore = ctypes.create_string_buffer(64)
        LIBC.sem_init(self._semaphore, 0, 0)
        cuda_stand_in.runtime().cudaLaunchHostFunc(None, LIBC.sem_wait, self._semaphore)
        self._timer = threading.Timer(PATIENCE_SECONDS, self.open, [True])
        self._timer.start()

    def open(self, is_forced=False):
        self.was_forced |= is_forced
        self._timer.cancel()
        LIBC.sem_post(self._semaphore)


def is_training_thread():
    """The stand-in counts the waits of the main thread and of autograd's."""
    name = Path("/proc/thread-self/comm").read_text()
    return threading.current_thread() is threading.main_thread() or name.startswith("pt_autograd")


def pretend_that_the_host_is_ahead():
    """A `Reading` only waits if it is late. Let it be late until a later mark was waited for."""
    numbers, reached = itertools.count(1), 0

    def create(mark, device, usual=Mark.__init__):
        usual(mark, device)
        mark.number = next(numbers)

    def get(reading, usual=Reading.get):
        nonlocal reached
        mark = reading._arrival
        if mark and mark.number > reached and is_training_thread():
            mark.wait()
            reached = mark.number
        return usual(reading)

    def is_ready(reading, usual=Reading.is_ready):
        if usual(reading):
            reading._arrival = None  # A caller that asks first never waits.
        return reading._arrival is None

    Mark.__init__, Reading.get, Reading.is_ready = create, get, is_ready


class Steps:
    """Notes the counts of each step. Its update lasts from the end of backward to its own end."""

    def __init__(self, gated):
        self.rows, self._gates = [], dict.fromkeys(gated)
        self._ended = cuda_stand_in.counts()
        self._other_bytes = torch.cuda.memory_allocated()

    def backward(self, *arguments, usual=torch.Tensor.backward, **options):
        usual(*arguments, **options)
        self._update_begun = cuda_stand_in.counts()
        if len(self.rows) + 1 in self._gates:
            self._gates[len(self.rows) + 1] = Gate()

    def end(self):
        now = cuda_stand_in.counts()
        if gate := self._gates.get(len(self.rows) + 1):
            gate.open()
        row = {
            "update_waits": (now - self._update_begun).waits,
            "was_blocked": bool(gate and gate.was_forced),
            "kept_bytes": torch.cuda.memory_allocated() - self._other_bytes,
            "peak_bytes": torch.cuda.max_memory_allocated() - self._other_bytes,
        }
        self.rows.append((now - self._ended)._asdict() | row)
        self._ended = now
        torch.cuda.reset_peak_memory_stats()


def loader(data):
    return DataLoader(data, BATCH, sampler=DistributedSampler(data), pin_memory=True)


def optimizer_for(model, name):
    options = {"AdamW": {"fused": True}, "SGD": {"momentum": 0.9}}.get(name, {})
    optimizer = getattr(torch.optim, name)(model.parameters(), 0.01, **options)
    kept.append((model, optimizer))
    return optimizer


def train(model, data, optimizer, end_step):
    kept.append(model)
    for batch in loader(data):
        optimizer.zero_grad()
        inputs = {name: tensor.cuda(non_blocking=True) for name, tensor in batch.items()}
        model(**inputs)["loss"].backward()
        optimizer.step()
        end_step()


def ddp(model, data, make_optimizer, end_step):
    train(DistributedDataParallel(model), data, make_optimizer(), end_step)


def fsdp(model, data, make_optimizer, end_step):
    fully_shard(model.body)
    train(fully_shard(model), data, make_optimizer(), end_step)


def trainer(model, data, make_optimizer, end_step):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Ends(TrainerCallback):
        def on_optimizer_step(self, *_, **__):
            end_step()

    quiet = {"save_strategy": "no", "disable_tqdm": True, "ddp_find_unused_parameters": False}
    arguments = TrainingArguments(per_device_train_batch_size=BATCH, num_train_epochs=1, **quiet)
    optimizers = make_optimizer(), None
    Trainer(model, arguments, train_dataset=data, optimizers=optimizers, callbacks=[Ends]).train()


def lightning(model, data, make_optimizer, end_step):
    from lightning import LightningModule, Trainer

    class Module(LightningModule):
        def training_step(self, batch):
            return self.net(**batch)

        def optimizer_step(self, *arguments):
            super().optimizer_step(*arguments)
            end_step()

        def configure_optimizers(self):
            return make_optimizer()

    module, gpus = Module(), int(os.environ["LOCAL_WORLD_SIZE"])
    module.net = model
    place = {"strategy": "ddp", "devices": gpus, "num_nodes": dist.get_world_size() // gpus}
    Trainer(max_epochs=1, barebones=True, **place).fit(module, loader(data))


def choose_kernels(has_triton):
    """Triton's kernels allocate nothing, and are slow to interpret. So they are only counted."""
    from triton import JITFunction

    from arignote.drop_in.qsgd import fastest as of_qsgd
    from arignote.rules.trickle.passes import fastest as of_trickle

    JITFunction.run = lambda *_, **__: cuda_stand_in.runtime().stand_in_begin_kernel(None)
    of_trickle.has_kernel = of_qsgd.has_kernels = lambda *_: has_triton
    of_qsgd.codec_for.cache_clear()


def run(loop, model, optimizer, steps, rule="", dtype="float32", gated=(), has_triton=None):
    if has_triton is not None:
        choose_kernels(has_triton)
    if rule:
        os.environ["ARIGNOTE_RULE"] = rule
    torch.manual_seed(0)
    samples = torch.randn(steps * BATCH * dist.get_world_size(), 64)
    data = [{"x": x, "labels": number % 4} for number, x in enumerate(samples)]
    counted = Steps(gated)
    model = globals()[model]().to("cuda", getattr(torch, dtype))
    with patch.object(torch.Tensor, "backward", lambda *a, **k: counted.backward(*a, **k)):
        globals()[loop](model, data, lambda: optimizer_for(model, optimizer), counted.end)
    torch.cuda.synchronize()
    return {"steps": counted.rows}


pretend_that_the_host_is_ahead()
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
name = sys.argv[1]
with Path(f"{name}-{dist.get_rank()}.jsonl").open("w") as file:
    for case in json.loads(Path(f"{name}.json").read_text()):
        print("case", case, flush=True)
        print(json.dumps(run(**case)), file=file, flush=True)
        gc.collect()
dist.barrier()
dist.destroy_process_group()
