"""The axes of the loop: the optimizer, the step, and what else the script does on the side."""

from __future__ import annotations

import copy
import io
from contextlib import nullcontext

import torch
from torch import nn, optim
from torch.utils.data import DataLoader

from composed.habit import AXES, Refusal

optimizer, loop, aside = AXES["optimizer"], AXES["loop"], AXES["aside"]

NEEDS_BSP = Refusal("bsp", when=lambda example: example.has("exchanges weights"), required=True)
FOLLOWED_BY_BSP = Refusal("bsp", when=lambda example: example.has("exchanges weights"))


def drift(words):
    """The description of a habit that makes the workers differ, so that bsp must stop."""
    return {
        "traits": ["drifts"],
        "excludes": ["exchanges weights", "drifts", "may be zero", "no optimizer"],
        "refusals": [Refusal(words, required=True)],
    }


# Optimizers: each habit returns a list of them. A large eps keeps Adam from magnifying the
# rounding errors of gradients that are 0.


@optimizer()
def sgd(net):
    return [optim.SGD(net.parameters(), 0.1)]


@optimizer(traits=["dense", "notices 0"])
def momentum(net):
    return [optim.SGD(net.parameters(), 0.05, momentum=0.9, weight_decay=0.05, nesterov=True)]


@optimizer(traits=["dense", "notices 0"])
def adam(net):
    return [optim.Adam(net.parameters(), 0.02, eps=1e-3, foreach=True)]


@optimizer(traits=["dense", "notices 0"], excludes=["complex", "strided", "autograd.grad"])
def fused_adam(net):
    return [optim.Adam(net.parameters(), 0.02, eps=1e-3, fused=True)]


@optimizer(traits=["dense", "notices 0"])
def adamw_with_groups(net):
    groups = [
        {"params": [p for name, p in net.named_parameters() if "bias" in name], "lr": 0.05},
        {"params": [p for name, p in net.named_parameters() if "bias" not in name]},
    ]
    return [optim.AdamW(groups, 0.02, eps=1e-3, weight_decay=0.1)]


@optimizer(traits=["notices 0"], excludes=["closure"])
def two_optimizers(net):
    rest = [p for name, p in net.named_parameters() if not name.startswith("head")]
    return [optim.Adam(net.head.parameters(), 0.02, eps=1e-3), optim.SGD(rest, 0.1)]


@optimizer(arguments={"factor": 0.5})
def step_with_arguments(net):
    class Scaled(optim.Optimizer):
        def step(self, closure=None, *, factor):
            loss = closure() if closure else None
            for group in self.param_groups:
                descend(group["params"], group["lr"] * factor)
            return loss

    return [Scaled(net.parameters(), {"lr": 0.2})]


@optimizer(
    traits=["dense", "one group", "notices 0"],
    excludes=["no closure", "strided", "may be zero", "feeds back"],
    refusals=[NEEDS_BSP],
)
def lbfgs(net):
    return [optim.LBFGS(net.parameters(), 0.1, max_iter=2, history_size=2)]


@optimizer(traits=["no optimizer"], excludes=["closure", "scaler"], refusals=[NEEDS_BSP])
def by_hand(net):
    return []


@torch.no_grad()
def descend(parameters, rate):
    for parameter in parameters:
        if parameter.grad is not None:
            parameter.add_(parameter.grad, alpha=-rate)


# Steps: each habit takes a batch, and returns whether it has made a step. The option `passes` is
# the number of batches in a step.


def step(*, traits=(), **description):
    """Add a habit whose optimizer gets no closure."""
    return loop(traits=["no closure", *traits], **description)


@step(often=9)
def plain(run, batch):
    run.zero_grad()
    run.loss(batch).backward()
    return run.step()


@step()
def zeros_kept_after_the_step(run, batch):
    run.loss(batch).backward()
    run.step()
    run.zero_grad(set_to_none=False)
    return True


@step()
def zeroed_after_forward(run, batch):
    loss = run.loss(batch)
    run.zero_grad()
    loss.backward()
    return run.step()


