"""What scripts do once `get_backend()` says "nccl". The results must not depend on forwarding.

backend_name.py CHECK ...
"""

import io
import json
import os
import sys
from datetime import timedelta

import torch
import torch.distributed as dist
import torch.distributed.nn.functional as differentiable
from torch.distributed import get_backend, split_group

RANK, SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
LAST = SIZE - 1
DEVICE = torch.device("cuda", RANK)
IS_FORWARDED = os.environ.get("ARIGNOTE_CONNECT") != "direct"  # MPI also replaces NCCL.
torch.cuda.set_device(DEVICE)
dist.init_process_group("nccl", device_id=DEVICE, timeout=timedelta(seconds=280))


def members_of(group):
    """Return the global ranks that take part in an all-gather on `group`, in their order."""
    ranks = torch.empty(group.size(), device=DEVICE)
    dist.all_gather_into_tensor(ranks, torch.full((1,), float(RANK), device=DEVICE), group)
    assert ranks.tolist() == dist.get_process_group_ranks(group)
    return ranks.tolist()


def name():
    found = get_backend()
    assert found == dist.Backend.NCCL and found in ("gloo", "nccl") and {"nccl": True}[found]
    assert (found != "nccl", found != "gloo", f"{found}") == (False, True, "nccl")
    assert (found == "arignote", found != "arignote") == (IS_FORWARDED, not IS_FORWARDED)
    assert json.dumps(found) == '"nccl"'
    torch.save({"backend": found}, file := io.BytesIO())
    file.seek(0)
    assert str(torch.load(file, weights_only=True)["backend"]) == "nccl"
    for package in ("torch.distributed", "arignote.drop_in"):
        seen = eval("str(get_backend())", {"__package__": package, "get_backend": get_backend})
        assert seen == ("arignote" if IS_FORWARDED else "nccl")


def new_groups():
    assert str(get_backend(dist.new_group(backend="gloo"))) == "gloo"
    for ranks in (list(range(SIZE)), [0, 1], [0, LAST]):
        for backend in (None, get_backend(), "nccl"):
            options = dist.ProcessGroupNCCL.Options(is_high_priority_stream=True)
            group = dist.new_group(ranks, backend=backend, pg_options=options)
            if RANK in ranks:
                assert str(get_backend(group)) == "nccl" and members_of(group) == ranks


def splits():
    dist.new_group([0, 1])  # The ranks now belong to different numbers of groups.
    for parts in ([[0, 1], [LAST]], [[0, LAST]], [[0, LAST]], [[0, 1, LAST]]):
        group = split_group(split_ranks=parts, group_desc="part")
        own = next((part for part in parts if RANK in part), None)
        if own is None:
            assert group in (None, dist.GroupMember.NON_GROUP_MEMBER)
            continue
        assert members_of(group) == own and str(get_backend(group)) == "nccl"
        assert group.group_desc == "part"
        if len(own) == 2:
            inner = dist.split_group(group, [[1, 0]], backend=get_backend(group))
            assert sorted(members_of(inner)) == own
            print("order", members_of(inner))
    try:
        split_group(split_ranks=[[0, 0]])
    except ValueError:
        pass
    else:
        raise AssertionError("duplicate ranks were accepted")
    if IS_FORWARDED:
        # With NCCL, torch itself miscounts its groups after only some ranks have split one.
        assert members_of(dist.new_group()) == list(range(SIZE))


def collectives():
    own = torch.full((SIZE,), RANK + 1.0, device=DEVICE)
    total = SIZE * (SIZE + 1) / 2
    dist.barrier(device_ids=[RANK])
    dist.all_reduce(mean := own.clone(), dist.ReduceOp.AVG)
    dist.reduce_scatter_tensor(part := torch.empty(1, device=DEVICE), own)
    dist.all_to_all_single(mixed := torch.empty_like(own), own)
    assert (mean[0].item(), part.item(), mixed.sum().item()) == (total / SIZE, total, total)
    sending = dist.P2POp(dist.isend, own, (RANK + 1) % SIZE)
    for work in dist.batch_isend_irecv([sending, dist.P2POp(dist.irecv, mixed, (RANK - 1) % SIZE)]):
        work.wait()
    assert mixed[0].item() == (RANK - 1) % SIZE + 1
    with dist._coalescing_manager(device=DEVICE):
        dist.all_reduce(first := own.clone())
        dist.all_reduce(second := own.clone())
    assert first[0].item() == second[0].item() == total
    with dist._coalescing_manager(device=DEVICE, async_ops=True) as manager:
        dist.isend(own * 2, (RANK + 1) % SIZE)
        dist.irecv(mixed, (RANK - 1) % SIZE)
    manager.wait()
    assert mixed[0].item() == 2 * ((RANK - 1) % SIZE + 1)
    halved = dist._make_nccl_premul_sum(0.5)
    dist.all_reduce(first := own.clone(), halved)
    dist.reduce(second := own.clone(), 0, halved)
    dist.reduce_scatter_tensor(part, own, halved)
    assert first[0].item() == part.item() == total / 2 and own[0].item() == RANK + 1
    assert second[0].item() == (RANK + 1 if RANK else total / 2)
    dist.broadcast_object_list(objects := [RANK], device=DEVICE)
    assert objects == [0]
    sum(differentiable.all_gather(own.requires_grad_())).sum().backward()
    assert own.grad.tolist() == [SIZE] * SIZE


def meshes():
    from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
    from torch.distributed.tensor import Shard, distribute_tensor

    mesh = init_device_mesh("cuda", (1, SIZE), mesh_dim_names=("outer", "inner"))
    assert [str(get_backend(group)) for group in mesh.get_all_groups()] == ["nccl"] * 2
    values = torch.arange(2.0 * SIZE, device=DEVICE)
    for one in (
        mesh["inner"],
        DeviceMesh.from_group(dist.new_group(backend=get_backend()), "cuda"),
    ):
        assert torch.equal(distribute_tensor(values, one, [Shard(0)]).full_tensor(), values)


def other_default_backends():
    for backend, expected in (("cpu:gloo,cuda:nccl",) * 2, ("gloo",) * 2, ("arignote",) * 2):
        dist.destroy_process_group()
        dist.init_process_group(backend)
        assert str(get_backend()) == str(get_backend(dist.new_group())) == expected
        group = dist.new_group(backend="nccl")
        assert str(get_backend(group)) == "nccl" and len(members_of(group)) == SIZE


def zero():
    import deepspeed

    for stage in (2, 3):
        torch.manual_seed(0)
        model = torch.nn.Linear(8, 8)
        optimizer = torch.optim.AdamW(model.parameters(), 0.05)
        config = {"train_micro_batch_size_per_gpu": 4, "zero_optimization": {"stage": stage}}
        engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
        assert str(deepspeed.comm.get_backend()) == "nccl"
        torch.manual_seed(RANK)
        for _ in range(3):
            engine.backward(engine(torch.randn(4, 8).to(DEVICE)).square().mean())
            engine.step()
        with torch.no_grad():
            print("output", engine(torch.ones(1, 8, device=DEVICE)).sum().item())


for check in sys.argv[1:]:
    globals()[check]()
    print("passed", check, flush=True)
dist.barrier()
dist.destroy_process_group()
