"""Test FSDP scripts that access shards or device meshes directly, on two hosts with two workers."""

import copy
import functools
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from safetensors.torch import save_file
from safetensors.torch import save_file as safe_save_file
from scripts import TRICKLE, adam, assert_said, backward, build, generator, network, run, train
from sides import (
    HOST,
    LOCAL_RANK,
    RANK,
    SIZE,
    assert_close,
    forget_shard_access,
    hybrid_mesh,
    lines,
    lines_of_shard_access,
    mesh_of,
    sharder,
    whole,
)
from torch import nn, save
from torch.distributed.tensor import (
    DTensor,
    Replicate,
    Shard,
    distribute_module,
    distribute_tensor,
)

from arignote.base.errors import UserError
from arignote.drop_in.fsdp import hosts
from arignote.drop_in.unsupported import sharding


def _of_all(value):
    found = [None] * SIZE
    dist.all_gather_object(found, value)
    return found


def use_by_others():
    """Check for one warning when only nonzero ranks call `to_local`. This case must run first."""
    weight = build("bsp")[0].weight
    if RANK:
        with patch("arignote.drop_in.fsdp.store_agreement._LINE_SECONDS", 0.1):
            weight.to_local()
    assert sum("hosts holds a full set" in line for some in _of_all(lines) for line in some) == 1


def first_use():
    uses = {
        "to_local": lambda one: one.grad.to_local(),
        "_local_tensor": lambda one: one._local_tensor,
        "device_mesh": lambda one: one.device_mesh.get_rank(),
        "item": lambda one: one.grad.norm().item(),
        "float": lambda one: float(one.grad.sum()),
    }
    for name, use in uses.items():
        forget_shard_access()
        model = build("bsp")
        train(model, 9)
        backward(model)
        weight = model[0].weight
        nn.utils.clip_grad_norm_(model.parameters(), 1.0).full_tensor().item()
        (weight.grad * 2).redistribute(placements=[Replicate()]).to_local()
        distribute_tensor(torch.ones(9, 6), weight.device_mesh, weight.placements)
        distribute_tensor(torch.ones(8), mesh_of(dp=SIZE), [Shard(0)]).to_local()
        copy.deepcopy(model.state_dict())
        assert not lines_of_shard_access()
        use(weight)
        uses["to_local"](weight)
        (line,) = lines_of_shard_access()
        assert line.startswith(f"{name} (by_hand.py:{use.__code__.co_firstlineno}) accesses "), line


def _even_model():
    """Return a sharded model whose layers divide evenly, and its expected state dict."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 16), nn.Linear(16, 8))
    expected = copy.deepcopy(model.state_dict())
    return sharder("bsp")(model), expected


def wrapped_shards():
    model, expected = _even_model()
    mesh = mesh_of(dp=SIZE)
    for name, one in model.state_dict().items():
        own = one.to_local().clone()
        cut = expected[name].chunk(SIZE)[RANK]
        layout = {"shape": one.shape, "stride": one.stride()}
        wrapped = [
            DTensor.from_local(own, mesh, one.placements),
            DTensor.from_local(own, device_mesh=mesh, placements=[Shard(0)], **layout),
            # These are right as they are.
            DTensor.from_local(cut, mesh, one.placements),
            DTensor.from_local(cut, mesh, [Shard(0)]),
            DTensor.from_local(cut, mesh, [Shard(0)], **layout),
        ]
        assert [one.device_mesh == mesh for one in wrapped] == [False, False, True, True, True]
        for tensor in wrapped:
            assert_close(tensor.full_tensor(), expected[name], 0)


def few_rows():
    """Check `DTensor.from_local` on tensors with so few rows that a shard's layout is ambiguous."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 5), nn.Linear(5, 1))
    expected = copy.deepcopy(model.state_dict())
    mesh = mesh_of(dp=SIZE)
    for name, one in sharder("bsp")(model).state_dict().items():
        own = one.to_local().clone()
        cut = distribute_tensor(expected[name], mesh, [Shard(0)], src_data_rank=None).to_local()
        layout = {"shape": one.shape, "stride": one.stride()}
        if RANK == 0:
            with patch("arignote.drop_in.fsdp.dtensor_from_local._ANSWER_SECONDS", 0.1):
                assert DTensor.from_local(cut, mesh, [Shard(0)], **layout).device_mesh == mesh
        for wrapped in (
            DTensor.from_local(own, mesh, [Shard(0)], **layout),
            DTensor.from_local(cut, mesh, [Shard(0)], **layout),
        ):
            assert_close(wrapped.full_tensor(), expected[name], 0)


