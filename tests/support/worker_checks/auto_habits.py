"""DDP scripts that test the `auto` rule on a simulated slow network.

Usage: `auto_habits.py HOSTS PLAN [MODULE...]`. HOSTS has one letter per worker, naming its host.
The JSON file PLAN gives each job as the name of a scenario below, the fields of a generated script,
or a command whose script sets `result`. The switch to `trickle` is permanent, so each job gets new
workers, forked after importing the MODULEs. They write JOB-RANK.json and JOB-RANK.err.
"""

import atexit
import copy
import faulthandler
import gc
import json
import os
import runpy
import sys
import time
import weakref
from contextlib import nullcontext
from datetime import timedelta
from functools import partial
from importlib import import_module
from pathlib import Path

import drawn_scripts
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import broadcast
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch_launch import free_port

FEATURES, OUTPUTS, STEPS, LATER = 24, 4, 60, 12


def pretend_link(share):
    """Make `qsgd` measure one-second steps that spend the fraction `share` on communication."""
    from arignote.drop_in.auto import trial
    from arignote.drop_in.qsgd.step import MeasuredLink, Timing
    from arignote.drop_in.qsgd.timer import Timer

    agree = Timer.agree

    def agree_on_share(timer):
        return Timing(share, 1.0, passes=agree(timer).passes)

    Timer.agree = agree_on_share
    trial.measure_link = lambda: MeasuredLink(1.0, 1.0)


class Plain:
    """The base DDP training scenario, in which each worker sees only some of the input features."""

    options = {}  # noqa: RUF012
    batches = 1

    def __init__(self):
        self.rank, self.size = dist.get_rank(), dist.get_world_size()
        torch.manual_seed(0)
        self.truth = torch.randn(FEATURES, OUTPUTS)
        self.net = self.build()
        self.model = self.wrap()
        self.optimizer = self.make_optimizer()
        torch.manual_seed(1 + self.rank)

    def build(self):
        return nn.Sequential(nn.Linear(FEATURES, OUTPUTS))

    def wrap(self):
        return DistributedDataParallel(self.net, **self.options)

    def make_optimizer(self):
        return torch.optim.SGD(self.net.parameters(), 0.2 * self.size)

    def loss(self):
        inputs = torch.randn(64, FEATURES) * (torch.arange(FEATURES) % self.size == self.rank)
        return (self.model(inputs) - inputs @ self.truth).square().mean() / self.batches

    def backward(self):
        self.net.zero_grad()
        for _ in range(self.batches):
            self.loss().backward()

    def step(self, step):
        self.backward()
        self.optimizer.step()

    def train(self):
        for step in range(STEPS):
            self.step(step)

    def run(self):
        self.train()
        weight = self.net[0].weight.detach()
        unexplained = (weight.T - self.truth).square().sum() / self.truth.square().sum()
        return {"unexplained": float(unexplained), "sum": float(weight.double().sum())}


class FastLink(Plain):
    def train(self):
        pretend_link(0.03)
        super().train()


class MiddlingLink(Plain):
    def train(self):
        pretend_link(0.15)
        super().train()


class SlowsDown(Plain):
    """The network becomes the bottleneck only after `auto` has made its first decision."""

    def step(self, step):
        if step in (0, LATER):
            pretend_link(0.9 if step else 0.01)
        super().step(step)


class SlowsDownAndOverwrites(SlowsDown):
    def step(self, step):
        super().step(step)
        if step > LATER:
            self.net[0].bias.data.zero_()


class ShardsSlowDown(SlowsDown):
    def wrap(self):
        from torch.distributed.fsdp import fully_shard

        return fully_shard(self.net)

    def run(self):
        self.train()
        self.net.unshard()
        self.train = lambda: None
        return super().run()


class UsesScaler(Plain):
    """Reads a disabled GradScaler, and saves an enabled GradScaler, in every step."""

    def train(self):
        self.scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
        for _ in range(STEPS):
            self.net.zero_grad()
            self.scaler.scale(self.loss()).backward()
            self.scaler.step(self.optimizer)
            self.scaler.update()
            self.after_step()

    def after_step(self):
        torch.amp.GradScaler("cpu", enabled=False).get_scale()
        copy.deepcopy(self.scaler).state_dict()


