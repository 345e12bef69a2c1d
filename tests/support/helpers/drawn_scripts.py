"""DDP scripts that are composed from independent habits, and know nothing of Arignote.

As a program for two workers, `drawn_scripts.py PLAN` trains the scripts in that JSON file in turn.
Beside it, each worker leaves what it got from each script as NUMBER-RANK.pt.
"""

from __future__ import annotations

import gc
import json
import os
import sys
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.functional import mse_loss
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, DistributedSampler

AXES = {
    "optimizer": ("sgd", "momentum", "adamw"),
    "decay": ("no_decay", "weight_decay"),
    "parts": ("one_optimizer", "two_optimizers"),
    "schedule": ("constant_rate", "cosine", "warm_up"),
    "clipping": ("no_clipping", "clipped_norm"),
    "accumulation": ("one_batch", "accumulated", "accumulated_with_no_sync"),
    "step": (
        *("plain_step", "closure", "overflow_on_all", "overflow_on_one"),
        *("nan_on_all", "nan_on_one", "nan_on_one_before_barrier"),
    ),
    "precision": ("float32", "masters_in_state", "masters_as_parameters", "flat_masters"),
    "rows": ("no_set_rows", "rows_set_at_start", "rows_set_midway", "many_rows_set_midway"),
    "checkpointing": ("no_checkpointing", "reentrant", "non_reentrant"),
    "norm": ("no_norm", "batch_norm"),
    "codebook": ("no_codebook", "codebook"),
    "counter": ("no_counter", "integer_counter", "float_counter"),
    "average": ("no_average", "average_on_worker_0"),
    "logging": ("no_logging", "reduced_loss"),
}
"""A script has one habit of each axis. The first is the plain one."""
ON_ONE_WORKER = {"overflow_on_one", "nan_on_one", "nan_on_one_before_barrier"}
SKIPPING = ON_ONE_WORKER | {"overflow_on_all", "nan_on_all"}
BUFFERS = {"batch_norm", "codebook", "integer_counter", "float_counter"}

FEATURES, WIDTH, OUTPUTS, BATCH = 12, 16, 3, 32
TOKENS, USED_TOKENS = 400, 8
EPOCH_STEPS = 12


def is_right_under_ddp(habits):
    """DDP's forward pass broadcasts buffers, so one worker cannot evaluate a wrapper with them."""
    return "average_on_worker_0" not in habits or BUFFERS.isdisjoint(habits)


@dataclass(frozen=True)
class Script:
    """A training script, with its data and the rule that it runs under."""

    rule: str
    habits: list[str]
    has_equal_data: bool
    steps: int
    seed: int
    shares: str = ""

    def has(self, *habits):
        """Return whether it has any of these habits."""
        assert all(any(habit in axis for axis in AXES.values()) for habit in habits), habits
        return any(habit in self.habits for habit in habits)

    @property
    def set_rows(self):
        """The rows of the table that get no gradient, and that the script may set."""
        return slice(-100 if self.has("many_rows_set_midway") else -2, None)

    def __str__(self):
        plain = {axis[0] for axis in AXES.values()}
        habits = ", ".join(habit for habit in self.habits if habit not in plain)
        return f"{self.rule or 'DDP'} with seed {self.seed}, shares {self.shares!r} and {habits}"


