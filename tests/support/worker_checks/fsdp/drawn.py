"""Generate random FSDP training scripts and check each: `drawn.py SEED SCRIPTS CHECK...`."""

import random
import sys
from itertools import count

import torch
import torch.distributed.checkpoint as dcp
from hands import HANDS
from sides import (
    HOST,
    HOSTS,
    LOCAL_RANK,
    RANK,
    SIZE,
    assert_close,
    forget_shard_access,
    hybrid_mesh,
    lines,
    lines_of_shard_access,
    mesh_of,
    of_worker_0,
    sharder,
    whole,
)
from torch import nn
from torch.distributed.checkpoint import state_dict as states
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy
from torch.distributed.tensor import distribute_tensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

from arignote.drop_in.evaluation import quantized_sum

# The checks compare weights closely, also after an evaluation has averaged them.
quantized_sum.BITS = 32
AXES = {
    "width": (7, 8, 13),
    "mesh": ("flat", "hybrid", "sliced"),
    "units": ("layers", "root", "no root", "list"),
    "options": ("none", "gathered", "number", "offload", "float64"),
    "start": ("seeded", "scattered", "broadcast", "full"),
    "model": ("plain", "tied", "frozen", "recomputed", "reentrant"),
    "optimizer": ("adamw", "sgd", "nesterov", "two", "rmsprop"),
    "step": ("plain", "clipped", "accumulated", "no sync", "closure"),
    "between": ("nothing", "evaluation", "state dict", "resume", "swap"),
    "by hand": ("norm", "items", "ema", "owners", "data"),
}
FEATURES = 3
"""The number of input features that belong to each host."""
TRICKLE = "trickle:one_in=3,delay=2"
folders = count()


class Network(nn.Module):
    """A small network whose last layer has one row, so most workers get an empty shard of it."""

    def __init__(self, habits):
        super().__init__()
        width = habits["width"]
        self.kind = habits["model"]
        self.first = nn.Linear(FEATURES * len(HOSTS), width)
        self.block = nn.Sequential(nn.Linear(width, width), nn.Tanh(), nn.Linear(width, width))
        self.last = nn.Linear(width, 1)
        if self.kind == "tied":
            self.block[2].weight = self.block[0].weight
        self.block.requires_grad_(self.kind != "frozen")

    def forward(self, x):
        x = self.first(x)
        if self.kind in ("recomputed", "reentrant") and torch.is_grad_enabled():
            return self.last(x + checkpoint(self.block, x, use_reentrant=self.kind == "reentrant"))
        return self.last(x + self.block(x))


def mesh_for(habits):
    if habits["mesh"] == "hybrid":
        return hybrid_mesh()
    return mesh_of(dp=SIZE, tp=1)["dp"] if habits["mesh"] == "sliced" else mesh_of(dp=SIZE)


def sharded(habits, side):
    torch.manual_seed(0)
    model = Network(habits)
    if side == "ddp":
        sharder(TRICKLE)
        return DistributedDataParallel(model)
    initial = model.state_dict()
    if habits["start"] != "seeded":
        with torch.device("meta"):
            model = Network(habits)
    mesh = mesh_for(habits)
    options = {
        "gathered": {"reshard_after_forward": False},
        "number": {"reshard_after_forward": side in ("plain", "alone") or SIZE},
        "offload": {"offload_policy": CPUOffloadPolicy(pin_memory=False)},
        "float64": {"mp_policy": MixedPrecisionPolicy(torch.float64, torch.float32)},
    }.get(habits["options"], {})
    units = {
        "layers": [*model.children(), model],
        "root": [model],
        "no root": model.children(),
        "list": [model.block, [model.first, model.last], model],
    }
    for unit in units[habits["units"]]:
        sharder(side, mesh)(unit, **options)
    load(model, initial, habits["start"], is_source=RANK == 0 or side == "alone")
    return model


def load(model, initial, how, *, is_source):
    if how == "scattered":
        state = {
            name: distribute_tensor(initial[name] * is_source, one.device_mesh, one.placements)
            for name, one in model.state_dict().items()
        }
        model.to_empty(device="cpu").load_state_dict(state, assign=model.kind != "tied")
    elif how != "seeded":
        sends = how == "broadcast"
        options = states.StateDictOptions(full_state_dict=True, broadcast_from_rank0=sends)
        model.to_empty(device="cpu")
        states.set_model_state_dict(model, {} if RANK and sends else initial, options=options)


def optimizers_for(model, kind):
    trained = [one for one in model.parameters() if one.requires_grad]
    optim = torch.optim
    if kind == "two":
        return [optim.AdamW(trained[:-2], 0.02, eps=1e-3), optim.SGD(trained[-2:], 0.02)]
    if kind == "adamw":
        return [optim.AdamW(trained, 0.02, eps=1e-3, weight_decay=0.05)]
    if kind == "rmsprop":
        return [optim.RMSprop(trained, 0.005, eps=1e-2)]
    if kind == "nesterov":
        return [optim.SGD(trained, 0.03, momentum=0.5, nesterov=True)]
    return [optim.SGD(trained, 0.05)]


def loss_of(model, generator, host=None):
    """Return the loss on a random batch. If `host` is given, other hosts' features are zero."""
    x = torch.randn(32, len(HOSTS), FEATURES, generator=generator)
    if host is not None:
        x[:, torch.arange(len(HOSTS)) != host] = 0
    x = x.flatten(1)
    return (model(x) - x.sum(1, keepdim=True) / 2).square().mean()