class ReadsScale(UsesScaler):
    def after_step(self):
        self.scaler.get_scale()


class AccelerateScales(Plain):
    """Uses Accelerate's wrappers with a GradScaler, which Accelerate creates only for a GPU."""

    def train(self):
        from accelerate import Accelerator

        self.accelerator = Accelerator(cpu=True)
        self.accelerator.scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
        schedule = torch.optim.lr_scheduler.ConstantLR(self.optimizer, 1.0)
        optimizer, schedule = self.accelerator.prepare(self.optimizer, schedule)
        for _ in range(STEPS):
            optimizer.zero_grad()
            self.accelerator.scaler.scale(self.loss()).backward()
            optimizer.step()
            schedule.step()
            self.after_step()

    def after_step(self):
        pass


class AsksAccelerate(AccelerateScales):
    def after_step(self):
        assert not self.accelerator.optimizer_step_was_skipped


class OwnCheckpoints(FastLink):
    def train(self):
        self.net[0].bias.data += self.rank
        super().train()


class BusyCores(Plain):
    def train(self):
        from arignote.drop_in.auto import trial
        from arignote.drop_in.qsgd.step import MeasuredLink

        trial.measure_link = lambda: MeasuredLink(1.25e8, 0.001)
        super().train()


class SecondStage(Plain):
    """Trains a second model while the first model, its DDP wrapper and its optimizer stay alive."""

    def second(self):
        from torch.distributed.optim import ZeroRedundancyOptimizer

        self.net = self.build()
        self.model = self.wrap()
        self.optimizer = ZeroRedundancyOptimizer(self.net.parameters(), torch.optim.SGD, lr=0.4)

    def train(self):
        for step in range(LATER):
            self.step(step)
        self.first = self.model, self.optimizer
        self.second()
        super().train()


class SecondStageOfTheSameModule(SecondStage):
    def build(self):
        return getattr(self, "net", None) or super().build()


class SecondStageWithJoin(SecondStage):
    def train(self):
        for step in range(LATER):
            self.step(step)
        self.second()
        self.optimizer = self.make_optimizer()
        with self.model.join():
            for step in range(LATER * (1 + self.rank)):
                self.step(step)
        Plain.train(self)


class OptimizerGoesOn(SecondStage):
    """Reuses an optimizer in a second stage after its state has diverged under `trickle`."""

    def make_optimizer(self):
        return torch.optim.AdamW(self.net.parameters(), 0.1)

    def second(self):
        pretend_link(0.03)
        self.model = self.wrap()


class OptimizerGoesOnSecond(OptimizerGoesOn):
    """Reuses the optimizer after another DDP model runs backward first, as in a GAN."""

    def second(self):
        super().second()
        DistributedDataParallel(nn.Linear(2, 1))(torch.ones(2)).backward()


class ScalerGoesOn(SecondStage):
    """Reuses a `GradScaler` whose scale was halved on only one worker under `trickle`."""

    def __init__(self):
        super().__init__()
        self.scaler, self.count = torch.amp.GradScaler("cpu", init_scale=4.0), 0

    def second(self):
        assert self.scaler.get_scale() == (4, 2)[self.rank]
        pretend_link(0.03)
        self.model = self.wrap()

    def step(self, step):
        self.count += 1
        self.net.zero_grad()
        overflows = (self.count, self.rank) == (LATER - 2, 1)
        self.scaler.scale(self.loss() * (torch.inf if overflows else 1)).backward()
        self.scaler.step(self.optimizer)
        self.scaler.update()


class SecondPlainStage(SecondStage):
    def second(self):
        Plain.__init__(self)


class FirstModelTrainsOn(Plain):
    def train(self):
        for step in range(LATER):
            self.step(step)
        pretend_link(0.03)
        other = Plain()
        for step in range(STEPS):
            self.step(step)
            other.step(step)
        assert other.run()["unexplained"] < 0.1


