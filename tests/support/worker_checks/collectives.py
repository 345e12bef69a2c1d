"""Conformance tests that check a `torch.distributed` CPU backend against gloo's behavior.

    arignote run -n 3 collectives.py BACKEND [PART OF A NAME]

Each behavior is checked among all workers, and in a group of all but the first. A failure prints
the name that reruns it alone, and sets exit code 1. The list follows PyTorch's own
tests of gloo. What a worker receives is computed from ranks, never with another backend.
"""

from __future__ import annotations

import math
import operator
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import reduce
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as funcol
from torch.distributed import ReduceOp
from torch.distributed.tensor import Shard, distribute_tensor

# Older versions of torch have other names.
for module, new, old in (
    (dist, "all_gather_single", "all_gather_into_tensor"),
    (dist, "reduce_scatter_single", "reduce_scatter_tensor"),
    (funcol, "all_gather_single", "all_gather_tensor"),
    (funcol, "reduce_scatter_single", "reduce_scatter_tensor"),
):
    if not hasattr(module, new):
        setattr(module, new, getattr(module, old))

FLOATS = (torch.float32, torch.float64, torch.float16, torch.bfloat16)
INTEGERS = (torch.int8, torch.uint8, torch.int32, torch.int64)
COMPLEX = (torch.complex64, torch.complex128)
ARITHMETIC: dict[str, Callable[..., Any]] = {
    "SUM": operator.add,
    "PRODUCT": operator.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
}
BITWISE: dict[str, Callable[..., Any]] = {
    "BAND": operator.and_,
    "BOR": operator.or_,
    "BXOR": operator.xor,
}


class Members:
    """A process group as seen by one worker: its rank, its size and its ring neighbors."""

    def __init__(self, group: dist.ProcessGroup) -> None:
        self.group = group
        self.rank, self.size = group.rank(), group.size()
        self.right, self.left = (self.rank + 1) % self.size, (self.rank - 1) % self.size

    def __iter__(self) -> Iterator[int]:
        return iter(range(self.size))

    def world(self, rank: int) -> int:
        """Convert a rank within the group to a global rank."""
        return dist.get_global_rank(self.group, rank)


BEHAVIORS: dict[str, Callable[[Members], None]] = {}


