"""Simulate CUDA tensors by tagging CPU storage with a device and intercepting operations."""

from __future__ import annotations

import threading
from functools import cache, partial, wraps

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from simulated_gpu.streams import counts, current_stream, index_of, machine, plain

aten, Base = torch.ops.aten, torch._C.TensorBase
HOST, UNKNOWN = -1, -2
"""Tensors created by PyTorch's C++ code are UNKNOWN until their first use on a device."""
pinned_ranges = {}
_FACTORIES = (
    *("zeros", "ones", "empty", "full", "arange", "eye", "linspace", "empty_strided"),
    *("rand", "randn", "randint", "randperm", "tensor", "as_tensor"),
)
_LIKE = ("zeros", "ones", "empty", "full", "rand", "randn")
_COPIES = (aten.copy_.default, aten._foreach_copy_.default)
_INDEXING = ("aten::index", "aten::index_put", "aten::index_put_", "aten::_index_put_impl_")
_VIEWS = ("aten::_unsafe_view", "aten::set_", "aten::resize_", "aten::is_same_size")
_NOT_DETERMINISTIC = {
    *(f"aten::{name}_backward" for name in ("_adaptive_avg_pool2d", "_adaptive_avg_pool3d")),
    *(f"aten::{name}_backward" for name in ("avg_pool3d", "adaptive_max_pool2d")),
    *(f"aten::{name}_backward" for name in ("grid_sampler_2d", "upsample_bicubic2d")),
    *("aten::nll_loss2d_forward", "aten::_ctc_loss_backward", "aten::histc"),
}
"""Some of the CUDA kernels that raise an error under `torch.use_deterministic_algorithms`."""
_layouts = {}
_from_dlpack = torch.from_dlpack


def place(tensor):
    """Return the number of the tensor's GPU, HOST or UNKNOWN."""
    if Base.layout.__get__(tensor) != torch.strided:
        return HOST
    return getattr(Base.untyped_storage(tensor), "gpu", HOST)


def put(tensor, where):
    if tensor.layout == torch.strided:
        Base.untyped_storage(tensor).gpu = where
    return tensor


def is_pinned(tensor):
    address = tensor.data_ptr()
    inside = any(start <= address < start + size for start, size in pinned_ranges.items())
    return inside or getattr(tensor.untyped_storage(), "pinned", False)


def _pin(tensor):
    if place(tensor) >= 0:
        raise RuntimeError("Only dense CPU tensors can be pinned")
    tensor.untyped_storage().pinned = True
    return tensor


def _wanted(device):
    on_gpu = isinstance(device, int) or torch.device(device).type == "cuda"
    return index_of(device) if on_gpu else HOST


def _launch(where):
    machine.contexts.add(where)
    if machine.pending_error:
        error, machine.pending_error = machine.pending_error, ""
        raise RuntimeError(f"CUDA error: {error}")


def _draw(where, generator):
    if generator is not None:
        raise RuntimeError("Expected a 'cuda' device type for generator but found 'cpu'")
    machine.draws[where] += 1


def _tensors(value):
    if isinstance(value, Tensor):
        return [value]
    if isinstance(value, list | tuple):
        return [one for item in value for one in _tensors(item)]
    return _tensors(list(value.values())) if isinstance(value, dict) else []


def _map(function, value):
    if isinstance(value, Tensor):
        return function(value)
    if isinstance(value, dict):
        return {name: _map(function, item) for name, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_map(function, item) for item in value)
    return value


def _key(value, with_floats):
    if isinstance(value, Tensor):
        return value.shape, value.stride(), value.dtype
    if isinstance(value, dict):
        return tuple((name, _key(item, with_floats)) for name, item in value.items())
    if isinstance(value, list | tuple):
        return tuple(_key(item, with_floats) for item in value)
    return float if isinstance(value, float) and not with_floats else (type(value), value)


def _like(tensor):
    return aten.empty_strided(tensor.shape, tensor.stride(), dtype=tensor.dtype)