class MergedAdapters(Plain):
    def build(self):
        return nn.Sequential(LowRank())

    def make_optimizer(self):
        return torch.optim.AdamW(self.net.parameters(), 0.05)

    def step(self, step):
        super().step(step)
        if step == LATER + 2:
            layer = self.net[0]
            layer.base = nn.Parameter(layer.weight.detach(), requires_grad=False)
            layer.up.data.zero_()


class FrozenAverage(Plain):
    """Keeps a moving average of the weight in a frozen parameter of the model."""

    def build(self):
        net = super().build()
        net.kept = nn.Parameter(net[0].weight.detach().clone(), requires_grad=False)
        return net

    def step(self, step):
        super().step(step)
        self.net.kept.lerp_(self.net[0].weight.detach(), 0.1)


class FrozenGram(FrozenAverage):
    def step(self, step):
        Plain.step(self, step)
        self.net.kept.copy_(self.net[0].weight.detach().flip(1).square())


class LateOverwrites(Plain):
    """Starts to apply its updates to a private copy of the weights after the switch."""

    def make_optimizer(self):
        return torch.optim.SGD(self.net.parameters(), 0.05)

    def step(self, step):
        weight = self.net[0].weight
        if step <= LATER:
            self.own = weight.detach().clone()
        super().step(step)
        if step >= LATER:
            weight.data.copy_(self.own.add_(weight.grad, alpha=-0.05))


class LateUnequalRates(Plain):
    """Only one worker's scheduler finds that the loss has stopped improving."""

    def step(self, step):
        if step == LATER:
            self.optimizer.param_groups[0]["lr"] /= 1 + self.rank
        super().step(step)


class ScheduleByClock(Plain):
    """The learning rate falls to almost zero, and one worker's schedule is two steps behind."""

    def step(self, step):
        lag = 2 * self.rank * (step > LATER)
        self.optimizer.param_groups[0]["lr"] = 0.4 * (1 - (step - lag) / STEPS)
        super().step(step)


class OpposedHosts(Plain):
    """The hosts' targets have opposite offsets, as if the data were sorted by their target."""

    def loss(self):
        inputs = torch.randn(64, FEATURES)
        offset = 10 if 2 * self.rank < self.size else -10
        errors = self.model(inputs) - inputs @ self.truth - offset
        return errors.square().mean() / self.batches / 8

    def make_optimizer(self):
        return torch.optim.SGD(self.net.parameters(), 0.8)


class OpposedOnlyAtFirst(SlowsDown, OpposedHosts):
    """A trained model can hide sorted data, so the first steps count even on a fast network."""

    def step(self, step):
        self.loss = partial((OpposedHosts if step < LATER else Plain).loss, self)
        super().step(step)


class OpposedHostsAccumulate(OpposedHosts):
    batches = 4


class OpposedShards(OpposedHosts):
    def wrap(self):
        from torch.distributed.fsdp import fully_shard

        return fully_shard(self.net)

    def run(self):
        self.train()
        self.net.unshard()
        self.train = lambda: None
        return super().run()


class AlwaysEvaluates(Plain):
    def step(self, step):
        self.net.train()
        super().step(step)
        self.evaluate(step)

    def evaluate(self, step):
        self.net.eval()


class OftenEvaluates(AlwaysEvaluates):
    def evaluate(self, step):
        copy.deepcopy(self.net).eval()
        if step in (0, 2):
            self.net.eval()


class StaticGraph(Plain):
    options = {"static_graph": True}  # noqa: RUF012


class BucketViews(Plain):
    options = {"gradient_as_bucket_view": True, "find_unused_parameters": True}  # noqa: RUF012

    def step(self, step):
        self.loss().backward()
        with torch.no_grad():
            self.optimizer.step()
        self.optimizer.zero_grad(set_to_none=False)


class Accumulation(Plain):
    batches = 7


class FirstStepsOverflow(Plain):
    def train(self):
        scaler = torch.amp.GradScaler("cpu")
        for step in range(STEPS):
            self.net.zero_grad()
            overflows = step in (0, 1, 2, 3, 6, 7) and self.rank == 1
            scaler.scale(self.loss() * (torch.inf if overflows else 1)).backward()
            scaler.step(self.optimizer)
            scaler.update()