def behavior(*cases: Any) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return a decorator that registers a test function once for each of the given cases."""

    def add(function: Callable[..., None]) -> Callable[..., None]:
        name = function.__name__
        for case in cases:
            values = case if isinstance(case, tuple) else (case,)
            label = " ".join(str(value).replace("torch.", "") for value in values)
            BEHAVIORS[f"{name} {label}"] = lambda at, f=function, v=values: f(at, *v)
        if not cases:
            BEHAVIORS[name] = function
        return function

    return add


def of(
    rank: int, dtype: torch.dtype = torch.float32, shape: tuple[int, ...] = (2, 3)
) -> torch.Tensor:
    """Return the test input for `rank`: a tensor of small integers that depend on the rank."""
    count = math.prod(shape)
    return ((torch.arange(count) + rank) % 4 + 1).reshape(shape).to(dtype)


def equal(got: Any, expected: Any) -> None:
    """Assert that the values, shapes and dtypes are exactly equal."""
    torch.testing.assert_close(got, expected, rtol=0, atol=0)


def total(
    at: Members, dtype: torch.dtype = torch.float32, shape: tuple[int, ...] = (2, 3)
) -> torch.Tensor:
    """Return the expected sum of the test inputs of all ranks in the group."""
    return reduce(operator.add, [of(rank, dtype, shape) for rank in at])


def refused(function: Callable[..., Any], *arguments: Any, **options: Any) -> str:
    """Call a function that must raise an error, and return the error message."""
    try:
        function(*arguments, **options)
    except (RuntimeError, ValueError, TypeError) as error:
        return str(error)
    raise AssertionError("no error")


# One tensor in, one out.


@behavior(
    *((op, dtype) for op in ARITHMETIC for dtype in FLOATS + INTEGERS),
    *((op, dtype) for op in BITWISE for dtype in INTEGERS),
    *(("SUM", dtype) for dtype in COMPLEX),
)
def all_reduce(at: Members, op: str, dtype: torch.dtype) -> None:
    tensor = of(at.rank, dtype)
    dist.all_reduce(tensor, getattr(ReduceOp, op), at.group)
    equal(tensor, reduce((ARITHMETIC | BITWISE)[op], [of(rank, dtype) for rank in at]))


@behavior(*FLOATS)
def all_reduce_average(at: Members, dtype: torch.dtype) -> None:
    tensor = of(at.rank, dtype)
    dist.all_reduce(tensor, ReduceOp.AVG, at.group)
    torch.testing.assert_close(tensor, total(at, dtype) / at.size)


@behavior()
def all_reduce_booleans(at: Members) -> None:
    for op, expected in ((ReduceOp.MAX, at.size > 1), (ReduceOp.MIN, False)):
        tensor = torch.tensor([at.rank > 0, True, False])
        dist.all_reduce(tensor, op, at.group)
        equal(tensor, torch.tensor([expected, True, False]))


@behavior()
def all_reduce_sparse(at: Members) -> None:
    tensor = torch.sparse_coo_tensor(
        [[at.rank, at.size]], [1.0, 2.0], (at.size + 1,), check_invariants=True
    )
    dist.all_reduce(tensor, group=at.group)
    equal(tensor.to_dense(), torch.tensor([1.0] * at.size + [2.0 * at.size]))


@behavior(*FLOATS, *INTEGERS, *COMPLEX, torch.bool)
def broadcast(at: Members, dtype: torch.dtype) -> None:
    for root in at:
        tensor = of(at.rank, dtype)
        dist.broadcast(tensor, at.world(root), at.group)
        equal(tensor, of(root, dtype))


@behavior(*ARITHMETIC, "AVG")
def reduce_to_root(at: Members, op: str) -> None:
    for root in at:
        tensor = of(at.rank)
        dist.reduce(tensor, at.world(root), getattr(ReduceOp, op), at.group)
        if at.rank == root:
            values = [of(rank) for rank in at]
            expected = reduce(ARITHMETIC.get(op, operator.add), values)
            torch.testing.assert_close(tensor, expected / at.size if op == "AVG" else expected)


@behavior(1, 1000, 20_011, 131_072, 300_001, 1_000_003)
def all_reduce_of_size(at: Members, elements: int) -> None:
    for dtype in (torch.float32, torch.int64, torch.bfloat16, torch.uint8):
        tensor = of(at.rank, dtype, (elements,))
        dist.all_reduce(tensor, group=at.group)
        equal(tensor, total(at, dtype, (elements,)))


@behavior(torch.float32, torch.float64, torch.float16)
def all_reduce_sums_in_the_order_of_ranks(at: Members, dtype: torch.dtype) -> None:
    """Check that all-reduce sums in rank order. Ring algorithms do so only with two workers."""
    has_ring = dist.get_backend(at.group) == "gloo" or "ARIGNOTE_CONNECT" in os.environ
    if has_ring and at.size > 2:
        return
    for elements in (1000, 300_001):
        vectors = [
            torch.randn(elements, generator=torch.Generator().manual_seed(rank)).to(dtype)
            for rank in at
        ]
        tensor = vectors[at.rank].clone()
        dist.all_reduce(tensor, group=at.group)
        equal(tensor, reduce(operator.add, vectors))


@behavior()
def all_reduce_of_views(at: Members) -> None:
    """Check that an all-reduce of a slice or a column leaves the rest of the tensor unchanged."""
    for elements in (10, 300_001):
        whole = of(at.rank, shape=(elements + 2,))
        dist.all_reduce(whole[1:-1], group=at.group)
        expected = of(at.rank, shape=(elements + 2,))
        expected[1:-1] = total(at, shape=(elements + 2,))[1:-1]
        equal(whole, expected)
        if dist.get_backend(at.group) == "gloo":
            continue  # it sums other elements than those of the column
        table = of(at.rank, shape=(elements, 2))
        dist.all_reduce(table[:, 1], group=at.group)
        expected = of(at.rank, shape=(elements, 2))
        expected[:, 1] = total(at, shape=(elements, 2))[:, 1]
        equal(table, expected)


@behavior()
def all_reduces_of_many_sizes_in_turn(at: Members) -> None:
    """Check back-to-back all-reduces of many sizes, with no pause for slow workers to catch up."""
    sizes = [(turn * 79_999) % 400_009 if turn % 3 else turn for turn in range(1, 40)]
    tensors = [of(at.rank + turn, shape=(size,)) for turn, size in enumerate(sizes)]
    for tensor in tensors:
        dist.all_reduce(tensor, group=at.group)
    for turn, size in enumerate(sizes):
        equal(tensors[turn], sum(of(rank + turn, shape=(size,)) for rank in at))


# Lists of tensors.


@behavior(*FLOATS, *INTEGERS, *COMPLEX, torch.bool)
def all_gather(at: Members, dtype: torch.dtype) -> None:
    outputs = [torch.zeros(2, 3, dtype=dtype) for _ in at]
    dist.all_gather(outputs, of(at.rank, dtype), at.group)
    equal(outputs, [of(rank, dtype) for rank in at])


@behavior()
def all_gather_in_inference_mode(at: Members) -> None:
    with torch.inference_mode():
        all_gather(at, torch.float32)


@behavior(torch.float32, torch.int64, torch.complex64)
def all_gather_single(at: Members, dtype: torch.dtype) -> None:
    output = torch.zeros(2 * at.size, 3, dtype=dtype)
    dist.all_gather_single(output, of(at.rank, dtype), at.group)
    equal(output, torch.cat([of(rank, dtype) for rank in at]))


@behavior(torch.float32, torch.int64)
def gather(at: Members, dtype: torch.dtype) -> None:
    for root in at:
        outputs = [torch.zeros(2, 3, dtype=dtype) for _ in at] if at.rank == root else None
        dist.gather(of(at.rank, dtype), outputs, at.world(root), at.group)
        equal(outputs, [of(rank, dtype) for rank in at] if at.rank == root else None)


@behavior(torch.float32, torch.int64, torch.complex64)
def scatter(at: Members, dtype: torch.dtype) -> None:
    for root in at:
        inputs = [of(root + 2 * rank, dtype) for rank in at] if at.rank == root else None
        output = torch.zeros(2, 3, dtype=dtype)
        dist.scatter(output, inputs, at.world(root), at.group)
        equal(output, of(root + 2 * at.rank, dtype))


@behavior(*ARITHMETIC)
def reduce_scatter(at: Members, op: str) -> None:
    """Check reduce-scatter with equal shapes and with a different shape for each rank."""
    for shape in (lambda rank: (2, 3), lambda rank: (rank, 2)):
        output = torch.zeros(shape(at.rank))
        inputs = [of(at.rank, shape=shape(rank)) for rank in at]
        dist.reduce_scatter(output, inputs, getattr(ReduceOp, op), at.group)
        equal(output, reduce(ARITHMETIC[op], [of(rank, shape=shape(at.rank)) for rank in at]))


@behavior(torch.float32, torch.float16, torch.bfloat16, torch.int64)
def reduce_scatter_single(at: Members, dtype: torch.dtype) -> None:
    output = torch.zeros(2, 3, dtype=dtype)
    dist.reduce_scatter_single(output, of(at.rank, dtype, (2 * at.size, 3)), group=at.group)
    equal(output, total(at, dtype, (2 * at.size, 3))[2 * at.rank : 2 * at.rank + 2])


@behavior(torch.float32, torch.int64, torch.complex64)
def all_to_all_single(at: Members, dtype: torch.dtype) -> None:
    rows = torch.arange(at.size).to(dtype)
    output = torch.zeros(at.size, dtype=dtype)
    dist.all_to_all_single(output, rows + 10 * at.rank, group=at.group)
    equal(output, 10 * rows + at.rank)


@behavior(torch.float32, torch.int64, torch.complex64)
def all_to_all_single_with_splits(at: Members, dtype: torch.dtype) -> None:
    """Check all-to-all with uneven splits, where rank r receives r rows from every rank."""
    output = torch.zeros(at.rank * at.size, 2, dtype=dtype)
    rows = of(at.rank, dtype, (sum(at), 2))
    dist.all_to_all_single(output, rows, [at.rank] * at.size, list(at), group=at.group)
    first = sum(range(at.rank))
    expected = [of(rank, dtype, (sum(at), 2))[first : first + at.rank] for rank in at]
    equal(output, torch.cat(expected))


@behavior()
def functional_collectives(at: Members) -> None:
    equal(funcol.all_reduce(of(at.rank), "sum", at.group) + 0, total(at))
    equal(funcol.broadcast(of(at.rank), 0, at.group) + 0, of(0))
    everything = torch.cat([of(rank) for rank in at])
    equal(funcol.all_gather_single(of(at.rank), 0, at.group) + 0, everything)
    large = of(at.rank, shape=(2 * at.size, 3))
    part = total(at, shape=large.shape)[2 * at.rank : 2 * at.rank + 2]
    equal(funcol.reduce_scatter_single(large, "sum", 0, at.group) + 0, part)
    (first, second) = funcol.all_reduce_coalesced([of(at.rank), of(at.rank + 1)], "sum", at.group)
    equal(first + second, total(at) + sum(of(rank + 1) for rank in at))
    swapped = funcol.all_to_all_single(torch.arange(at.size) + at.rank, None, None, at.group)
    equal(swapped + 0, torch.arange(at.size) + at.rank)


@behavior()
def differentiable_collectives(at: Members) -> None:
    if torch.__version__ < (2, 13):
        return  # Torch has no gradient for it yet.
    tensor = of(at.rank).requires_grad_()
    (funcol.all_reduce(tensor, "sum", at.group) * (at.rank + 1)).sum().backward()
    equal(tensor.grad, torch.full((2, 3), float(sum(at) + at.size)))


# More than one call at a time.


@behavior()
def works_are_waited_for_out_of_order(at: Members) -> None:
    tensors = [of(at.rank + turn, shape=(turn * 97,)) for turn in range(40)]
    works = [dist.all_reduce(tensor, group=at.group, async_op=True) for tensor in tensors]
    for work in reversed(works):
        work.wait()
        assert work.is_completed()
    for turn, tensor in enumerate(tensors):
        equal(tensor, sum(of(rank + turn, shape=(turn * 97,)) for rank in at))


@behavior()
def collectives_of_all_kinds_under_way(at: Members) -> None:
    summed, outputs, sent = of(at.rank), [torch.zeros(2, 3) for _ in at], of(at.rank)
    works = [
        dist.all_reduce(summed, group=at.group, async_op=True),
        dist.all_gather(outputs, of(at.rank), at.group, async_op=True),
        dist.broadcast(sent, at.world(0), at.group, async_op=True),
        dist.barrier(at.group, async_op=True),
    ]
    for work in reversed(works):
        work.wait()
    equal([summed, *outputs, sent], [total(at), *(of(rank) for rank in at), of(0)])


@behavior()
def future_has_the_result(at: Members) -> None:
    """Check that a collective's future holds its result, which DDP and its hooks rely on."""
    work = dist.all_reduce(of(at.rank), group=at.group, async_op=True)
    equal(work.get_future().then(lambda future: future.value()[0] / 2).wait(), total(at) / 2)


