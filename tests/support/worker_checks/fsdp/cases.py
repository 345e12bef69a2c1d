"""Test cases for individual FSDP usage patterns on two or more hosts, selected by name."""

import os
from contextlib import contextmanager

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as funcol
import torch.distributed.checkpoint as dcp
from scripts import (
    LAUNCHED,
    TRICKLE,
    adam,
    assert_one_model,
    assert_said,
    backward,
    build,
    generator,
    like_plain,
    network,
    run,
    train,
)
from sides import (
    HOST,
    HOSTS,
    LOCAL_RANK,
    RANK,
    SIZE,
    assert_close,
    lines,
    mesh_of,
    of_worker_0,
    sharder,
    whole,
)
from torch import nn
from torch.distributed.checkpoint import state_dict as states
from torch.distributed.fsdp import register_fsdp_forward_method
from torch.distributed.tensor import Shard, distribute_tensor

from arignote.base import failure
from arignote.base.errors import UserError
from arignote.drop_in.tracking import collectives
from arignote.drop_in.unsupported import sharding
from arignote.rules.trickle.amount import Amount
from arignote.rules.trickle.passes.tables import can_address
from arignote.session.process import process


def start():
    """Check the messages for a newly sharded model. They appear once, so this must run first."""
    model = network(seed=RANK)
    model[0].requires_grad_(False)
    sharder(TRICKLE)(model)
    assert_said("must fit", 0)
    text = failure.describe(torch.OutOfMemoryError(), RANK).text()
    assert "must fit on one host. Each worker holds 1/2 of" in text
    assert f"takes {len(HOSTS)} times as much memory" in text
    assert "must fit" not in failure.describe(ValueError(), RANK).text()
    first = of_worker_0(whole(model))
    model.predict = model.forward
    register_fsdp_forward_method(model, "predict")
    with torch.no_grad():
        model.predict(torch.ones(1, 6))
    assert_close(whole(model), first, 0)
    assert_said("or master weights, still differ")
    assert_said("s. To avoid this, have every host load")


@like_plain
def summed(side):
    model = build(side)
    for unit in (model[0], model):
        unit.set_gradient_divide_factor(1.0)
        unit.set_force_sum_reduction_for_comms(True)
    train(model, optimizer=torch.optim.SGD(model.parameters(), 0.02))
    return model


@like_plain
def own_hook(side):
    model = build(side)
    model[0].set_all_reduce_hook(lambda gradients: gradients.relu_())
    train(model)
    return model


def _step_in_backward(side):
    model = build(side)
    optimizers = {one: torch.optim.Adam([one], 0.02, eps=1e-3) for one in model.parameters()}

    def step(parameter):
        optimizers[parameter].step()
        optimizers[parameter].zero_grad()

    for one in optimizers:
        one.register_post_accumulate_grad_hook(step)
    for _ in range(3):
        backward(model)
    return model


step_in_backward = like_plain(_step_in_backward)


@like_plain
def late_all_reduce(side):
    model = build(side, mesh_of(replicate=len(HOSTS), shard=len(HOSTS[0])))
    optimizer = adam(model)
    for is_last in (False, True) * 2:
        model.set_requires_all_reduce(is_last)
        backward(model)
        if is_last:
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
            optimizer.zero_grad()
    assert side != "bsp" or process().sessions[-1].averaging.exchanges == 2
    return model


@like_plain
def finalized_by_hand(side):
    """Run backward with manual finalization, or only `set_is_last_backward` on older PyTorch."""
    model = build(side)
    is_manual = hasattr(model, "finalize_backward")
    if is_manual:
        model.set_manual_backward_finalization(True)
    for is_last in (False, True):
        model.set_is_last_backward(is_last)
        backward(model)
    if is_manual:
        model.finalize_backward(async_op=True).wait()
    nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    adam(model).step()
    return model