@step(traits=["dense"])
def clipped(run, batch):
    run.zero_grad()
    run.loss(batch).backward()
    nn.utils.clip_grad_norm_(run.net.parameters(), 0.2)
    return run.step()


@step(traits=["accumulates"], passes=2)
def accumulated(run, batch):
    run.loss(batch).backward()
    return finish_accumulation(run)


@step(traits=["accumulates", "no_sync"], passes=3)
def accumulated_without_sync(run, batch):
    with nullcontext() if run.batches % run.passes == 0 else run.door.no_sync():
        run.loss(batch).backward()
    return finish_accumulation(run)


def finish_accumulation(run):
    if run.batches % run.passes:
        return False
    run.step()
    run.zero_grad()
    return True


@step(traits=["passes differ", "no_sync"], excludes=["by rows", "penalty"])
def row_by_row(run, batch):
    """A batch is split to save memory, so in an uneven step the workers make different passes."""
    run.zero_grad()
    for left, row in zip(range(len(batch), 0, -1), batch.split(1), strict=True):
        with run.door.no_sync() if left > 1 else nullcontext():
            run.loss(row).backward()
    return run.step()


@step()
def two_backward_passes(run, batch):
    run.zero_grad()
    run.loss(batch).backward()
    run.door.loss(lambda _: 0.1 * run.net.head.weight.square().sum(), batch).backward()
    return run.step()


@step(traits=["scaler"])
def scaled(run, batch):
    scaler = run.kept("scaler", lambda: torch.amp.GradScaler("cpu", growth_interval=2))
    run.zero_grad()
    loss = run.loss(batch) + 0 * (run.net.head.bias.sum() + run.net.stem.bias.sum())
    if run.example.workers > 1 and run.epoch == 0 and 1 in batch:
        loss = loss + torch.inf * run.net.head.bias.sum()
    scaler.scale(loss).backward()
    for each in run.optimizers:
        scaler.step(each, **run.arguments)
    scaler.update()
    return True


@step(traits=["scaler", "dense", "accumulates"], passes=2)
def scaled_accumulated_and_clipped(run, batch):
    scaler = run.kept("scaler", lambda: torch.amp.GradScaler("cpu", growth_interval=2))
    loss = run.loss(batch) + 0 * (run.net.head.bias.sum() + run.net.stem.bias.sum())
    scaler.scale(loss).backward()
    if run.batches % run.passes:
        return False
    for each in run.optimizers:
        scaler.unscale_(each)
    nn.utils.clip_grad_norm_(run.net.parameters(), 0.2)
    for each in run.optimizers:
        scaler.step(each, **run.arguments)
    scaler.update()
    run.zero_grad()
    return True


@loop(traits=["closure"])
def closure(run, batch):
    def evaluate():
        run.zero_grad()
        loss = run.loss(batch)
        loss.backward()
        return loss

    run.optimizers[0].step(evaluate, **run.arguments)
    return True


def set_gradients(run, batch):
    trained = [p for p in run.net.parameters() if p.requires_grad]
    gradients = torch.autograd.grad(run.loss(batch), trained, allow_unused=True)
    for parameter, gradient in zip(trained, gradients, strict=True):
        # Torch cannot clip a gradient that autograd has expanded from one element.
        parameter.grad = (
            gradient.contiguous() if gradient is not None and not gradient.is_sparse else gradient
        )


NOT_AVERAGED = "average_gradients"


# Autograd sums the gradients of a weight that is used several times in place, as clipping would.
@step(traits=["autograd.grad"], excludes=["no optimizer"], refusals=[Refusal(NOT_AVERAGED)])
def gradients_set_by_hand(run, batch):
    set_gradients(run, batch)
    return run.step()


@step(
    traits=["autograd.grad", "drifts"],
    excludes=["exchanges weights", "drifts", "may be zero", "part of the data", "attaches again"],
    refusals=[Refusal(NOT_AVERAGED, required=True)],
)
def neither_backward_nor_optimizer(run, batch):
    set_gradients(run, batch)
    descend(run.net.parameters(), 0.1)
    return True