@behavior()
def barrier_waits_for_earlier_works(at: Members) -> None:
    tensors = [of(at.rank, shape=(10_000,)) for _ in range(10)]
    for tensor in tensors:
        dist.all_reduce(tensor, group=at.group, async_op=True)
    dist.barrier(at.group)
    equal(tensors, [total(at, shape=(10_000,))] * 10)


@behavior()
def two_groups_are_independent(at: Members) -> None:
    """Check that ranks can launch collectives on two groups in different orders."""
    if at.size != dist.get_world_size():
        return
    groups = [dist.new_group() for _ in range(2)]
    tensors = [of(at.rank), of(at.rank + 1)]
    order = [0, 1] if at.rank % 2 else [1, 0]
    works = [dist.all_reduce(tensors[i], group=groups[i], async_op=True) for i in order]
    for work in works:
        work.wait()
    equal(tensors, [total(at), sum(of(rank + 1) for rank in at)])
    for group in groups:
        dist.destroy_process_group(group)


@behavior()
def one_tensor_without_a_list(at: Members) -> None:
    """Check that `allreduce` accepts a bare tensor, as DDP passes on ranks that have joined."""
    tensor = of(at.rank)
    at.group.allreduce(tensor).wait()
    equal(tensor, total(at))


@behavior()
def coalesced(at: Members) -> None:
    tensors = [of(at.rank), of(at.rank + 1, shape=(5,))]
    sums = [total(at), sum(of(rank + 1, shape=(5,)) for rank in at)]
    copies = [tensor.clone() for tensor in tensors]
    at.group.allreduce_coalesced(copies).wait()
    equal(copies, sums)
    with dist._coalescing_manager(at.group):
        for tensor in tensors:
            dist.all_reduce(tensor, group=at.group)
    equal(tensors, sums)