def wrong_checkpoints():
    model, expected = _even_model()
    shards = {name: one.to_local() for name, one in model.state_dict().items()}
    wrapped = {k: DTensor.from_local(v, mesh_of(dp=SIZE), [Shard(0)]) for k, v in shards.items()}
    gathered = {}
    for name, shard in shards.items():
        pieces = [torch.empty_like(shard) for _ in range(SIZE)]
        dist.all_gather(pieces, shard)
        gathered[name] = torch.cat(pieces)
    file = f"wrong-{RANK}"
    teacher = nn.Sequential(nn.Linear(3, 32), nn.Linear(32, 8)).state_dict()
    moments = {name: {"step": torch.ones(()), "mean": one} for name, one in gathered.items()}
    for wrong in (
        functools.partial(dcp.save, {"ema": wrapped}, checkpoint_id=file),
        functools.partial(torch.save, {"ema.0.weight": gathered["0.weight"]}, file),
        functools.partial(save, list(gathered.values()), file),
        functools.partial(save_file, gathered, file),
        # Transformers and Accelerate import it so, before the script's first use of a shard.
        functools.partial(safe_save_file, gathered, file),
        functools.partial(torch.save, {"teacher": teacher, "student": gathered}, file),
        functools.partial(torch.save, moments, file),
    ):
        with pytest.raises(UserError, match=r"save 0.weight with shape \(32, 3\) instead of"):
            wrong()
    torch.save([expected, shards, model.state_dict(), {"rows": torch.ones(32, 3)}], file)
    torch.save({"teacher": teacher, "student": expected}, file)


def other_meshes():
    """Check `DTensor.from_local` on user-created 2D meshes, including a transposed mesh."""
    ranks = torch.arange(SIZE).view(2, -1).T
    transposed = dist.DeviceMesh("cpu", ranks, mesh_dim_names=("replicate", "shard"))
    model, expected = _even_model()
    own = model[0].weight.to_local().detach().clone()
    cut = expected["0.weight"].chunk(2)[transposed.get_local_rank(1)]
    placements = [Replicate(), Shard(0)]
    for piece, mesh in ((own, mesh_of(hosts=2, workers=2)), (cut, transposed)):
        wrapped = DTensor.from_local(piece, mesh, placements)
        assert_close(wrapped.full_tensor(), expected["0.weight"], 0)
    errors = []
    for piece in (torch.zeros_like(own), own):
        try:
            DTensor.from_local(piece, transposed, placements)
        except UserError as error:
            errors.append(str(error))
    # On each host, the later worker sees the difference.
    assert (
        sum("cannot tell which device mesh" in one for some in _of_all(errors) for one in some) == 2
    )


def one_dimension():
    """Check code that assumes version 0.5.0's 1D per-host mesh. This case must run first."""
    weight = build("bsp", hybrid_mesh())[0].weight.detach()
    expected = weight.full_tensor()
    mesh = weight.device_mesh
    layout = {"shape": weight.shape, "stride": weight.stride()}
    wrapped = DTensor.from_local(weight.to_local(), mesh, [Shard(0)], **layout)
    assert_close(wrapped.full_tensor(), expected, 0)
    assert_close(weight.redistribute(placements=[Replicate()]).to_local(), expected, 0)
    ones = torch.distributed.tensor.ones(9, 6, device_mesh=mesh, placements=[Shard(0)])
    assert_close((weight + ones).full_tensor(), expected + 1, 0)
    assert (mesh.size(), mesh.get_local_rank(1)) == (SIZE, LOCAL_RANK)
    assert_said("does not specify a mesh dimension", 0)
    assert mesh.get_local_rank() == LOCAL_RANK
    assert mesh.get_group() is mesh.get_group(1)
    (line,) = (one for one in _of_all(lines)[0] if "does not specify a mesh dimension" in one)
    assert line.startswith("get_local_rank (by_hand.py:"), line
    assert "size(1), placements[1]" in line