@step(
    traits=["autograd.grad", "dense"],
    excludes=["no optimizer"],
    refusals=[Refusal(NOT_AVERAGED)],
    often=1,
)
def gradients_set_by_hand_and_clipped(run, batch):
    set_gradients(run, batch)
    nn.utils.clip_grad_norm_(run.net.parameters(), 0.2)
    return run.step()


@step(traits=["autograd.grad", "dense"])
def gradients_set_by_hand_and_averaged(run, batch):
    set_gradients(run, batch)
    run.door.average_gradients()
    nn.utils.clip_grad_norm_(run.net.parameters(), 0.2)
    return run.step()


@step(traits=["notices 0"])
def gradients_replaced_after_backward(run, batch):
    run.zero_grad()
    run.loss(batch).backward()
    weight = run.net.head.weight
    if weight.grad is not None:
        weight.grad = weight.grad.tanh() + 0.1 * weight.detach()
    return run.step()


@step(traits=["notices 0"])
def gradient_kept_for_the_next_step(run, batch):
    run.zero_grad()
    run.loss(batch).backward()
    weight = run.net.head.weight
    if weight.grad is not None:
        before, run.memory["gradient"] = run.memory.get("gradient"), weight.grad
        if before is not None:
            with torch.no_grad():
                weight.add_(before, alpha=0.05)
    return run.step()


@step(traits=["second order", "second-order gradients", "autograd.grad"])
def create_graph(run, batch):
    """As for AdaHessian: `.grad` has a graph, and can be differentiated again."""
    run.zero_grad()
    run.loss(batch).backward(create_graph=True)
    if not run.example.has("local") and not run.example.has("may be zero"):
        assert run.net.head.weight.grad.requires_grad, ".grad has no graph"
    return run.step()


@step(**drift("step|differ"))
def one_worker_skips_a_step(run, batch):
    run.zero_grad()
    run.loss(batch).backward()
    return (run.door.rank == 1 and run.batches == 2) or run.step()


@step(**drift("step|same calls"))
def one_worker_skips_a_batch(run, batch):
    return (run.door.rank == 1 and run.batches == 2) or plain(run, batch)


# Asides: each habit is called at the moments "start" (before attach), "epoch" and "batch" (before
# each), "step" (after each) and "end".

aside.add("none", lambda run, moment: None, often=9)


@aside(excludes=["no optimizer"])
def schedule(run, moment):
    if moment == "start":
        run.memory["schedules"] = [optim.lr_scheduler.StepLR(o, 2, 0.45) for o in run.optimizers]
    for each in run.memory["schedules"] if moment == "step" else ():
        each.step()


def validate(run):
    """The mean of the outputs over five samples, each of which must be seen once."""
    batches = DataLoader(torch.arange(5) % len(run.data), 2, generator=torch.Generator())
    total, rows = 0.0, 0
    for batch in run.door.shard(batches):
        total += float(run.forward(run.data[batch][0]).detach().mean((1, 2)).sum())
        rows += len(batch)
    run.results += [run.door.total(total), run.door.total(rows)]
    return run.results[-2]


VALIDATES = {"excludes": ["local", "no_sync", "drifts"]}


@aside(**VALIDATES)
def validation_within_the_epoch(run, moment):
    if moment == "batch" and run.batches % 3 == 0:
        run.net.eval()
        with torch.no_grad():
            validate(run)
        run.net.train()


@aside(excludes=[*VALIDATES["excludes"], "no optimizer"])
def plateau_of_the_mean(run, moment):
    if moment == "step":
        run.net.eval()
        with torch.inference_mode():
            metric = validate(run)
        run.net.train()
        plateau(run).step(metric)


def plateau(run):
    kind = optim.lr_scheduler.ReduceLROnPlateau
    return run.kept("plateau", lambda: kind(run.optimizers[0], factor=0.5, patience=0))


@aside()
def train_mode_set_inside_the_loop(run, moment):
    if moment in ("epoch", "batch"):
        run.net.train(moment == "batch")


@aside()
def trained_in_eval_mode(run, moment):
    run.net.eval()