class Evaluation(Plain):
    def step(self, step):
        super().step(step)
        dist.all_reduce(torch.zeros(100_000 if step == 1 else 2))


class Copies(Plain):
    """Keeps an EMA copy of the DDP model on rank 0 and a teacher model on every rank."""

    def train(self):
        teacher = DistributedDataParallel(self.build())
        average = copy.deepcopy(self.model) if self.rank == 0 else None
        for step in range(STEPS):
            with torch.no_grad():
                teacher(torch.ones(FEATURES))
            self.step(step)
            if average is not None:
                average.load_state_dict(self.model.state_dict())
                average(torch.ones(FEATURES))


class OwnConstants(Plain):
    """Checks that frozen parameters keep their per-worker values while buffers follow rank 0."""

    def build(self):
        net = super().build()
        net.own = nn.Parameter(torch.zeros(3), requires_grad=False)
        net.register_buffer("common", torch.zeros(3))
        return net

    def step(self, step):
        if step == 0:
            self.net.own.data += self.rank
        self.backward()
        self.net.common += 1 + self.rank * (step < 4)
        self.optimizer.step()
        assert self.net.own[0] == self.rank and (step != 3 or self.net.common[0] == 4)


class LoadAndWrapAgain(Plain):
    def step(self, step):
        if step == LATER:
            self.net.load_state_dict({k: 0 * v for k, v in self.net.state_dict().items()})
        if step in (1, 2 * LATER):
            self.model = None
            self.model = self.wrap()
        super().step(step)


class LowRank(nn.Module):
    def __init__(self):
        super().__init__()
        self.base = nn.Parameter(torch.randn(OUTPUTS, FEATURES) / 4, requires_grad=False)
        self.down = nn.Parameter(torch.randn(2 * OUTPUTS, FEATURES) / 4)
        self.up = nn.Parameter(torch.zeros(OUTPUTS, 2 * OUTPUTS))

    @property
    def weight(self):
        return self.base + self.up @ self.down

    def forward(self, inputs):
        return inputs @ self.weight.T


class Adapters(Plain):
    """Trains LoRA-style adapters, with frozen weights in the optimizer and zero first gradients."""

    def build(self):
        return nn.Sequential(LowRank())

    def make_optimizer(self):
        return torch.optim.AdamW(self.net.parameters(), 0.05)

    def train(self):
        base = self.net[0].base.clone()
        super().train()
        assert torch.equal(base, self.net[0].base)


class HarmlessHooks(Plain):
    def step(self, step):
        seen = []
        with (
            self.optimizer.register_step_pre_hook(lambda *_: seen.append("before")),
            self.optimizer.register_step_post_hook(lambda *_: seen.append("after")),
        ):
            assert self.optimizer.step(lambda: self.backward() or "loss") == "loss"
        assert seen == ["before", "after"]


class FreedBuckets(Plain):
    """Checks that the switch to `trickle` frees DDP's reducer, as the memory estimate assumes."""

    def train(self):
        reducer = weakref.ref(self.model.reducer)
        gc.disable()
        for step in range(STEPS):
            self.step(step)
            assert (reducer() is None) == (step >= 3)


class Compiled(Plain):
    def wrap(self):
        self.update = torch.compile(lambda: self.optimizer.step(), backend="eager")
        return torch.compile(super().wrap(), backend="aot_eager")

    def step(self, step):
        self.backward()
        self.update()


class OwnHook(Plain):
    def wrap(self):
        from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook

        model = super().wrap()
        model.register_comm_hook(None, allreduce_hook)
        return model


class Join(Plain):
    def train(self):
        with self.model.join():
            for step in range(STEPS if self.rank == 0 else 2):
                self.step(step)
        super().train()


class Subclass(Plain):
    def make_optimizer(self):
        return type("SGD", (torch.optim.SGD,), {})(self.net.parameters(), 0.4)


class Lookahead(Plain):
    def make_optimizer(self):
        return Slow(super().make_optimizer())


class Slow:
    def __init__(self, inner):
        self.inner, self.param_groups = inner, inner.param_groups

    def step(self):
        self.inner.step()


class Overwrites(Plain):
    def step(self, step):
        super().step(step)
        self.net[0].bias.data.zero_()


