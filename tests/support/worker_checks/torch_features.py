"""Check that PyTorch features built on process groups match single-process results."""

from __future__ import annotations

import copy
import functools
import os
from contextlib import nullcontext

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as funcol
import torch.distributed.checkpoint as dcp
import torch.distributed.nn.functional as differentiable
from feature_runner import LEFT, RANK, RIGHT, SIZE, TOTAL, equal, main, own
from torch import nn
from torch.distributed import fsdp, pipelining, tensor
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.algorithms.join import Join
from torch.distributed.checkpoint import state_dict as states
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.distributed.tensor import parallel
from torch.distributed.tensor.debug import CommDebugMode
from torch.nn.parallel import DistributedDataParallel

torch.set_default_dtype(torch.float64)
INPUTS = torch.randn(SIZE, 4, 6, generator=torch.Generator().manual_seed(1))
CPU = torch.device("cpu")
SGD = functools.partial(torch.optim.SGD, lr=0.1, momentum=0.9)


def build() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 12), nn.Tanh(), nn.Linear(12, 6))


def fit(model, inputs=INPUTS[RANK], optimizer=None, steps=3):
    optimizer = optimizer or SGD(model.parameters())
    for _ in range(steps):
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()
    return model


def same_as_one_process(state, steps=3):
    whole = {k: v.full_tensor() if isinstance(v, tensor.DTensor) else v for k, v in state.items()}
    torch.testing.assert_close(whole, dict(fit(build(), INPUTS, steps=steps).state_dict()))


def mesh(*shape, **options):
    return dist.init_device_mesh("cpu", shape or (SIZE,), **options)


def folder(name):
    return os.path.abspath(f"{name}-{dist.get_backend()}")  # noqa: PTH100


def check_ddp_options():
    for options in (
        {"find_unused_parameters": True},
        {"static_graph": True},
        {"gradient_as_bucket_view": True, "bucket_cap_mb": 0.0001},
        {"device_mesh": mesh()},
    ):
        same_as_one_process(fit(DistributedDataParallel(build(), **options)).module.state_dict())
    model = DistributedDataParallel(build())
    model.register_comm_hook(None, default_hooks.allreduce_hook)
    same_as_one_process(fit(model).module.state_dict())
    same_as_one_process(fit(copy.deepcopy(DistributedDataParallel(build()))).module.state_dict())


def check_ddp_with_buffers():
    model = DistributedDataParallel(nn.Sequential(nn.Linear(6, 3), nn.BatchNorm1d(3)))
    fit(model)
    with torch.inference_mode():
        model.eval()(INPUTS[RANK])
    dist.broadcast(mean := model.module[1].running_mean.clone(), 0)
    equal(model.module[1].running_mean, mean)


def check_ddp_with_sparse_gradients():
    model = DistributedDataParallel(nn.Embedding(SIZE + 1, 2, sparse=True))
    model(torch.tensor([RANK, SIZE])).sum().backward()
    equal(model.module.weight.grad.to_dense()[:, 0], [1 / SIZE] * SIZE + [1])


def check_join():
    for by_all in (True, False):
        model = DistributedDataParallel(nn.Linear(1, 1, bias=False))
        with model.join(divide_by_initial_world_size=by_all):
            for _ in range(1 + 2 * (RANK == 0)):
                model.zero_grad()
                model(torch.ones(1)).backward()
        equal(model.module.weight.grad, 1 / SIZE if by_all and RANK == 0 else 1)


def check_zero_redundancy_optimizer():
    model = DistributedDataParallel(build())
    optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1, momentum=0.9)
    same_as_one_process(fit(model, optimizer=optimizer).module.state_dict())
    optimizer.consolidate_state_dict(0)
    assert RANK or len(optimizer.state_dict()["state"]) == 4
    with Join([model, optimizer]):
        fit(model, optimizer=optimizer, steps=1 + RANK)
    dist.broadcast(first := model.module[0].weight.detach().clone(), 0)
    equal(model.module[0].weight.detach(), first)


def check_compiled_ddp():
    model = DistributedDataParallel(build())
    fit(torch.compile(model, backend="aot_eager"))
    same_as_one_process(model.module.state_dict())
    inner = DistributedDataParallel(torch.compile(model := build(), backend="aot_eager"))
    fit(inner)
    same_as_one_process(model.state_dict())


def check_collectives_in_a_compiled_function():
    group = dist.new_group()

    def whole_graph(values):
        values = values * 2
        dist.all_reduce(values)
        dist.all_reduce(values, group=group)
        return funcol.all_gather_tensor(values, 0, group) + dist.get_rank(group)

    def with_breaks(values):
        work = dist.all_reduce(values := values * 2, async_op=True)
        work.wait()
        dist.barrier()
        dist.broadcast(values, 0)
        return values + 1

    compiled = torch.compile(whole_graph, backend="aot_eager", fullgraph=True)
    equal(compiled(own()), 2 * TOTAL * SIZE + RANK)
    equal(torch.compile(with_breaks, backend="aot_eager")(own()), 2 * TOTAL + 1)


def check_fsdp1():
    policy = fsdp.wrap.ModuleWrapPolicy({nn.Linear})
    for strategy in (fsdp.ShardingStrategy.FULL_SHARD, fsdp.ShardingStrategy.SHARD_GRAD_OP):
        model = fsdp.FullyShardedDataParallel(
            build(), None, strategy, auto_wrap_policy=policy, device_id=CPU, use_orig_params=True
        )
        fit(model)
        same_as_one_process(model.state_dict())
    with model.state_dict_type(model, fsdp.StateDictType.SHARDED_STATE_DICT):
        model.load_state_dict(model.state_dict())
    same_as_one_process(model.state_dict())