def _zeros_like(tensor):
    size = sum((n - 1) * step for n, step in zip(tensor.shape, tensor.stride(), strict=True)) + 1
    memory = aten.zeros([size if tensor.numel() else 0], dtype=tensor.dtype)
    return memory.as_strided(tensor.shape, tensor.stride())


def _garbage(like, where):
    fresh = _like(like)
    return put(fresh.fill_(torch.nan if fresh.is_floating_point() else 0), where)


def _captured(tensor):
    """Capture an input for deferred work: alias a GPU tensor, or copy a CPU tensor."""
    return aten.alias(tensor) if place(tensor) >= 0 else tensor.clone()


def _copy(target, source, non_blocking=False):
    to, of = place(target), place(source)
    alias, stream = aten.alias(target), current_stream(of if of >= 0 else to)
    if to >= 0 and of >= 0:
        # Between two devices, torch orders the copy with the current streams of both.
        stream.follow(current_stream(to))
        stream.add(partial(alias.copy_, aten.alias(source)))
        current_stream(to).follow(stream)
        return
    if to < 0:
        counts["bytes to host"] += target.nbytes
    later = non_blocking and is_pinned(target if to < 0 else source)
    stream.add(partial(alias.copy_, aten.alias(source) if later else _captured(source)))
    if target.numel() and not (later or (non_blocking and to >= 0)):
        stream.synchronize()


@cache
def _kind(operator):
    schema, tags = operator._schema, operator.tags
    if operator.is_view or torch.Tag.inplace_view in tags or schema.name in _VIEWS:
        return "view"
    if torch.Tag.data_dependent_output in tags or torch.Tag.dynamic_output_shape in tags:
        return "reads"
    return "random" if torch.Tag.nondeterministic_seeded in tags else "queued"


class Devices(TorchDispatchMode):
    """A dispatch mode that checks each operation's devices and queues it on a simulated stream."""

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        kwargs, kind = kwargs or {}, _kind(operator)
        if kind == "view":
            return operator(*args, **kwargs)
        tensors = _tensors(args) + _tensors(kwargs)
        places = [place(tensor) for tensor in tensors]
        where = max(places, default=UNKNOWN)
        if where < 0:
            result = operator(*args, **kwargs)
            for one in _tensors(result) if where == UNKNOWN else ():
                put(one, UNKNOWN)
            return result
        for tensor, found in zip(tensors, places, strict=True):
            if found == UNKNOWN:
                put(tensor, where)
        _launch(where)
        name = operator._schema.name
        if name in _NOT_DETERMINISTIC and torch.are_deterministic_algorithms_enabled():
            kernel = f"{name.removeprefix('aten::').lstrip('_')}_cuda"
            raise RuntimeError(f"{kernel} does not have a deterministic implementation")
        if operator in _COPIES:
            for target, source in zip(_tensors(args[0]), _tensors(args[1]), strict=True):
                _copy(target, source, *args[2:], **kwargs)
            return args[0] if operator is aten.copy_.default else None
        if name in _INDEXING:
            # Indices may come from the host. A mask must be counted before its result has a size.
            indices = _tensors(args[1])
            kind = "reads" if any(one.dtype == torch.bool for one in indices) else "queued"
            tensors = [one for one in tensors if not any(one is index for index in indices)]
            where = place(args[0])
        for tensor in tensors:
            if place(tensor) != where and (tensor.ndim or place(tensor) >= 0 or where < 0):
                raise RuntimeError(
                    f"Expected all tensors to be on the same device, but found cuda:{max(places)} "
                    f"and {tensor.device} ({operator})"
                )
        if where < 0:
            raise RuntimeError("indices should be either on cpu or on the device of the tensor")
        if kind == "queued":
            return _queue(operator, args, kwargs, where)
        if kind == "random":
            _draw(where, kwargs.get("generator"))
        # A random generator advances when the host makes the call, so that cannot be deferred.
        stream = current_stream(where)
        stream.synchronize() if kind == "reads" else stream.run()
        result = operator(*args, **kwargs)
        if not _tensors(result):
            counts["bytes to host"] += 8
        return _map(lambda one: put(one, where), result)


