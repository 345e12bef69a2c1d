"""Frozen weights and buffers in other dtypes and in tensor subclasses, with DDP and `attach`."""

import os

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import arignote


class Packed(torch.Tensor):
    """Like the quantized weights of libraries, it has no memory and knows few operations."""

    def __new__(cls, codes):
        return torch.Tensor._make_wrapper_subclass(cls, (4,), dtype=torch.float32)

    def __init__(self, codes):
        self.codes = codes

    @classmethod
    def __torch_dispatch__(cls, operator, types, args=(), kwargs=None):
        assert operator is torch.ops.aten.detach.default, operator
        return cls(args[0].codes)


class Traceable(Packed):
    def __tensor_flatten__(self):
        return ["codes"], None


def check(rule, other, *, attaches):
    dtype = other if rank else torch.bfloat16
    torch.manual_seed(0)
    module = nn.Linear(4, 2)
    loaded = torch.randn(999).to(dtype)
    module.base = nn.Parameter(loaded.clone(), requires_grad=False)
    module.packed = nn.Parameter(Packed(torch.full([4], rank)), requires_grad=False)
    module.register_buffer("traceable", Traceable(torch.full([4], rank)))
    module.register_buffer("table", loaded.clone())
    module.register_buffer("cache", loaded.clone(), persistent=False)
    module.register_buffer("scale", torch.full([3], 1.5 + rank, dtype=dtype))
    if other == torch.float32:
        module.register_buffer("alike", torch.ones(3))
    optimizer = torch.optim.AdamW(module.parameters())
    model = module
    if attaches:
        replica = arignote.attach(module, optimizer, rule=rule)
    else:
        os.environ["ARIGNOTE_RULE"] = rule
        module.own = nn.Parameter(torch.full([1 + rank], rank), requires_grad=False)
        DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(module, ["own"])
        model = DistributedDataParallel(module)
        assert module.own.eq(rank).all()
    assert module.scale.eq(1.5).all()
    for step in range(8):
        model(torch.randn(4, 4)).sum().backward()
        optimizer.step()
        if step == 0:
            module.scale += 1 + rank
    if attaches:
        with replica.consensus():
            pass
    else:
        assert module.scale.eq(2.5).all()
    for tensor in (module.base, module.table, module.cache):
        assert tensor.dtype == dtype and torch.equal(tensor, loaded)
    assert not module.packed.codes.any() and not module.traceable.codes.any()
    return module


def error_of(call, *arguments, **options):
    try:
        call(*arguments, **options)
    except arignote.UserError as error:
        return str(error)
    return ""


dist.init_process_group("gloo")
rank = dist.get_rank()
attaches = "ARIGNOTE_RULE" not in os.environ
for rule in ("bsp", "trickle:one_in=15,delay=1", "local-sgd:period=4"):
    for other in (torch.float16, torch.float32):
        trained = check(rule, other, attaches=attaches)
if attaches:
    assert "cannot save the tensor subclass" in error_of(arignote.save, "saved", model=trained)
opaque = nn.Linear(4, 2)
opaque.register_buffer("packed", Packed(b"codes"))
start = arignote.attach if attaches else DistributedDataParallel
assert "tensor subclass Packed, so Arignote cannot compare" in error_of(start, opaque)