@like_plain
def scaled(side):
    model = build(side)
    optimizer = adam(model)
    scaler = torch.amp.GradScaler("cpu")
    for step in range(4):
        loss = model(torch.randn(8, 6, generator=generator)).square().mean()
        scaler.scale(loss * (1e38 if (step, RANK) == (1, SIZE - 1) else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    return model


def compiled():
    for rule in ("bsp", TRICKLE):
        expected = build(rule)
        train(expected)
        model = build(rule)
        model[0].compile(backend="aot_eager")
        train(torch.compile(model, backend="aot_eager"))
        assert_close(whole(model), whole(expected))


def scattered_update():
    class LikeMuon(torch.optim.Optimizer):
        @torch.no_grad()
        def step(self):
            for one in self.param_groups[0]["params"]:
                update = 0.1 * one.grad.full_tensor()
                one.sub_(distribute_tensor(update, one.device_mesh, one.placements))

    _assert_like_sgd(LikeMuon)


def _assert_like_sgd(kind):
    model = build("local-sgd:period=2")
    train(model, 8, kind(model.parameters(), {"lr": 0.1}))
    expected = build("local-sgd:period=2")
    train(expected, 8, torch.optim.SGD(expected.parameters(), 0.1))
    assert_close(whole(model), whole(expected))


def _unfreeze(side):
    """Train with the first layer frozen, then unfreeze it, train further and return the model."""
    model = network()
    model[0].requires_grad_(False)
    sharder(side)(model)
    optimizer = train(model)
    model.requires_grad_(True)
    train(model, 4, optimizer)
    return model


def unfrozen():
    like_plain(_unfreeze)()
    assert_one_model(_unfreeze("local-sgd:period=2"))
    model = _unfreeze(TRICKLE)
    assert [one.recorder.exchanges for one in process().sessions[-2:]] == [8, 4], model


@like_plain
def teacher(side):
    model = build(side)
    average = build(side, seed=1)
    optimizer = adam(model)
    started = process().attached
    for _ in range(4):
        x = torch.randn(8, 6, generator=generator)
        with torch.no_grad():
            target = average(x)
        average.reshard()
        (model(x) - target).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        with torch.no_grad():
            torch._foreach_lerp_(list(average.parameters()), list(model.parameters()), 0.3)
    assert process().attached - started == (side == "bsp")
    return average


@like_plain
def ignored(side):
    model = network()
    sharder(side)(model, ignored_params={model[2].bias})
    train(model)
    assert_said("not managed by fully_shard")
    return model


@like_plain
def own_mesh(side):
    def cut(tensor):
        return distribute_tensor(tensor * (RANK == 0), mesh_of(dp=SIZE), [Shard(0)])

    model = build(side)
    model.load_state_dict({k: cut(v) for k, v in network(1).state_dict().items()}, assign=True)
    model[0].bias.data.copy_(cut(torch.arange(9.0) / 9))
    optimizer = train(model)
    state = optimizer.state_dict()
    state["state"][0]["exp_avg"] = cut(torch.rand(9, 6))
    like = model[0].bias
    moment = torch.rand(9) * (RANK == 0)
    state["state"][1]["exp_avg"] = distribute_tensor(moment, like.device_mesh, like.placements)
    optimizer.load_state_dict(state)
    train(model, 2, optimizer)
    return model


def checkpoints():
    """Check that checkpoints move between `trickle` and plain FSDP with the first host's state."""
    full = states.StateDictOptions(full_state_dict=True)

    def gathered(model, optimizer):
        weights, moments = states.get_state_dict(model, optimizer, options=full)
        return weights, moments["state"]

    for number, (writer, reader) in enumerate([(TRICKLE, "plain"), ("plain", TRICKLE)]):
        model = build(writer)
        optimizer = train(model)
        expected = of_worker_0(gathered(model, optimizer))
        state = dict(zip("wm", states.get_state_dict(model, optimizer), strict=True))
        dcp.async_save(state, checkpoint_id=f"passed-{number}").result()
        model = build(reader, seed=1)
        optimizer = adam(model)
        state = dict(zip("wm", states.get_state_dict(model, optimizer), strict=True))
        dcp.load(state, checkpoint_id=f"passed-{number}")
        assert_close(gathered(model, optimizer), expected, 0)


def reloaded():
    """Check reloading a checkpoint that matches the first host but is far from the other hosts."""
    model = build("trickle:one_in=31,delay=2")
    optimizer = train(model, 8)
    optimizer.param_groups[0]["lr"] = 1e-5
    train(model, 3, optimizer)
    dcp.save(model.state_dict(), checkpoint_id="reloaded")
    dcp.load(model.state_dict(), checkpoint_id="reloaded")
    loaded = whole(model)
    train(model, 8, optimizer)
    assert_close(whole(model), loaded, 1e-3)
    assert_said("only some workers", 0)


def masters():
    class WithMasters(torch.optim.Optimizer):
        @torch.no_grad()
        def step(self):
            for one in self.param_groups[0]["params"]:
                master = self.state[one].setdefault("master", one.detach().clone())
                one.copy_(master.sub_(one.grad, alpha=0.1))

    _assert_like_sgd(WithMasters)


def skipped():
    for rule in ("trickle", "local-sgd:period=2"):
        model = build(rule)
        optimizer = adam(model)
        for step in range(12):
            backward(model)
            if (HOST, step) not in [(1, 0), (0, 3), (1, 7), (1, 8)]:
                optimizer.step()
            optimizer.zero_grad()
            if step == 3:
                assert funcol.all_reduce(torch.ones(1), "sum", mesh_of(dp=SIZE)).item() == SIZE
            if step == 7:
                assert funcol.broadcast(torch.ones(1), 0, dist.group.WORLD).item() == 1
        assert process().sessions[-1].recorder.exchanges >= 6
    assert_one_model(model)


def other_rules():
    """Check that other rules train an FSDP model in bf16 with one weight sharded by column."""
    periodic = "slowmo", "streaming-diloco", "sparseloco", "easgd-sync"
    for rule in ("bsp:scheme=weights", "sgp", TRICKLE, *(f"{one}:period=4" for one in periodic)):
        model = network().bfloat16()
        model.register_forward_pre_hook(lambda _, inputs: inputs[0].bfloat16())
        sharder(rule)(model, shard_placement_fn=lambda one: Shard(int(one.shape == (9, 6))))
        train(model, 8)
        assert process().sessions[-1].recorder.wire_bytes > 0, rule
        assert all(one.isfinite().all() for one in whole(model).values()), rule


def two_models():
    """Check two FSDP models that are updated alternately, as in a GAN."""

    def script(side, seed=RANK):
        first = build(side)
        second = build(side, seed=1)
        generator.manual_seed(seed)
        optimizers = adam(first), adam(second)
        for _ in range(5):
            optimizers[1].zero_grad()
            train(second, 1, optimizers[1])
            backward(lambda x: second(x + first(x)))
            optimizers[0].step()
            optimizers[0].zero_grad()
        return whole(first), whole(second)

    assert_close(script("bsp"), script("plain"))
    assert_close(script("trickle", LOCAL_RANK), script("alone", LOCAL_RANK))


def early_stop():
    train(build("trickle"), 6 if HOST else 30)


def one_amount():
    model = build("trickle")
    optimizer = train(model, 1)
    position = collectives.progress._own.position
    train(model, 4, optimizer)
    assert collectives.progress._own.position.collectives == position.collectives
    rule = process().sessions[-1].rule
    assert rule._state.choice.amount == of_worker_0(rule._weights.amount)
    assert_said("each host sends")
    # The kernels of Numba and Triton both need this of the shards.
    assert can_address(rule._weights._vectors[0], process().sessions[-1].replica.trained)
    assert RANK == 0 or not [line for line in lines if "trickle" in line]
    if LOCAL_RANK == 0:
        rule._state.choice.amount = Amount(5, 3)
    else:
        # Only these shards start anew, so their rounds differ from those of the first workers.
        model[0].weight.detach().to_local().fill_(HOST)
    train(model, 9, optimizer)
    assert rule._weights.amount == Amount(5, 3)


def scattered_in_every_step():
    model = build(TRICKLE)
    optimizer = adam(model)
    for _ in range(3):
        train(model, 1, optimizer)
        weight = model[0].weight.detach()
        distribute_tensor(weight.full_tensor(), weight.device_mesh, weight.placements)
    assert_said("Pass src_data_rank=None")


@contextmanager
def refusal(words):
    sharding.meshes.clear()
    sharding.obstacle = None
    try:
        yield
    except UserError as error:
        assert words in str(error), error
    else:
        raise AssertionError(f"not refused: {words}")


def refused():
    from torch.distributed.tensor.experimental import context_parallel
    from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

    with refusal("FSDP on only 2 of the 4 workers (as in tensor"):
        adam(build("bsp", mesh_of(dp=2, tp=2)["dp"]))
    with refusal("tensor parallelism, expert parallelism"):
        adam(parallelize_module(nn.Linear(4, 4), mesh_of(tp=4), ColwiseParallel()))
    with refusal("context parallelism"):
        adam(build("bsp", mesh_of(dp=2, cp=2)._flatten("both")))
    with refusal("context parallelism"):
        optimizer = adam(build("bsp"))
        context_parallel(mesh_of(dp=SIZE))
        optimizer.step()
    os.environ["ARIGNOTE_SHARES"] = "2,2,1,1"
    with refusal("FSDP together with --shares"):
        adam(build("bsp"))
    del os.environ["ARIGNOTE_SHARES"]
    with refusal("steps inside the backward pass"):
        _step_in_backward(TRICKLE)


def unequal_hosts():
    """Check that on hosts with different worker counts, FSDP can run inference but not train."""
    model = build("bsp")
    with torch.no_grad():
        assert_close(model(torch.ones(1, 6)), network()(torch.ones(1, 6)))
    train(nn.parallel.DistributedDataParallel(network()))
    print("the student is trained", flush=True)
    dist.barrier()
    adam(model)


def one_host():
    model = build(LAUNCHED)
    train(model)
    expected = build("plain")
    train(expected)
    assert_close(whole(model), whole(expected), 0)
    assert_said("using plain FSDP because all workers are on one host")


def drawn():
    import drawn

    drawn.main(1, 1, "bsp", "equal", "disjoint", "by_hand")


run(globals())