def make_step(model, optimizers, kind, loss):
    def closure():
        passes = 2 if kind in ("accumulated", "no sync") else 1
        for left in reversed(range(passes)):
            for layer in model.modules():
                if kind == "no sync" and hasattr(layer, "set_requires_gradient_sync"):
                    layer.set_requires_gradient_sync(not left)
            (loss() / passes).backward()

    if kind != "closure":
        closure()
    if kind == "clipped":
        nn.utils.clip_grad_norm_(model.parameters(), 0.7)
    for number, optimizer in enumerate(optimizers):
        optimizer.step(closure if kind == "closure" and not number else None)
    model.zero_grad()


def between_steps(model, optimizers, kind):
    if kind == "evaluation":
        with torch.no_grad():
            loss_of(model, torch.Generator())
    elif kind == "swap":
        own = {name: one.clone() for name, one in model.state_dict().items()}
        model.load_state_dict({name: one / 2 for name, one in own.items()})
        model.load_state_dict(own)
    elif kind != "nothing":
        weights, moments = states.get_state_dict(model, optimizers)
        if kind == "resume":
            state = {"weights": weights, "moments": moments}
            dcp.load(state, checkpoint_id=saved(state))
            model.load_state_dict(weights)


def saved(state):
    folder = f"saved-{next(folders)}"
    dcp.save(state, checkpoint_id=folder)
    return folder


def train(habits, side, *, seed=RANK, host=None, steps=9):
    model = sharded(habits, side)
    optimizers = optimizers_for(model, habits["optimizer"])
    generator = torch.Generator().manual_seed(seed)
    for step in range(steps):
        if step in (0, 5):
            between_steps(model, optimizers, habits["between"])
        make_step(model, optimizers, habits["step"], lambda: loss_of(model, generator, host))
    return getattr(model, "module", model)


def bsp(habits):
    assert_close(whole(train(habits, "bsp")), whole(train(habits, "plain")))


def qsgd(habits):
    assert_close(whole(train(habits, "qsgd:bits=32")), whole(train(habits, "plain")))
    weights = whole(disjoint(habits, "qsgd:bits=4"))
    assert_close(weights, of_worker_0(weights), 0)


def equal(habits, rule=TRICKLE):
    ours = whole(train(habits, rule, seed=LOCAL_RANK))
    assert_close(ours, whole(train(habits, "alone", seed=LOCAL_RANK)))


def disjoint(habits, rule=f"bsp/{TRICKLE}"):
    model = train(habits, rule, host=HOST, steps=41)
    loaded = Network(habits)
    dcp.load(loaded.state_dict(), checkpoint_id=saved(model.state_dict()))
    assert_close(whole(loaded), of_worker_0(whole(model)), 0)
    # A model that knows nothing of a host's features has a loss of about 0.75 there.
    losses = [loss_of(loaded, torch.Generator(), host).item() for host in range(len(HOSTS))]
    assert max(losses) < 0.1, losses
    return model


def by_hand(habits):
    """Check direct shard access: a 1D mesh triggers a warning, a 2D mesh matches plain FSDP."""

    def script(side, seed):
        model = sharded(habits, side)
        optimizers = optimizers_for(model, habits["optimizer"])
        hands = HANDS[habits["by hand"]](model, mesh_for(habits))
        generator = torch.Generator().manual_seed(hands.seed(seed))
        optimizers[0].register_step_pre_hook(lambda *_: hands.before_update())
        # A closure makes its gradients only within the step.
        kind = habits["step"].replace("closure", "plain")
        for _ in range(4):
            make_step(model, optimizers, kind, lambda: loss_of(model, generator))
        hands.finish()
        return whole(model)

    is_hybrid = habits["mesh"] == "hybrid"
    # With equal data on all hosts, a rule on weights has plain FSDP's result too.
    for rule, seed in [("bsp", RANK), (TRICKLE, LOCAL_RANK)][: 1 + (habits["by hand"] != "data")]:
        assert not lines_of_shard_access()
        ours = script(rule, seed)
        said = lines_of_shard_access()
        assert len(said) == (not is_hybrid), said
        assert all("(hands.py:" in line for line in said), said
        if is_hybrid or HANDS[habits["by hand"]].is_right:
            assert_close(ours, script("plain", seed))
        assert_no_false_alarm()
        forget_shard_access()


def periodic(habits):
    equal(habits, "bsp/local-sgd:period=3")
    disjoint(habits, "diloco:period=3,outer_momentum=0.3")


def ddp(habits):
    """Check that `trickle` gives the same weights with FSDP as with DDP."""
    plain = {"float64": "none", "resume": "nothing", "state dict": "nothing"}
    habits = {axis: plain.get(habit, habit) for axis, habit in habits.items()}
    if (habits["units"], habits["optimizer"]) == ("no root", "two"):
        habits["units"] = "layers"  # Otherwise these are two models, each with its own rule.
    assert_close(whole(train(habits, TRICKLE)), whole(train(habits, "ddp")), 1e-6)


def scripts(seed):
    """Yield random script configurations that cover every option once per five scripts."""
    chance = random.Random(seed)
    while True:
        orders = {axis: chance.sample(habits, len(habits)) for axis, habits in AXES.items()}
        for number in range(5):
            yield {axis: order[number % len(order)] for axis, order in orders.items()}


def main(seed, number, *checks):
    forget_shard_access()
    for _, habits in zip(range(int(number)), scripts(int(seed)), strict=False):
        for check in checks:
            print(check, habits, file=sys.stderr)
            globals()[check](habits)
    assert not lines_of_shard_access()
    assert_no_false_alarm()


def assert_no_false_alarm():
    false_alarms = (
        "only some workers",
        "overwrit",
        "no effect",
        "in every step",
        "not managed by",
        "keep diverging",
    )
    assert not [line for line in lines if any(words in line for words in false_alarms)]


if __name__ == "__main__":
    main(*sys.argv[1:])
