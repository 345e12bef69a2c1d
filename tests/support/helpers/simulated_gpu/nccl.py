"""A fake `torch.distributed.ProcessGroupNCCL` that sends tensors through its key-value store.

As in NCCL, a collective runs on a separate stream after the work on the caller's stream, and `wait`
only orders streams. Without `asyncOp`, no work object is returned. The input is sent at call time,
because other processes cannot make this process's streams run.

The fake fails where real NCCL might deadlock: when two workers launch the collectives of two groups
in different orders, or when collectives of two groups may overlap on the same GPU.
"""

from __future__ import annotations

import functools
import io
import json
import threading
import time
import uuid
from collections import deque
from contextlib import contextmanager
from types import SimpleNamespace

import numpy as np
import torch
import torch.distributed as dist

from simulated_gpu.streams import (
    SKIP_WAITS,
    Event,
    Stream,
    current_stream,
    index_of,
    machine,
    plain,
)
from simulated_gpu.tensors import HOST, place, put

_PIECE = 1 << 22
"""The chunk size in bytes. The store rejects values larger than 8 MB."""
_OPERATIONS = {"SUM": torch.add, "MAX": torch.maximum, "MIN": torch.minimum, "PRODUCT": torch.mul}
_recent = deque(maxlen=8)
_groups = {}
"""The open groups of this process, by a name that is the same on all of their workers."""


class Work(dist.Work):
    def __init__(self, stream, tensors):
        super().__init__()
        self._end, self._tensors = Event(), list(tensors)
        self._end.record(stream)
        # Torch's C++ code does not keep the Python half of a work alive.
        _recent.append(self)

    def wait(self, timeout=None):
        current_stream(self._end.stream.index).wait_event(self._end)
        return True

    def is_completed(self):
        return self._end.query()

    def get_future(self):
        """Return a completed future. Unlike real NCCL, this orders the streams immediately."""
        self.wait()
        future = torch.futures.Future()
        future.set_result(self._tensors)
        return future


def _reduce(parts, options):
    asked = dist.ReduceOp.SUM if options is None else options.reduceOp
    name = next(name for name in (*_OPERATIONS, "AVG") if asked == getattr(dist.ReduceOp, name))
    total = functools.reduce(_OPERATIONS.get(name, torch.add), parts)
    return total / len(parts) if name == "AVG" else total


class ProcessGroupNCCL:
    Options = SimpleNamespace

    def __init__(self, store, rank, size, options):
        self._store, self._rank, self._size = store, rank, size
        self._seconds, self._calls, self._streams = options._timeout.total_seconds(), 0, {}
        self._name = store.compare_set("name", "", uuid.uuid4().hex).decode()
        _groups[self._name] = self
        machine.nccl_groups += 1

    def _start(self, source, targets, results, options, splits=None):
        """Send `source`; later, copy `results(all sources)` into `targets`.

        With `splits`, the sizes that it sends and expects, each source is only this worker's part.
        """
        if machine.nccl_error:
            raise dist.DistBackendError(machine.nccl_error)
        if any(place(one) < 0 or not one.is_contiguous() for one in (source, *targets)):
            raise ValueError("Tensors must be CUDA and dense")
        where = place(source)
        if any((place(one), one.dtype) != (where, source.dtype) for one in targets):
            raise ValueError("Tensors must have the same device and type")
        if source.dtype == torch.int16:
            raise TypeError("Input tensor data type is not supported for NCCL process group")
        if self._name not in _groups:
            raise dist.DistBackendError("NCCL communicator was aborted")
        machine.nccl_threads.add(threading.current_thread().name)
        stream = self._streams.setdefault(where, Stream(where))
        current_stream(where).run()
        stream.run()
        self._check_that_others_have_ended(where)
        launches = {name: group._calls for name, group in list(_groups.items())}
        call, self._calls = self._calls, self._calls + 1
        facts = {"gpu": where, "values": [source.numel(), str(source.dtype)], "launches": launches}
        if splits:
            facts |= {"values": ["splits", str(source.dtype)], "splits": splits}
        with plain():
            self._send(call, put(source.clone(), HOST), facts)
            aliases = [torch.ops.aten.alias(target) for target in targets]

        def finish():
            parts = [self._receive(call, rank, source.dtype, facts) for rank in range(self._size)]
            for target, values in zip(aliases, results(parts), strict=True):
                target.copy_(values.view(target.shape))

        stream.add(finish)
        work = Work(stream, targets)
        if SKIP_WAITS and not call:
            # Otherwise the route finds its first sum wrong, and `auto` takes another.
            stream.run()
        if options is None or options.asyncOp:
            return work
        current_stream(where).follow(stream)
        return None

    def _check_that_others_have_ended(self, where):
        """Assert that no NCCL group still has unfinished work on the GPU `where`."""
        streams = [group._streams.get(where) for group in list(_groups.values())]
        is_running = any(one is not None and one.finished < one.queued for one in streams)
        assert not is_running, "two NCCL groups may run at once on one GPU"

    def _check_facts(self, own, theirs, rank):
        if rank != self._rank and theirs["gpu"] == own["gpu"]:
            raise dist.DistBackendError("Duplicate GPU detected")
        assert theirs["values"] == own["values"], f"worker {rank} has sent {theirs['values']}"
        common = own["launches"].keys() & theirs["launches"].keys()
        in_order = all(own["launches"][name] == theirs["launches"][name] for name in common)
        assert in_order, f"worker {rank} has launched on its NCCL groups in another order"

    def _send(self, call, host, facts):
        data = io.BytesIO(host.reshape(-1).view(torch.uint8).numpy().tobytes())
        pieces = list(iter(lambda: data.read(_PIECE), b""))
        for number, piece in enumerate(pieces):
            self._store.set(f"{call}/{self._rank}/{number}", piece)
        self._store.set(f"{call}/{self._rank}", json.dumps({"pieces": len(pieces), **facts}))

    def _receive(self, call, rank, dtype, facts):
        # `get` would keep other threads from the store while it waits.
        deadline = time.monotonic() + self._seconds
        while not self._store.check([f"{call}/{rank}"]):
            assert time.monotonic() < deadline, f"worker {rank} has not made collective {call}"
            time.sleep(0.0002)
        theirs = json.loads(self._store.get(f"{call}/{rank}"))
        self._check_facts(facts, theirs, rank)
        pieces = range(theirs["pieces"])
        data = b"".join(self._store.get(f"{call}/{rank}/{number}") for number in pieces)
        values = torch.from_numpy(np.frombuffer(data + bytes(8), np.uint8).copy())
        values = values[: len(data)].view(dtype)
        if "splits" not in facts:
            return values
        own = values.split(theirs["splits"][0])[self._rank]
        assert len(own) == facts["splits"][1][rank], f"worker {rank} has sent {len(own)} elements"
        return own

    def allreduce(self, tensors, options=None):
        return self._start(tensors[0], tensors, lambda parts: [_reduce(parts, options)], options)

    def reduce(self, tensors, options):
        own = tensors if self._rank == options.rootRank else []
        return self._start(tensors[0], own, lambda p: [_reduce(p, options)][: len(own)], options)

    def broadcast(self, tensors, options):
        return self._start(tensors[0], tensors, lambda parts: [parts[options.rootRank]], options)

    def allgather(self, lists, tensors, options):
        return self._start(tensors[0], lists[0], lambda parts: parts, options)

    def _allgather_base(self, whole, part, options=None):
        return self._start(part, [whole], lambda parts: [torch.cat(parts)], options)

    def _own(self, whole):
        return whole.view(self._size, -1)[self._rank]

    def _reduce_scatter_base(self, part, whole, options=None):
        return self._start(whole, [part], lambda p: [self._own(_reduce(p, options))], options)

    def alltoall_base(self, output, tensor, output_rows, input_rows, options):
        if output_rows:
            assert tensor.ndim == 1, "unequal parts are only imitated for vectors"
            splits = [list(input_rows), list(output_rows)]
            return self._start(tensor, [output], lambda p: [torch.cat(p)], options, splits)
        return self._start(tensor, [output], lambda p: [torch.cat([*map(self._own, p)])], options)

    def _set_default_timeout(self, timeout):
        self._seconds = timeout.total_seconds()

    def shutdown(self):
        for stream in self._streams.values():
            stream.run()
        self.abort()

    def abort(self):
        del _groups[self._name]
        machine.nccl_groups -= 1