def _queue(operator, args, kwargs, where):
    schema = operator._schema
    given = dict(zip((one.name for one in schema.arguments), args, strict=False)) | kwargs
    written = [
        given.get(a.name) for a in schema.arguments if a.alias_info and a.alias_info.is_write
    ]
    work = partial(operator, *_map(_captured, args), **_map(_captured, kwargs))
    if all(one.alias_info for one in schema.returns):
        if any(place(one) < 0 for one in _tensors(written)):
            raise RuntimeError(f"Expected all tensors to be on the same device ({operator})")
        current_stream(where).add(work)
        count = len(schema.returns)
        return None if not count else written[0] if count == 1 else tuple(written[:count])
    # A run on zeros shows the sizes and strides of the results.
    key = operator, _key((args, kwargs), "upsample" in schema.name)
    if key not in _layouts:
        example = operator(*_map(_zeros_like, args), **_map(_zeros_like, kwargs))
        _layouts[key] = _map(lambda one: torch.empty_like(one, device="meta"), example)
    result = _map(lambda one: _garbage(one, where), _layouts[key])
    targets = [aten.alias(one) for one in _tensors(result)]

    def fill():
        for target, value in zip(targets, _tensors(work()), strict=True):
            target.copy_(value)

    current_stream(where).add(fill)
    return result


class _Move(torch.autograd.Function):
    @staticmethod
    def forward(ctx, tensor, where, dtype, non_blocking, memory_format):
        ctx.back = tensor.device, tensor.dtype
        with plain():
            target = put(aten.empty_like(tensor, dtype=dtype, memory_format=memory_format), where)
            if non_blocking and where == HOST:
                _pin(target)
            _copy(target, tensor, non_blocking)
        return target

    @staticmethod
    def backward(ctx, gradient):
        return gradient.to(*ctx.back), None, None, None, None


def _to(tensor, *args, copy=False, **kwargs):
    if args and isinstance(args[0], Tensor):
        args = (args[0].device, args[0].dtype, *args[1:])
    if args and isinstance(args[0], int):
        args = (torch.device("cuda", args[0]), *args[1:])
    device, dtype, non_blocking, layout = torch._C._nn._parse_to(*args, **kwargs)
    here, layout = max(place(tensor), HOST), layout or torch.preserve_format
    where = here if device is None else _wanted(device)
    if where == here or (device is not None and device.type == "meta"):
        device = device if device is not None and device.type == "meta" else None
        return Base.to(tensor, device=device, dtype=dtype, copy=copy, memory_format=layout)
    return _Move.apply(tensor, where, dtype or tensor.dtype, non_blocking, layout)


def _factory(create, *, is_like=False, from_host=False):
    @wraps(create)
    def call(*args, device=None, pin_memory=False, **kwargs):
        is_meta = device is not None and str(device) == "meta"
        if is_meta:
            with plain():
                return create(*args, device=device, **kwargs)
        given = max(place(args[0]), HOST) if args and isinstance(args[0], Tensor) else HOST
        where = given if device is None else _wanted(device)
        if from_host and isinstance(args[0], Tensor):
            return create(*args, **kwargs).to("cpu" if where < 0 else where)
        if "out" in kwargs or (is_like and where == given):
            return create(*args, **kwargs)
        if from_host and where >= 0:
            needs_grad = kwargs.pop("requires_grad", False)
            return put(create(*args, **kwargs), HOST).to(where).requires_grad_(needs_grad)
        if where >= 0:
            _launch(where)
        if where >= 0 and create.__name__.startswith("rand"):
            _draw(where, kwargs.get("generator"))
        with torch._C._DisableTorchDispatch():
            tensor = put(create(*args, **kwargs), where)
        return _pin(tensor) if pin_memory else tensor

    return call


def _numpy(tensor, *, force=False):
    if place(tensor) >= 0 and not force:
        raise TypeError(f"can't convert {tensor.device} device type tensor to numpy")
    host = tensor.cpu()
    with torch._C._DisableTorchDispatch():
        return Base.numpy(host, force=force)