def sharded(**options):
    model = build()
    for module in (model[0], model[2], model):
        fsdp.fully_shard(module, **{"mesh": mesh(), **options})
    return model


def check_fsdp2():
    same_as_one_process(fit(sharded()).state_dict())
    hybrid = mesh(SIZE, 1, mesh_dim_names=("replicate", "shard"))
    same_as_one_process(fit(sharded(mesh=hybrid)).state_dict())
    with CommDebugMode() as counted:
        fit(sharded(), steps=1)
    assert counted.get_comm_counts()[torch.ops.c10d._reduce_scatter_base_] == 2


def check_dtensor():
    whole, line = torch.arange(35.0).view(7, 5), mesh()
    rows = tensor.distribute_tensor(whole.clone().requires_grad_(), line, [tensor.Shard(0)])
    columns = rows.redistribute(line, [tensor.Shard(1)])
    (columns @ rows.T).full_tensor().sum().backward()
    equal(rows.grad.full_tensor(), 2 * whole.sum(0).expand(7, 5))
    partial = tensor.DTensor.from_local(own(SIZE), line, [tensor.Partial("avg")])
    equal(partial.redistribute(line, [tensor.Shard(0)]).full_tensor() + 0, TOTAL / SIZE)


def check_tensor_parallel():
    plan = {"0": parallel.ColwiseParallel(), "2": parallel.RowwiseParallel()}
    same_as_one_process(
        fit(parallel.parallelize_module(build(), mesh(), plan), INPUTS).state_dict()
    )


def check_checkpoints():
    saved = fit(sharded()).state_dict()
    dcp.save(saved, checkpoint_id=folder("saved"))
    saving = dcp.async_save(saved, checkpoint_id=folder("later"), process_group=dist.new_group())
    fit(sharded())
    saving.result()
    for name in ("saved", "later"):
        dcp.load(state := sharded().state_dict(), checkpoint_id=folder(name))
        same_as_one_process(state)


def check_state_from_rank_0():
    model, options = sharded(), states.StateDictOptions(True, broadcast_from_rank0=True)
    whole = {} if RANK else fit(build(), INPUTS).state_dict()
    states.set_model_state_dict(model, whole, options=options)
    same_as_one_process(model.state_dict())


def check_sharded_tensor():
    from torch.distributed._shard import sharded_tensor, sharding_spec

    places = [f"rank:{rank}/cpu" for rank in range(SIZE)]
    ones = sharded_tensor.ones(sharding_spec.ChunkShardingSpec(0, places), 2 * SIZE, 3)
    ones.gather(0, whole := None if RANK else torch.zeros(2 * SIZE, 3))
    assert RANK or whole.all()


def check_differentiable_collectives():
    everyone = torch.arange(SIZE) + 1.0
    for call, expected in (
        (differentiable.all_reduce, TOTAL),
        (lambda x: differentiable.broadcast(x, 0), 0 if RANK else TOTAL),
        (lambda x: torch.cat(differentiable.all_gather(x)), TOTAL),
        (lambda x: differentiable.all_to_all_single(torch.empty(SIZE), x), everyone),
        (lambda x: differentiable.all_to_all([own(1) for _ in x], [*x[:, None]])[0], None),
        (lambda x: funcol.all_gather_tensor_autograd(x, 0, dist.group.WORLD), TOTAL),
        (lambda x: funcol.reduce_scatter_tensor_autograd(x, "sum", 0, dist.group.WORLD), everyone),
    ):
        values = own(SIZE).requires_grad_()
        (call(values) * (RANK + 1)).sum().backward()
        equal(values.grad + 0, everyone * (RANK == 0) if expected is None else expected)


def check_pipelines():
    inputs = torch.randn(4 * SIZE, 6)
    for schedule in (pipelining.ScheduleGPipe, pipelining.Schedule1F1B):
        torch.manual_seed(0)
        whole = nn.Sequential(*(nn.Linear(6, 6) for _ in range(SIZE)))
        layer = copy.deepcopy(whole[RANK])
        stage = pipelining.PipelineStage(layer, RANK, SIZE, CPU)
        steps = schedule(stage, 2 * SIZE, nn.functional.mse_loss)
        steps.step(*([] if RANK else [inputs]), target=inputs if RANK == SIZE - 1 else None)
        nn.functional.mse_loss(whole(inputs), inputs).backward()
        equal(layer.weight.grad, whole[RANK].weight.grad)


def check_batch_of_messages():
    for mode in (nullcontext, torch.inference_mode):
        with mode():
            received = own()
            operations = (
                dist.P2POp(dist.irecv, received, LEFT),
                dist.P2POp(dist.isend, own(), RIGHT),
            )
            for work in dist.batch_isend_irecv(list(operations)):
                work.wait()
        equal(received, LEFT + 1)


def check_functional_messages():
    if hasattr(funcol, "isend_inplace"):
        received, group = own(), dist.group.WORLD
        sending = funcol.isend_inplace(own(), RIGHT, 0, group)
        equal(funcol.wait_tensor(funcol.irecv_inplace(received, LEFT, 0, group)), LEFT + 1)
        funcol.wait_tensor(sending)
        received = own()
        tensors = funcol.batch_p2p_ops_inplace(
            ["isend", "irecv"], [RIGHT, LEFT], [0, 0], [own(), received], group.group_name
        )
        for one in tensors:
            funcol.wait_tensor(one)
        equal(received, LEFT + 1)


def check_tensors_without_memory():
    from torch._subclasses import FakeTensorMode

    if torch.__version__ >= (2, 13):
        dist.all_reduce(torch.ones(2, device="meta"))
        with FakeTensorMode():
            dist.all_reduce(torch.ones(2))


main(globals())