class Net(nn.Module):
    def __init__(self, script):
        super().__init__()
        self.script, self.counts = script, []
        self.first = nn.Linear(FEATURES, WIDTH, bias=False)
        self.norm = nn.BatchNorm1d(WIDTH) if script.has("batch_norm") else nn.Identity()
        self.table = nn.Embedding(TOKENS, WIDTH)
        nn.init.normal_(self.table.weight, std=0.1)
        self.block = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh())
        self.head = nn.Linear(WIDTH, OUTPUTS)
        if not script.has("float32"):
            self.bfloat16()
        if script.has("codebook"):
            self.register_buffer("codebook", torch.zeros(4, FEATURES))
        if script.has("integer_counter", "float_counter"):
            self.register_buffer("counter", torch.tensor(0.0 if script.has("float_counter") else 0))

    def forward(self, inputs, tokens):
        if inputs.ndim == 3:
            # A loader's samples are equal. The mean over all of them would round by their number,
            # and trickle's workers would sooner or later send different elements because of that.
            inputs, tokens = inputs[0], tokens[0]
        self.note_counters()
        if self.script.has("codebook") and not self.codebook.any():
            # Each worker has its own seed, so they choose other rows even of the same batch.
            self.codebook.copy_(inputs[torch.randperm(BATCH)[: len(self.codebook)]])
        if self.script.has("integer_counter", "float_counter"):
            self.counter += 1
        hidden = self.norm(self.first(inputs.to(self.first.weight.dtype))) + self.table(tokens)
        if self.script.has("no_checkpointing") or not self.training:
            branch = self.block(hidden)
        else:
            branch = checkpoint(self.block, hidden, use_reentrant=self.script.has("reentrant"))
        self.note_counters()
        return self.head(hidden + 0.3 * branch).float()

    def note_counters(self):
        self.counts.append([buffer.item() for buffer in self.buffers() if buffer.ndim == 0])


class MasterSGD(torch.optim.Optimizer):
    """It updates a float32 copy in its state, and writes that over the weights."""

    def __init__(self, parameters, **defaults):
        super().__init__(parameters, defaults)

    def direction(self, gradient, state, group):
        velocity = state.setdefault("velocity", torch.zeros_like(gradient))
        return velocity.mul_(group["momentum"]).add_(gradient)

    def step(self, closure=None):
        loss = None if closure is None else closure()
        for group in self.param_groups:
            for weight in (weight for weight in group["params"] if weight.grad is not None):
                state = self.state[weight]
                master = state.setdefault("master", weight.detach().float())
                master.mul_(1 - group["lr"] * group["weight_decay"])
                master.sub_(group["lr"] * self.direction(weight.grad.float(), state, group))
                with torch.no_grad():
                    weight.copy_(master)
        return loss


class MasterAdamW(MasterSGD):
    def direction(self, gradient, state, group):
        steps = state["steps"] = state.get("steps", 0) + 1
        mean = state.setdefault("mean", torch.zeros_like(gradient)).lerp_(gradient, 0.1)
        square = state.setdefault("square", torch.zeros_like(gradient)).lerp_(gradient**2, 0.01)
        return mean / (1 - 0.9**steps) / ((square / (1 - 0.99**steps)).sqrt() + group["eps"])


class Updates:
    """The optimizers of a script, with their schedulers and the script's own master weights."""

    def __init__(self, script, net):
        self.script, self.net = script, net
        self.copies = {}
        """For each weight, the master that the script copies back, and the view for a gradient."""
        body = [*net.first.parameters(), *net.norm.parameters(), *net.block.parameters()]
        decay = 0.05 if script.has("weight_decay") else 0.0
        groups = [
            {"params": self._optimized(weights), "weight_decay": own_decay}
            for weights, own_decay in (
                (body, decay),
                ([net.table.weight], 0.0),
                (list(net.head.parameters()), decay),
            )
        ]
        self.optimized = [weight for group in groups for weight in group["params"]]
        parts = [groups[:2], groups[2:]] if script.has("two_optimizers") else [groups]
        self.optimizers = [self._optimizer(part) for part in parts]
        self.schedulers = []
        for optimizer in self.optimizers:
            schedules = torch.optim.lr_scheduler
            if script.has("cosine"):
                self.schedulers.append(schedules.CosineAnnealingLR(optimizer, script.steps + 20))
            elif script.has("warm_up"):
                self.schedulers.append(schedules.LinearLR(optimizer, 0.1, total_iters=8))

    def _optimized(self, weights):
        if self.script.has("float32", "masters_in_state"):
            return weights
        is_flat = self.script.has("flat_masters")
        sets = [weights] if is_flat else [[weight] for weight in weights]
        masters = []
        for some in sets:
            values = torch.cat([weight.detach().float().flatten() for weight in some])
            master = nn.Parameter(values if is_flat else values.view_as(some[0]))
            master.grad = torch.zeros_like(master)
            sizes = [weight.numel() for weight in some]
            pieces = (tensor.view(-1).split(sizes) for tensor in (master.detach(), master.grad))
            for weight, piece, gradient in zip(some, *pieces, strict=True):
                self.copies[weight] = piece.view_as(weight), gradient.view_as(weight)
            masters.append(master)
        return masters

    def _optimizer(self, groups):
        is_own = self.script.has("masters_in_state")
        if self.script.has("adamw"):
            # With a smaller eps, the rounding of tiny gradients would decide whole steps.
            return (MasterAdamW if is_own else torch.optim.AdamW)(groups, lr=0.02, eps=1e-3)
        rate, momentum = (0.05, 0.7) if self.script.has("momentum") else (0.15, 0.0)
        return (MasterSGD if is_own else torch.optim.SGD)(groups, lr=rate, momentum=momentum)

    def master_of(self, weight):
        """Return the float32 copy of `weight`, or None if there is none yet."""
        if weight in self.copies:
            return self.copies[weight][0]
        states = (one.state[weight] for one in self.optimizers if weight in one.state)
        return next(states, {}).get("master")

    def gradients_to_masters(self):
        for weight, (_, gradient) in self.copies.items():
            gradient.copy_(weight.grad)

    @torch.no_grad()
    def masters_to_weights(self):
        for weight, (master, _) in self.copies.items():
            weight.copy_(master)