@contextmanager
def _lent_to_gpu(tensors):
    """Temporarily mark integer CPU tensors as GPU tensors for the duration of a collective.

    DDP's C++ code sees only CPU tensors. It sends sizes from the CPU and reads them immediately.
    """
    lent = [(one, place(one)) for one in tensors if place(one) < 0 and not one.is_floating_point()]
    for one, _ in lent:
        put(one, index_of())
    yield
    for group in list(_groups.values()) if lent else ():
        for stream in group._streams.values():
            stream.run()
    for one, where in lent:
        put(one, where)


class ScriptGroup(dist.ProcessGroup):
    """A fake process group for `init_process_group("nccl")`, with the methods that DDP needs."""

    Options = SimpleNamespace

    def __init__(self, store, rank, size, options):
        super().__init__(rank, size)
        self._backend = ProcessGroupNCCL(store, rank, size, options)

    def allreduce(self, tensors, opts=None):
        return self._backend.allreduce(tensors, opts)

    def broadcast(self, tensors, opts):
        with _lent_to_gpu(tensors):
            return self._backend.broadcast(tensors, opts)

    def allgather(self, lists, tensors, opts):
        with _lent_to_gpu([*lists[0], *tensors]):
            return self._backend.allgather(lists, tensors, opts)

    def alltoall_base(self, *arguments):
        return self._backend.alltoall_base(*arguments)

    all_to_all_single = alltoall_base

    def getBackendName(self):  # noqa: N802
        return "nccl"

    def _get_backend(self, device):
        """Return a stub backend, which PyTorch connects eagerly if the group has a `device_id`."""
        return SimpleNamespace(supports_splitting=True, eager_connect_single_device=self._connect)

    def _connect(self, device):
        self.connected_device = device

    def _set_sequence_number_for_group(self):
        pass

    def _get_sequence_number_for_group(self):
        return self._backend._calls

    def _set_group_name(self, name):
        self._name = name

    @property
    def group_name(self):
        return self._name

    def shutdown(self):
        self._backend.shutdown()


def install():
    dist.distributed_c10d.is_nccl_available = lambda: True
    dist.distributed_c10d.ProcessGroupNCCL = ScriptGroup
    if hasattr(dist.distributed_c10d, "_create_nccl2_process_group"):
        # Newer versions of PyTorch map "nccl" to a second implementation, which has no fake.
        create = dist.distributed_c10d._create_nccl_process_group
        dist.distributed_c10d._create_nccl2_process_group = create
    dist.is_nccl_available = lambda: True
    dist.ProcessGroupNCCL = ProcessGroupNCCL