@behavior()
def coalesced_asynchronous(at: Members) -> None:
    tensors = [of(at.rank), of(at.rank + 1)]
    with dist._coalescing_manager(at.group, async_ops=True) as manager:
        for tensor in tensors:
            dist.all_reduce(tensor, group=at.group)
    manager.wait()
    equal(tensors, [total(at), sum(of(rank + 1) for rank in at)])


@behavior()
def coalesced_all_gather(at: Members) -> None:
    outputs = [torch.zeros(2 * at.size, 3), torch.zeros(4 * at.size)]
    inputs = [of(at.rank), of(at.rank, shape=(4,))]
    at.group.allgather_into_tensor_coalesced(outputs, inputs).wait()
    equal(outputs[0], torch.cat([of(rank) for rank in at]))
    equal(outputs[1], torch.cat([of(rank, shape=(4,)) for rank in at]))
    lists = [[torch.zeros(2, 3), torch.zeros(4)] for _ in at]
    at.group.allgather_coalesced(lists, inputs).wait()
    equal(lists, [[of(rank), of(rank, shape=(4,))] for rank in at])


@behavior()
def coalesced_reduce_scatter(at: Members) -> None:
    outputs = [torch.zeros(2, 3), torch.zeros(1)]
    inputs = [of(at.rank, shape=(2 * at.size, 3)), of(at.rank, shape=(at.size,))]
    at.group.reduce_scatter_tensor_coalesced(outputs, inputs).wait()
    equal(outputs[0], total(at, shape=(2 * at.size, 3))[2 * at.rank : 2 * at.rank + 2])
    equal(outputs[1], total(at, shape=(at.size,))[at.rank : at.rank + 1])