def compiled_on_kept_mesh():
    weight = build("bsp", hybrid_mesh())[0].weight.detach()

    def doubled(one, count):
        layout = {"shape": one.shape, "stride": one.stride()}
        placements = [Replicate(), Shard(0)][-count:]
        wrapped = DTensor.from_local(one.to_local() * 2, one.device_mesh, placements, **layout)
        return wrapped.redistribute(placements=[Replicate()] * count).to_local()

    for count in (2, 1):
        compiled = torch.compile(doubled, backend="aot_eager", fullgraph=True, dynamic=False)
        assert_close(compiled(weight, count), 2 * weight.full_tensor())


def kept_mesh():
    forget_shard_access()
    mesh = hybrid_mesh()
    model = build(TRICKLE, mesh)
    backward(model)
    weight = model[0].weight
    for one in (weight, weight.grad, model.state_dict()["0.weight"]):
        assert (one.device_mesh, one.placements) == (mesh, (Replicate(), Shard(0)))
    assert weight.device_mesh.get_group() is mesh.get_group("shard")
    given = distribute_tensor(torch.full((9, 6), RANK + 1.0), mesh, weight.placements)
    assert_close((given + weight).full_tensor(), weight.full_tensor() + 1)
    # A worker's shards from version 0.5.0 are on the host's mesh.
    old = dist.DeviceMesh.from_group(mesh.get_group("shard"), "cpu", mesh_dim_names=("shard",))
    stored = distribute_tensor(torch.ones(9, 6), old, [Shard(0)], src_data_rank=None)
    old._dim_group_names = ["gone"]
    model.load_state_dict({"0.weight": stored}, strict=False)
    assert_close(weight.full_tensor(), torch.ones(9, 6))
    assert not lines_of_shard_access()


def operations_stay_on_host():
    """Check that an Adafactor-style outer product is not sharded across hosts."""

    class Factored(torch.optim.Optimizer):
        @torch.no_grad()
        def step(self):
            (one,) = self.param_groups[0]["params"]
            scale = one.grad.norm(dim=1, keepdim=True) @ one.grad.norm(dim=0, keepdim=True)
            assert all(placement.is_replicate() for placement in scale.placements[:-1]), scale
            one.sub_(one.grad / scale.sqrt(), alpha=0.1)

    def script(mesh):
        model = build("local-sgd:period=2", mesh)
        train(model, 4, Factored([model[0].weight], {}))
        return whole(model)

    assert_close(script(hybrid_mesh()), script(mesh_of(dp=SIZE)))


def spmd():
    from torch.distributed.fsdp import DataParallelMeshDims as Dims

    def script(side, mesh, dims, seed=RANK):
        model = distribute_module(network(), mesh)
        generator.manual_seed(seed)
        for unit in (model[0], model):
            sharder(side, mesh)(unit, dp_mesh_dims=dims)
        optimizer = adam(model)
        for _ in range(3):
            placements = [Shard(0) if size > 1 else Replicate() for size in mesh.shape]
            x = DTensor.from_local(torch.randn(8, 6, generator=generator), mesh, placements)
            model(x).to_local().square().mean().backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
            optimizer.zero_grad()
        return whole(model), model[0].weight

    forget_shard_access()
    for mesh, dims in [
        (mesh_of(dp=SIZE), Dims("dp")),
        (mesh_of(dp=SIZE), Dims(replicate="dp")),
        (mesh_of(dp=SIZE, cp=1, tp=1), Dims(("dp", "cp"))),
        (mesh_of(replicate=2, shard=2, tp=1), Dims("shard", "replicate")),
    ]:
        for rule, seed in (("bsp", RANK), (TRICKLE, LOCAL_RANK)):
            ours, weight = script(rule, mesh, dims, seed)
            assert hosts.is_ours(weight)
            assert_close(ours, script("plain", mesh, dims, seed)[0])
    assert weight.device_mesh == mesh
    assert not lines_of_shard_access()
    with pytest.raises(UserError, match="FSDP on only 2 of the 4 workers"):
        script("bsp", mesh_of(data=2, tp=2), Dims("data"))
    sharding.obstacle = None