class PreHookOverwrites(Plain):
    def overwrite(self, *_):
        self.net[0].bias.data.zero_()

    def train(self):
        self.optimizer.register_step_pre_hook(self.overwrite)
        super().train()


class PostHookOverwrites(PreHookOverwrites):
    def train(self):
        self.optimizer.register_step_post_hook(self.overwrite)
        Plain.train(self)


class GlobalHookOverwrites(PreHookOverwrites):
    def train(self):
        register_optimizer_step_post_hook(self.overwrite)
        Plain.train(self)


class ClosureOverwrites(PreHookOverwrites):
    def step(self, step):
        self.optimizer.step(closure=lambda: self.backward() or self.overwrite())

    train = Plain.train


class SkipsAlone(Plain):
    """The last worker skips the optimizer step at which `auto` would switch to `trickle`."""

    def train(self):
        from arignote.drop_in.auto import trial

        trial._LATE_SECONDS = 0.0  # That leaves the second which a step seems to take.
        super().train()

    def is_odd_one(self, step):
        return step == 3 and self.rank == self.size - 1

    def step(self, step):
        self.backward()
        if not self.is_odd_one(step):
            self.optimizer.step()


class SkipsBeforeCollective(SkipsAlone):
    def step(self, step):
        super().step(step)
        dist.barrier()


class SkipsItsLastStep(SkipsAlone):
    def step(self, step):
        if step <= 3:
            super().step(step)


class StepsLate(SkipsAlone):
    """The last worker steps only after the others have given up on switching to `trickle`."""

    def step(self, step):
        self.backward()
        if not self.is_odd_one(step):
            self.optimizer.step()
        dist.barrier()
        if self.is_odd_one(step):
            self.optimizer.step()


class LinkAwayAtItsStep(SkipsAlone):
    """Simulates a network outage that delays the last worker's step until the others give up."""

    def step(self, step):
        self.backward()
        gave_up = Path("gave-up")
        while self.is_odd_one(step) and not gave_up.exists():
            time.sleep(0.01)
        self.optimizer.step()
        if step == 3:
            gave_up.touch()


class CoupledDecay(Plain):
    def make_optimizer(self):
        return torch.optim.Adam(self.net.parameters(), 0.1, weight_decay=1e-4)


class ByHand(Plain):
    def make_optimizer(self):
        return None

    def step(self, step):
        self.backward()
        for one in self.net.parameters():
            one.data -= 0.4 * one.grad


class SumInStep(Plain):
    def make_optimizer(self):
        optimizer = super().make_optimizer()
        optimizer.register_step_post_hook(lambda *_: dist.all_reduce(torch.zeros(1)))
        return optimizer


class OwnerUpdates(Plain):
    def step(self, step):
        super().step(step)
        broadcast(self.net[0].weight.data, 0)


class LargeCollectives(Plain):
    def step(self, step):
        super().step(step)
        dist.all_reduce(torch.zeros(1000))


class LocalSteps(Plain):
    def step(self, step):
        with self.model.no_sync() if step == 1 else nullcontext():
            super().step(step)


class IdleOptimizer(Plain):
    def train(self):
        self.for_later = torch.optim.LBFGS(self.net.parameters())
        super().train()


class TwoWrappers(Plain):
    def train(self):
        other = Plain()
        for step in range(STEPS):
            self.step(step)
            other.step(step)


class NestedWrappers(Plain):
    """Wraps the model itself, as if it were then passed to `accelerator.prepare`."""

    def wrap(self):
        return DistributedDataParallel(super().wrap())


class WrappedTeacher(Plain):
    """The teacher shares a frozen layer with the student, whose optimizer holds that layer."""

    def build(self):
        frozen = nn.Linear(OUTPUTS, OUTPUTS, bias=False).requires_grad_(False)
        nn.init.eye_(frozen.weight)
        self.teacher = DistributedDataParallel(nn.Sequential(*super().build(), frozen))
        return super().build().append(frozen)

    def step(self, step):
        with torch.no_grad():
            self.teacher(torch.ones(1, FEATURES))
        super().step(step)


class SecondWrapperWaits(Plain):
    def train(self):
        self.other = Plain()
        super().train()