def _tolist(tensor):
    host = tensor.detach().cpu()
    with torch._C._DisableTorchDispatch():
        return Base.tolist(host)


def _dlpack(tensor, max_version=None, **_):
    """Export a tensor through DLPack, which mpi4py uses to get the tensor's address."""
    if place(tensor) >= 0 and not machine.is_cuda_aware:
        raise BufferError("an MPI that is not CUDA-aware would crash on this pointer")
    _check_export(tensor)
    return (torch._C._to_dlpack_versioned if max_version else torch._C._to_dlpack)(tensor)


def _check_export(tensor):
    if tensor.requires_grad or tensor.is_conj() or tensor.layout != torch.strided:
        raise BufferError("Can't export tensors that require gradient, are conjugate or sparse")
    if place(tensor) not in (HOST, UNKNOWN, index_of()):
        raise BufferError("Can't export tensors on a different CUDA device index")


def _import(value):
    if not isinstance(value, Tensor):
        return _from_dlpack(value)
    _check_export(value)
    return put(_from_dlpack(torch._C._to_dlpack(value)), place(value))


def _record_stream(tensor, stream):
    if place(tensor) < 0:
        raise NotImplementedError("Could not run 'aten::record_stream' with the 'CPU' backend")


def _set_grad(tensor, gradient):
    places = {place(tensor), place(tensor if gradient is None else gradient)} - {UNKNOWN}
    if len(places) > 1 and not gradient.is_sparse:
        raise RuntimeError("attempting to assign a gradient that is on another device")
    Base.grad.__set__(tensor, gradient)


def _device(tensor):
    where = place(tensor)
    return torch.device("cuda", where) if where >= 0 else Base.device.__get__(tensor)


def _deepcopy(tensor, memo, original=Tensor.__deepcopy__):
    if place(tensor) < 0 or not tensor.is_leaf:
        return original(tensor, memo)
    return tensor.detach().clone().requires_grad_(tensor.requires_grad)


def _group(lists, with_indices=False, original=torch._C._group_tensors_by_device_and_dtype):
    found = {}
    for device in dict.fromkeys(tensor.device for tensor in lists[0]):
        rows = [row for row, tensor in enumerate(lists[0]) if tensor.device == device]
        there = [[one[row] for row in rows] if one else one for one in lists]
        for (_, dtype), (group, indices) in original(there, with_indices).items():
            found[device, dtype] = group, [rows[index] for index in indices]
    return found


def install():
    torch._C._group_tensors_by_device_and_dtype = _group
    Tensor.device = property(_device)
    Tensor.is_cuda = property(lambda tensor: place(tensor) >= 0)
    Tensor.is_cpu = property(lambda tensor: place(tensor) < 0 and Base.is_cpu.__get__(tensor))
    Tensor.to, Tensor.numpy, Tensor.tolist, Tensor.__deepcopy__ = _to, _numpy, _tolist, _deepcopy
    Tensor.cpu = lambda tensor: tensor.to("cpu")
    Tensor.cuda = lambda tensor, device=None, **options: tensor.to(index_of(device), **options)
    Tensor.grad = property(Base.grad.__get__, _set_grad, Base.grad.__delete__)
    Tensor.pin_memory = lambda tensor: _pin(tensor.clone())
    Tensor.record_stream = _record_stream
    Tensor.__dlpack__, Tensor.__dlpack_device__ = _dlpack, lambda tensor: (1, 0)
    Tensor.new_tensor = lambda tensor, data, dtype=None: torch.tensor(
        data, dtype=dtype or tensor.dtype, device=tensor.device
    )
    for name in _FACTORIES:
        setattr(torch, name, _factory(getattr(torch, name), from_host=name.endswith("tensor")))
    for name in (f"{name}_like" for name in _LIKE):
        setattr(torch, name, _factory(getattr(torch, name), is_like=True))
    torch.from_dlpack = _import
    Devices().__enter__()
    run = threading.Thread.run

    def run_with_devices(thread):
        with Devices():
            run(thread)

    threading.Thread.run = run_with_devices