# Unusual tensors.


@behavior()
def empty_tensors(at: Members) -> None:
    dist.all_reduce(torch.zeros(0), group=at.group)
    dist.broadcast(torch.zeros(0), at.world(0), at.group)
    dist.all_gather([torch.zeros(0, 3) for _ in at], torch.zeros(0, 3), at.group)


@behavior()
def tensors_without_dimensions(at: Members) -> None:
    tensor = torch.tensor(at.rank + 1.0)
    dist.all_reduce(tensor, group=at.group)
    equal(tensor, torch.tensor(at.size * (at.size + 1) / 2))
    outputs = [torch.tensor(0) for _ in at]
    dist.all_gather(outputs, torch.tensor(at.rank), at.group)
    equal(outputs, [torch.tensor(rank) for rank in at])


@behavior()
def inputs_in_gaps(at: Members) -> None:
    """Check collectives on non-contiguous tensors, such as the columns of a matrix."""

    def column(tensor: torch.Tensor) -> torch.Tensor:
        return torch.stack([tensor, -tensor], -1)[..., 0]

    outputs = [column(torch.zeros(2, 3)) for _ in at]
    dist.all_gather(outputs, column(of(at.rank)), at.group)
    equal(outputs, [of(rank) for rank in at])
    outputs = [column(torch.zeros(2, 3)) for _ in at]
    dist.gather(column(of(at.rank)), None if at.rank else outputs, at.world(0), at.group)
    if at.rank == 0:
        equal(outputs, [of(rank) for rank in at])