class FrozenForNow(Plain):
    options = {"find_unused_parameters": True}  # noqa: RUF012

    def step(self, step):
        self.net[0].bias.requires_grad_(step > LATER)
        super().step(step)


class UnlikeRates(Plain):
    def make_optimizer(self):
        return torch.optim.SGD(self.net.parameters(), 0.4)

    def step(self, step):
        super().step(step)
        # Rates that differ from the start would stop the run.
        self.optimizer.param_groups[0]["lr"] = 0.4 + 0.01 * self.rank


class LateJoin(Plain):
    def step(self, step):
        with self.model.join() if step == LATER else nullcontext():
            super().step(step)


class LateLBFGS(Plain):
    def step(self, step):
        if step == LATER:
            torch.optim.LBFGS(self.net.parameters())
        super().step(step)


class LateLayer(Plain):
    def build(self):
        net = super().build()
        net[0].bias.requires_grad_(False)
        return net

    def step(self, step):
        self.net[0].bias.requires_grad_(step > LATER)
        super().step(step)


class LateRates(Plain):
    def step(self, step):
        if step == LATER:
            self.optimizer.param_groups[0]["lr"] /= 1 + self.rank
        super().step(step)


class LaggingSchedule(Plain):
    def train(self):
        schedule = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.98)
        for step in range(STEPS):
            self.backward()
            if (step, self.rank) != (LATER, 1):
                self.optimizer.step()
                schedule.step()


class SavesAlone(Plain):
    """Only one worker finds that its validation loss has improved, and waits for the others."""

    def step(self, step):
        if step == LATER and self.rank == 1:
            dist.barrier()
        super().step(step)


class ShardedSavesAlone(SavesAlone):
    def wrap(self):
        from torch.distributed.fsdp import fully_shard

        return fully_shard(self.net)


def work(name, job):
    if isinstance(job, list):
        sys.argv = job
        result = runpy.run_path(job[0], run_name="__main__").get("result")
    else:
        result = train(name, job)
    Path(f"{name}-{os.environ['RANK']}.json").write_text(json.dumps(result))


def train(name, job):
    dist.init_process_group("gloo", timeout=timedelta(seconds=280))
    rank = dist.get_rank()
    if isinstance(job, str):
        result = globals()[job]().run()
    else:
        # These workers have different features on purpose, which could keep `auto` on qsgd.
        import_module("arignote.drop_in.auto.host_data")._LEAST_SCORE = -float("inf")
        found = drawn_scripts.Training(drawn_scripts.Script(**job), rank).run()
        torch.save(found, f"{name}-{rank}.pt")
        result = {"unexplained": found["unexplained"]}
    dist.destroy_process_group()
    return result


def main(hosts, plan, *modules):
    from arignote.comm import rendezvous
    from arignote.drop_in.ddp import reducer  # noqa: F401
    from arignote.drop_in.qsgd.fastest import codec_for

    # The compiler's import and Numba's start take longer than a job.
    import_module("torch._dynamo").reset()
    for module in modules:
        import_module(module)
    for bits in (4, 8):
        code = codec_for(bits, torch.float32, torch.device("cpu"))
        code.decode(code.encode(torch.ones(64), 1, 0)[None], torch.ones(64))
    rendezvous.host_names = lambda _: list(hosts)
    pretend_link(0.9)
    gc.freeze()
    atexit.register(gc.unfreeze)  # Triton would report its frozen objects as memory leaks.
    for name, job in json.loads(Path(plan).read_text()).items():
        os.environ.update(MASTER_PORT=str(free_port()), WORLD_SIZE=str(len(hosts)))
        for rank in range(len(hosts)):
            if not os.fork():
                faulthandler.dump_traceback_later(150, exit=True)
                os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank))
                os.dup2(os.open(f"{name}-{rank}.err", os.O_WRONLY | os.O_CREAT), 2)
                work(name, job)
                return
        codes = [os.waitstatus_to_exitcode(os.wait()[1]) for _ in hosts]
        Path(f"{name}.codes").write_text(json.dumps(codes))


if __name__ == "__main__":
    main(*sys.argv[1:])