class Training:
    """One worker's run of a script. With `is_alone`, it is one process without DDP."""

    def __init__(self, script, rank=0, *, is_alone=False):
        self.script, self.rank, self.is_alone = script, rank, is_alone
        torch.manual_seed(script.seed)
        self.truth = torch.randn(FEATURES, OUTPUTS) / (FEATURES / 2) ** 0.5
        self.new_rows = torch.randn(TOKENS, WIDTH)[script.set_rows].bfloat16().float()
        self.net = Net(script)
        self.start = self.weights()
        torch.manual_seed(script.seed + 1 + rank)
        self.data = torch.Generator().manual_seed(script.seed + rank * (not script.has_equal_data))
        self.model = self.net if is_alone else DistributedDataParallel(self.net)
        self.updates = Updates(script, self.net)
        has_scaler = script.has("overflow_on_all", "overflow_on_one")
        self.scaler = torch.amp.GradScaler("cpu", init_scale=1024, enabled=has_scaler)
        self.average = None
        self.loader = None
        if script.shares and not is_alone:
            samples = range(20 * script.steps)
            sampler = DistributedSampler(samples)
            self.loader = iter(DataLoader(samples, 5, sampler=sampler, generator=torch.Generator()))
        if script.has("average_on_worker_0"):
            ema = torch.optim.swa_utils.get_ema_multi_avg_fn(0.9)
            self.average = torch.optim.swa_utils.AveragedModel(self.model, multi_avg_fn=ema).eval()

    def weights(self):
        return {name: p.detach().float().clone() for name, p in self.net.named_parameters()}

    def batch(self, rank, rows=BATCH):
        """With disjoint data, each worker sees every second feature, and zeros for the others."""
        inputs = torch.randn(rows, FEATURES, generator=self.data)
        if not self.script.has_equal_data:
            inputs[:, 1 - rank :: 2] = 0
        tokens = torch.randint(USED_TOKENS, (rows,), generator=self.data)
        return inputs, tokens, inputs @ self.truth

    def next_batch(self):
        """With a loader, each sample stands for the same rows, so that equal data stays equal."""
        inputs, tokens, targets = self.batch(self.rank)
        if self.loader is None:
            return inputs, tokens, targets
        samples = len(next(self.loader))
        assert (samples != 5) == bool(self.script.rule)
        return torch.stack([inputs] * samples), torch.stack([tokens] * samples), targets

    def is_damaged(self, step):
        """Return whether this worker's gradient of that step is not finite."""
        if not self.script.has(*SKIPPING) or (self.script.has(*ON_ONE_WORKER) and self.rank == 0):
            return False
        return step == 2 * EPOCH_STEPS - (1 if self.script.has("nan_on_one_before_barrier") else 7)

    def backward(self, step):
        """Compute the gradients of a step, and return its last loss."""
        script = self.script
        self.net.zero_grad()
        batches = 1 if script.has("one_batch") else 2
        for number in range(batches):
            inputs, tokens, targets = self.next_batch()
            if self.is_damaged(step) and number == 0:
                targets[0] = torch.inf if self.scaler.is_enabled() else torch.nan
            is_early = script.has("accumulated_with_no_sync") and number < batches - 1
            with self.model.no_sync() if is_early and not self.is_alone else nullcontext():
                loss = mse_loss(self.model(inputs, tokens), targets)
                self.scaler.scale(loss / batches).backward()
        self.updates.gradients_to_masters()
        if script.has("clipped_norm"):
            for optimizer in self.updates.optimizers:
                self.scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(self.updates.optimized, 0.7)
        return loss.detach()

    def step(self, step):
        """Make one step, and return its last loss."""
        first, *others = optimizers = self.updates.optimizers
        if self.script.has("closure"):
            loss = first.step(partial(self.backward, step))
            optimizers = others
        else:
            loss = self.backward(step)
        skips = self.script.has("nan_on_all", "nan_on_one", "nan_on_one_before_barrier")
        if not skips or all(weight.grad.isfinite().all() for weight in self.updates.optimized):
            for optimizer in optimizers:
                self.scaler.step(optimizer)
            self.scaler.update()
            self.updates.masters_to_weights()
        for scheduler in self.updates.schedulers:
            scheduler.step()
        return loss

    def set_rows(self):
        table = self.net.table.weight
        for tensor in (table.data, self.updates.master_of(table)):
            if tensor is not None:
                tensor[self.script.set_rows] = self.new_rows.to(tensor.dtype)

    def run(self, after_step=lambda step: None):
        """Train, and return what the tests look at."""
        script = self.script
        set_at = 0 if script.has("rows_set_at_start") else EPOCH_STEPS + 2
        for step in range(script.steps):
            if step == set_at and not script.has("no_set_rows"):
                self.set_rows()
            loss = self.step(step)
            after_step(step)
            if script.has("reduced_loss") and not self.is_alone:
                dist.all_reduce(loss)
            if self.average is not None:
                self.average.update_parameters(self.model)
            if (step + 1) % EPOCH_STEPS == 0:
                self.end_epoch()
        return {
            "start": self.start,
            "weights": self.weights(),
            "new_rows": self.new_rows,
            "codebook": getattr(self.net, "codebook", None),
            "counts": torch.tensor(self.net.counts),
            "unexplained": self.unexplained(1 - self.rank),
        }

    def end_epoch(self):
        if self.average is not None and self.rank == 0:
            # Scripts often forget no_grad here.
            self.average(torch.ones(2, FEATURES), torch.zeros(2, dtype=torch.long))
        if self.script.has(*SKIPPING) and not self.is_alone:
            dist.barrier()

    @torch.no_grad()
    def unexplained(self, rank):
        """Return the loss on the data of worker `rank`, as a part of the loss of predicting 0."""
        net = Net(self.script)
        net.load_state_dict(self.net.state_dict())
        net.eval().norm.train()  # The running statistics are those of other features.
        inputs, tokens, targets = self.batch(rank, rows=512)
        return float(mse_loss(net(inputs, tokens), targets) / targets.square().mean())


def main(plan):
    dist.init_process_group("gloo", timeout=timedelta(seconds=280))
    rank = dist.get_rank()
    gc.freeze()  # It makes the collections below quick.
    for number, fields in json.loads(plan.read_text()).items():
        script = Script(**fields)
        if script.rule:
            os.environ["ARIGNOTE_RULE"] = script.rule
            os.environ["ARIGNOTE_SHARES"] = script.shares
        torch.save(Training(script, rank).run(), plan.with_name(f"{number}-{rank}.pt"))
        dist.barrier()
        gc.collect()
        gc.freeze()  # The script has imported and compiled more.
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