@aside(traits=["frozen stem"], excludes=["one group", "asynchronous"], refusals=[FOLLOWED_BY_BSP])
def unfrozen_later(run, moment):
    if moment == "start":
        run.net.stem.weight.requires_grad_(False)
    if moment == "step" and run.steps == 1:
        run.net.stem.weight.requires_grad_(True)


@aside(excludes=["no optimizer", "one group", "exchanges weights"])
def layer_and_group_added_later(run, moment):
    if moment == "step" and run.steps == 1:
        run.net.added = nn.PReLU(init=0.5)
        run.net.head.register_forward_hook(lambda _, __, outputs: run.net.added(outputs))
        run.optimizers[0].add_param_group({"params": run.net.added.parameters()})


@aside(
    excludes=["no optimizer", "one group", "exchanges weights", "autograd.grad"],
    refusals=[Refusal("not a parameter of the module", when=lambda example: True)],
    often=1,
)
def group_outside_the_module(run, moment):
    if moment == "step" and run.steps == 1:
        scale = nn.Parameter(torch.ones(()))
        run.net.head.register_forward_hook(lambda _, __, outputs: outputs * scale)
        run.optimizers[0].add_param_group({"params": [scale]})


@aside(excludes=["parametrized", "second-order gradients"])
def pickled_and_copied(run, moment):
    if moment == "step" and run.steps == 1:
        file = io.BytesIO()
        torch.save(run.net, file)
        assert b"arignote." not in file.getvalue(), "the pickled model needs Arignote"
        file.seek(0)
        for other in (torch.load(file, weights_only=False), copy.deepcopy(run.net)):
            torch.testing.assert_close(other.state_dict(), run.net.state_dict(), rtol=0, atol=0)
            # The copy is not attached: one worker can train it alone.
            if run.door.rank == 0:
                other.eval()(run.data[:1][0]).sum().backward()


@aside()
def state_loaded_again(run, moment):
    if moment == "step":
        for each in (run.net, *run.optimizers):
            each.load_state_dict(copy.deepcopy(each.state_dict()))


@aside(excludes=["borrowed memory"])
def storage_freed_and_refilled(run, moment):
    """As offloading does it. A tensor of which NumPy has made an array cannot be resized."""
    if moment == "step":
        for tensor in (*run.net.parameters(), *run.net.buffers()):
            storage = tensor.untyped_storage()
            values = storage.clone()
            storage.resize_(0)
            storage.resize_(values.nbytes()).copy_(values)


AGAIN = {"traits": ["attaches again"], "excludes": ["exchanges weights", "accumulates"]}


@aside(**AGAIN)
def detached_and_attached_again(run, moment):
    if moment == "epoch" and run.epoch:
        run.door.detach()
        run.door.attach(run)


@aside(**AGAIN)
def attached_again_as_in_a_notebook(run, moment):
    if moment == "epoch" and run.epoch:
        run.optimizers = run.example["optimizer"].code(run.net)
        run.memory.pop("scaler", None)
        run.door.attach(run)


@aside(excludes=["exchanges weights"])
def best_weights_loaded_on_one_worker(run, moment):
    if moment == "end" and run.door.rank == 0:
        run.net.head.reset_parameters()


@aside(excludes=["exchanges weights"])
def other_rounding_on_one_worker(run, moment):
    if moment == "step" and run.door.rank == 1:
        run.net.head.weight.data.mul_(1 + 2e-16)


@aside(**drift(r"head\.bias"))
def weight_changed_on_one_worker(run, moment):
    if moment == "step" and run.steps == 1 and run.door.rank == 1:
        run.net.head.bias.data[1] += 0.05


@aside(**drift(r"stem\.weight"))
def layer_reset_with_own_seeds(run, moment):
    if moment == "step" and run.steps == 1:
        own = torch.Generator().manual_seed(run.door.rank)
        run.net.stem.weight.data.normal_(0, 0.5, generator=own)


@aside(**drift("lr|learning rate"))
def plateau_of_a_local_metric(run, moment):
    if moment == "step":
        plateau(run).step(1.0 if run.door.rank else -run.steps)