def annotated():
    """Check sharding of parameters that have `spmd_types` annotations, as in torchtitan."""
    import spmd_types
    from spmd_types.checker import typecheck
    from torch.distributed.fsdp import DataParallelMeshDims as Dims

    def annotate(model, mesh):
        types = {mesh.get_group(name): spmd_types.R for name in mesh.mesh_dim_names}
        for parameter in model.parameters():
            spmd_types.assert_type(parameter, types)
        return model

    def script(side, mesh, dims, seed=RANK):
        model = annotate(network(), mesh)
        generator.manual_seed(seed)
        for unit in (model[0], model):
            sharder(side, mesh)(unit, dp_mesh_dims=dims)
        optimizer = adam(model)
        for _ in range(3):
            model(torch.randn(8, 6, generator=generator)).square().mean().backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
            optimizer.zero_grad()
        weights, seen = whole(model), []
        model[0].register_forward_pre_hook(
            lambda layer, *_: seen.append(spmd_types.get_local_type(layer.weight))
        )
        x = torch.ones(8, 6)
        spmd_types.assert_type(x, {mesh.get_group(n): spmd_types.V for n in mesh.mesh_dim_names})
        with torch.no_grad(), typecheck():
            model(x)
        return weights, seen

    for mesh, dims in [
        (mesh_of(dp=SIZE), Dims("dp")),
        (mesh_of(outer=2, inner=2), Dims(("outer", "inner"))),
        (hybrid_mesh(), Dims("shard", "replicate")),
    ]:
        for rule, seed in (("bsp", RANK), (TRICKLE, LOCAL_RANK)):
            ours, plain = (script(side, mesh, dims, seed) for side in (rule, "plain"))
            assert_close(ours[0], plain[0])
            assert ours[1] == plain[1] != [{}]
    mesh = mesh_of(dp=SIZE)
    mixed = nn.Sequential(annotate(nn.Linear(6, 2), mesh), distribute_module(nn.Linear(2, 2), mesh))
    sharding.meshes.clear()
    with pytest.raises(UserError, match="both DTensors and spmd_types annotations"):
        adam(sharder("bsp", mesh)(mixed, dp_mesh_dims=Dims("dp"))).step()
    sharding.obstacle = None


def compiled_use():
    """Check that detecting direct shard access does not break `torch.compile` on DTensors."""
    forget_shard_access()
    weight = build("bsp")[0].weight.detach()

    @torch.compile(backend="aot_eager", fullgraph=True)
    def doubled(one):
        layout = {"shape": one.shape, "stride": one.stride()}
        return DTensor.from_local(one.to_local() * 2, one.device_mesh, one.placements, **layout)

    assert_close(doubled(weight).full_tensor(), 2 * weight.full_tensor())
    (line,) = lines_of_shard_access()
    assert line.startswith("to_local (by_hand.py:"), line


def generation():
    """Check that when one worker generates more tokens, the other host does not wait for it."""
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    sizes = {"vocab_size": 32, "n_embd": 8, "n_layer": 1, "n_head": 1}
    model = GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=None, eos_token_id=None)).eval()
    options = {"inputs": torch.full((1, 2), RANK), "max_new_tokens": 2 if RANK else 6}
    expected = model.generate(**options)
    passes = []
    model.register_forward_hook(lambda *_: passes.append(1))
    # A model that we have not sharded may need all workers in each pass.
    build(TRICKLE)
    model.generate(**options, synced_gpus=True)
    assert len(passes) == 6, passes
    passes.clear()
    sharder(TRICKLE)(model)
    assert_close(model.generate(**options), expected, 0)
    assert len(passes) == (2 if HOST else 6), passes


def late_adapters():
    """Check the warning for adapters that are added after sharding. This case must run alone."""
    model = sharder(TRICKLE)(network()).requires_grad_(False)
    model.append(nn.Linear(1, 1))
    train(model, 6, adam(model[-1]))
    assert_said("remove distributed_config and pass fsdp=True to the Trainer")
    assert not [line for line in lines if "to synchronize FSDP" in line]


run(globals())