# Between two workers.


@behavior(*FLOATS, *INTEGERS, *COMPLEX, torch.bool)
def send_and_recv(at: Members, dtype: torch.dtype) -> None:
    if at.size == 1:
        return
    output = torch.zeros(2, 3, dtype=dtype)
    if at.rank == 0:
        dist.send(of(0, dtype), at.world(at.right), at.group)
    sender = dist.recv(output, at.world(at.left), at.group)
    assert sender == at.world(at.left)
    equal(output, of(at.left, dtype))
    if at.rank != 0:
        dist.send(of(at.rank, dtype), at.world(at.right), at.group)


@behavior()
def isend_and_irecv_to_all(at: Members) -> None:
    others = [rank for rank in at if rank != at.rank]
    outputs = {rank: torch.zeros(2, 3) for rank in others}
    works = [dist.isend(of(at.rank), at.world(rank), at.group) for rank in others]
    works += [dist.irecv(outputs[rank], at.world(rank), at.group) for rank in others]
    for work in works:
        work.wait()
        assert work.is_completed()
    equal(outputs, {rank: of(rank) for rank in others})


@behavior()
def tags_select_messages(at: Members) -> None:
    if at.size == 1:
        return
    sent = [dist.isend(of(tag), at.world(at.right), at.group, tag) for tag in range(3)]
    for tag in reversed(range(3)):
        output = torch.zeros(2, 3)
        dist.recv(output, at.world(at.left), at.group, tag)
        equal(output, of(tag))
    for work in sent:
        work.wait()


@behavior()
def recv_from_any_source(at: Members) -> None:
    if at.rank:
        dist.send(of(at.rank), at.world(0), at.group)
        return
    senders = set()
    for _ in range(at.size - 1):
        output = torch.zeros(2, 3)
        sender = dist.recv(output, group=at.group)
        equal(output, of(dist.get_group_rank(at.group, sender)))
        senders.add(sender)
    assert senders == {at.world(rank) for rank in at if rank}, senders


@behavior()
def batch_isend_irecv(at: Members) -> None:
    if at.size == 1:
        return
    output = torch.zeros(2, 3)
    left, right = at.world(at.left), at.world(at.right)
    operations = [
        dist.P2POp(dist.isend, of(at.rank), right, at.group, tag=7),
        dist.P2POp(dist.irecv, output, left, at.group, tag=7),
    ]
    for work in dist.batch_isend_irecv(operations):
        work.wait()
    equal(output, of(at.left))


# Objects.


@behavior()
def objects(at: Members) -> None:
    mine = {"rank": at.rank, "text": "x" * 100 * at.rank}
    expected = [{"rank": rank, "text": "x" * 100 * rank} for rank in at]
    gathered: list[Any] = [None] * at.size
    dist.all_gather_object(gathered, mine, at.group)
    assert gathered == expected
    gathered = [None] * at.size
    dist.gather_object(mine, None if at.rank else gathered, at.world(0), at.group)
    assert at.rank or gathered == expected
    shared = [mine, at.rank]
    dist.broadcast_object_list(shared, at.world(at.size - 1), at.group)
    assert shared == [expected[-1], at.size - 1]
    mine_only: list[Any] = [None]
    dist.scatter_object_list(mine_only, None if at.rank else expected, at.world(0), at.group)
    assert mine_only == [expected[at.rank]]


@behavior()
def objects_between_two(at: Members) -> None:
    if at.size == 1 or at.rank > 1:
        return
    if at.rank == 0:
        dist.send_object_list(["a", {"b": 2}], at.world(1), at.group)
    else:
        received: list[Any] = [None, None]
        dist.recv_object_list(received, at.world(0), at.group)
        assert received == ["a", {"b": 2}]


# Groups.


@behavior()
def groups_of_groups(at: Members) -> None:
    """Check that a sharded DTensor works on the process groups that a device mesh creates."""
    if at.size != dist.get_world_size():
        return
    mesh = dist.init_device_mesh("cpu", (at.size, 1), mesh_dim_names=("shard", "one"))
    assert mesh["one"].size() == 1
    everything = of(0, shape=(2 * at.size + 1, 2))
    sharded = distribute_tensor(everything, mesh["shard"], [Shard(0)])
    equal(sharded.full_tensor(), everything)
    equal(sharded.sum().full_tensor(), everything.sum())


@behavior()
def wrong_arguments_are_refused_at_once(at: Members) -> None:
    """Check that invalid arguments raise an error locally, without waiting for other ranks."""
    one, double = torch.zeros(1), torch.zeros(1, dtype=torch.float64)
    refused(dist.all_gather, [one] * (at.size + 1), one, at.group)
    refused(dist.all_gather, [double] * at.size, one, at.group)
    refused(dist.all_gather_single, torch.zeros(at.size + 1), one, at.group)
    refused(dist.all_to_all_single, one, one, [2] * at.size, [2] * at.size, at.group)
    refused(dist.scatter, one, [one] * (at.size + 1), at.world(at.rank), at.group)
    refused(dist.gather, one, [one] * (at.size + 1), at.world(at.rank), at.group)
    if at.size > 1:
        lengths = [torch.zeros(1 if rank == at.rank else 2) for rank in at]
        for function in (dist.scatter, dist.gather):
            error = refused(function, one, lengths, at.world(at.rank), at.group)
            assert "different calls" not in error, error


@behavior()
def missing_worker_is_an_error_in_time(at: Members) -> None:
    """Check that a collective times out if a rank is missing. This breaks the group it uses."""
    if at.size != dist.get_world_size():
        return
    group = dist.new_group()
    # The workers must not need to connect within this time.
    dist.distributed_c10d._set_pg_timeout(timedelta(seconds=1), group)
    store, absent = dist.distributed_c10d._get_default_store(), at.size - 1
    if at.rank == absent:
        store.wait([f"waited {rank}" for rank in at if rank != absent])
        return
    error = refused(dist.all_reduce, torch.zeros(1), group=group)
    assert dist.get_backend() == "gloo" or f"worker {absent}" in error, error
    error = refused(dist.all_reduce, torch.zeros(1), group=group)
    assert dist.get_backend() == "gloo" or "an earlier operation" in error, error
    store.set(f"waited {at.rank}", "")


def main(backend: str, part: str = "") -> None:
    """Run all tests whose names contain `part`."""
    dist.init_process_group(backend, "mpi://", timeout=timedelta(seconds=280))
    rank, size = dist.get_rank(), dist.get_world_size()
    assert dist.get_backend() == backend
    others = dist.new_group(list(range(1, size)))
    failed = 0
    for where, group in (("all", dist.group.WORLD), ("group", others)):
        if group == dist.GroupMember.NON_GROUP_MEMBER:
            continue
        for name, function in BEHAVIORS.items():
            if part not in name:
                continue
            try:
                function(Members(group))
            except Exception as error:
                failed += 1
                line = traceback.extract_tb(error.__traceback__)[-1].lineno
                words = " ".join(str(error).split())[:200]
                print(
                    f"{name} ({where}, rank {rank}, line {line}): {type(error).__name__}: {words}"
                )
    print(f"rank {rank}: {failed} of {len(BEHAVIORS)} behaviors failed", flush=True)
    dist.barrier()
    dist.destroy_process_group()
    sys.exit(failed > 0)


if __name__ == "__main__":
    main(*sys.argv[1:])
