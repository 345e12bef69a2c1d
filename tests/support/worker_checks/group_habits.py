"""Test the behavior of process groups and `Work` objects, apart from collectives' results."""

from __future__ import annotations

import gc
import threading
import time
import weakref
from datetime import timedelta

import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as funcol
from feature_runner import (
    LEFT,
    RANK,
    RIGHT,
    SIZE,
    STORE,
    TOTAL,
    equal,
    error_of,
    main,
    only_ours,
    own,
)
from torch.distributed import ReduceOp
from torch.utils._python_dispatch import TorchDispatchMode

import arignote

EVERYONE = range(SIZE)
SHORT = timedelta(seconds=0.2)
c10d = torch._C._distributed_c10d


def every_collective(make, **options) -> list[torch.Tensor]:
    """Call each collective with tensors from `make(elements)`, and return all these tensors."""
    made = []

    def new(elements=SIZE):
        made.append(make(elements))
        return made[-1]

    def several(needed=True):
        return [new() for _ in EVERYONE] if needed else None

    for call in (
        lambda: dist.all_reduce(new(), **options),
        lambda: dist.all_reduce(new(100_000), **options),
        lambda: dist.broadcast(new(), 0, **options),
        lambda: dist.reduce(new(), 0, **options),
        lambda: dist.all_gather(several(), new(), **options),
        lambda: dist.all_gather_into_tensor(new(SIZE * SIZE), new(), **options),
        lambda: dist.gather(new(), several(RANK == 0), 0, **options),
        lambda: dist.scatter(new(), several(RANK == 0), 0, **options),
        lambda: dist.reduce_scatter_tensor(new(), new(SIZE * SIZE), **options),
        lambda: dist.all_to_all_single(new(), new(), **options),
    ):
        if work := call():
            work.wait()
    for work in (dist.isend(new(), RIGHT), dist.irecv(new(), LEFT)):
        work.wait()
    return made


# Autograd, memory and the dispatcher


def check_inference_mode():
    for asynchronous in (False, True):
        with torch.inference_mode():
            first, *_ = every_collective(own, async_op=asynchronous)
        equal(first, TOTAL)
        # What was prepared in inference mode must also work outside of it.
        equal(every_collective(own, async_op=asynchronous)[1], TOTAL)


@only_ours  # Gloo refuses some outputs that require a gradient.
def check_no_graph_is_recorded():
    for asynchronous in (False, True):
        leaves = every_collective(lambda n: own(n).requires_grad_(), async_op=asynchronous)
        assert all(one.grad_fn is None and one._version == 0 for one in leaves)


def check_outputs_do_not_require_gradients():
    source, whole, swapped = own(SIZE).requires_grad_() + 0, torch.zeros(SIZE**2), own(SIZE)
    parts = [torch.zeros(SIZE) for _ in EVERYONE]
    dist.all_gather(parts, source)
    dist.all_to_all_single(swapped, source)
    dist.all_gather_into_tensor(whole, source.detach())
    assert not any(one.requires_grad for one in (*parts, swapped, whole))
    equal(swapped, torch.arange(SIZE) + 1)


def check_a_saved_tensor_may_be_reduced():
    weight, statistics = own().requires_grad_(), own()
    loss = (weight * statistics).sum()
    dist.all_reduce(statistics)
    dist.broadcast(statistics, 0)
    loss.backward()
    equal(weight.grad, TOTAL)


def check_storage_stays_resizable():
    assert all(one.untyped_storage().resizable() for one in every_collective(own))


@only_ours
def check_no_tensor_is_kept():
    references = [weakref.ref(one) for one in every_collective(own, async_op=True)]
    dist.barrier()
    gc.collect()
    assert [reference() for reference in references] == [None] * len(references)


def check_result_of_a_functional_collective_as_input():
    pending = funcol.all_reduce(own(), "sum", dist.group.WORLD)
    dist.all_reduce(pending, async_op=True).wait()
    equal(pending + 0, SIZE * TOTAL)
    parts = [own() for _ in EVERYONE]
    dist.all_gather(parts, funcol.all_reduce(own(), "max", dist.group.WORLD))
    equal(torch.stack(parts), SIZE)


def check_dispatch_mode_sees_collectives():
    seen = []

    class Watch(TorchDispatchMode):
        def __torch_dispatch__(self, function, types, arguments=(), options=None):
            seen.append(str(function))
            return function(*arguments, **options or {})

    with Watch():
        tensors = every_collective(own)
        dist.barrier()
    for got, expected in zip(tensors[:3], (TOTAL, TOTAL, 1), strict=True):
        equal(got, expected)
    assert len({name for name in seen if name.startswith("c10d.")}) == 12, seen


def check_gloo_group_beside_ours():
    """Check that a gloo group still works alongside Arignote's process groups."""
    dist.group.WORLD.allreduce(own()).wait()
    group, tensor, whole = dist.new_group(backend="gloo"), own(), torch.zeros(2 * SIZE)
    dist.all_reduce(tensor, ReduceOp.MAX, group, async_op=True).wait()
    dist.all_gather_into_tensor(whole, tensor, group)
    dist.monitored_barrier(group)
    equal(whole, SIZE)


def check_operators_called_directly():
    out, name = torch.zeros(2 * SIZE), dist.group.WORLD.group_name
    operators = torch.ops._c10d_functional
    operators.wait_tensor(operators.all_gather_into_tensor_out(own(), SIZE, name, out=out))
    equal(out, torch.cat([own(rank=rank) for rank in EVERYONE]))


@only_ours
def check_operators_of_c10d_called_directly():
    if torch.__version__ >= (2, 13):
        tensor, group = own(), dist.group.WORLD.boxed()
        _, work = torch.ops.c10d.broadcast_([tensor], group, SIZE - 1, 0)
        work.wait()
        equal(tensor, SIZE)


def check_wait_tensor_waits_for_an_eager_collective():
    with funcol.allow_inflight_collective_as_graph_input_ctx():
        time.sleep(0.1 * RANK)
        tensor = own()
        dist.all_reduce(tensor, async_op=True)
        equal(torch.ops._c10d_functional.wait_tensor(tensor), TOTAL)


def check_profile_has_the_collectives():
    with torch.autograd.profiler.profile() as profile:
        dist.all_reduce(own())
        dist.broadcast(own(), 0, async_op=True).wait()
    names = {event.name for event in profile.function_events}
    assert {f"{dist.get_backend()}:{name}" for name in ("all_reduce", "broadcast")} <= names


@only_ours
def check_an_operation_may_outlast_the_profile():
    """Check that a collective that outlives the profiler does not write to freed memory."""
    for _ in range(5):
        tensor = own()
        time.sleep(0.05 * RANK)
        with torch.autograd.profiler.profile() as profile:
            work = dist.all_reduce(tensor, async_op=True)
        assert "arignote:all_reduce" in {event.name for event in profile.function_events}
        del profile
        zeros = [bytearray(2**power) for power in range(9, 19) for _ in range(6)]
        work.get_future().wait()
        dist.barrier()
        equal(tensor, TOTAL)
        assert all(block.count(0) == len(block) for block in zeros)


# Arguments


def check_shapes_may_differ():
    tensor = own(1).reshape([1] * RANK)
    dist.all_reduce(tensor)
    dist.broadcast(tensor, 0)
    equal(tensor, TOTAL)
    rows = torch.zeros(SIZE, 2)
    dist.all_to_all_single(rows, own(2 * SIZE))
    equal(rows[:, 0], torch.arange(SIZE) + 1)
    columns = torch.zeros(3, 2 * SIZE).T
    dist.all_gather_into_tensor(columns, own(2, 3))
    equal(columns, torch.cat([own(2, 3, rank=rank) for rank in EVERYONE]))


@only_ours
def check_input_may_be_output():
    parts = [own(50_000) for _ in EVERYONE]
    dist.all_gather(parts, parts[0])
    equal(torch.stack(parts)[:, -1], torch.arange(SIZE) + 1)
    rows = own(SIZE, 50_000)
    dist.all_to_all_single(rows, rows)
    equal(rows[:, -1], torch.arange(SIZE) + 1)


def check_short_forms_of_methods():
    group, tensor = dist.group.WORLD, own()
    group.allreduce(tensor, ReduceOp.MAX).wait()
    equal(tensor, SIZE)
    group.allreduce([tensor], op=ReduceOp.SUM).wait()
    equal(tensor, SIZE * SIZE)
    group.broadcast(tensor := own(), root=SIZE - 1).wait()
    equal(tensor, SIZE)
    group.reduce(tensor := own(), RANK * 0).wait()
    assert RANK or tensor[0] == TOTAL
    group.allgather(parts := [own() for _ in EVERYONE], own()).wait()
    equal(parts[-1], SIZE)
    group.gather(parts if RANK == 0 else [], own() * 2, 0).wait()
    group.scatter(tensor, parts if RANK == 0 else [], 0).wait()
    equal(tensor, own() * 2)
    group.alltoall_base(swapped := own(SIZE), own(SIZE), [], []).wait()
    equal(swapped, torch.arange(SIZE) + 1)
    group._allgather_base(swapped, own(1) * 2).wait()
    equal(swapped, 2 * torch.arange(SIZE) + 2)
    group.barrier().wait()
    assert "rank" in error_of(lambda: group.broadcast(tensor, SIZE).wait())


def check_several_tensors_of_a_worker():
    group, tensors = dist.group.WORLD, [own(), own() * 10]
    group.allreduce(tensors).wait()
    equal(torch.stack(tensors), 11 * TOTAL)
    options, tensors = dist.BroadcastOptions(), [own(), own() * 10]
    options.rootRank, options.rootTensor = SIZE - 1, 1
    group.broadcast(tensors, options).wait()
    equal(torch.stack(tensors), 10 * SIZE)
    lists = [[own(1) for _ in range(2 * SIZE)] for _ in range(2)]
    group.allgather(lists, [own(1), -own(1)]).wait()
    equal(torch.cat(lists[1]), [sign * (rank + 1) for rank in EVERYONE for sign in (1, -1)])


@only_ours
def check_refusals_name_the_mistake():
    group, sparse = dist.group.WORLD, own().to_sparse()
    for message, call in {
        "expected a dense tensor": lambda: dist.broadcast(sparse, 0),
        "sparse tensors support only ReduceOp.SUM": lambda: dist.all_reduce(sparse, ReduceOp.MAX),
        "Cannot use ReduceOp.BAND with torch.float32": lambda: dist.all_reduce(
            own(), ReduceOp.BAND
        ),
        "cannot average torch.bool": lambda: dist.all_reduce(own().bool(), ReduceOp.AVG),
        "the same dtype and shape": lambda: group.allreduce([own(1), own(2)]),
        "a single tensor, but got a list of 2": lambda: group.send([own(), own()], RIGHT, 0),
        "tag -1 is out of range": lambda: dist.isend(own(), RIGHT, tag=-1),
        "does not divide equally": lambda: dist.all_to_all_single(own(SIZE), own(SIZE + 1)),
        "sum to the first": lambda: dist.all_to_all_single(own(), own(), [9] * SIZE, [9] * SIZE),
        "one for each input": lambda: group.allgather_coalesced([[]] * SIZE, [own()]),
        "expected distinct ranks from 0 to": lambda: group.split_group([SIZE]),
        "which expects 2": lambda: dist.all_to_all(
            [own(1 + (rank != RANK)) for rank in EVERYONE], [own(1)] * SIZE
        ),
    }.items():
        assert message in error_of(call), message
    sending = dist.isend(own(3), RIGHT), dist.isend(own(1), RIGHT)
    assert "bytes, but the receiving tensor has 8" in error_of(dist.recv, own(), LEFT)
    assert "sent 4 bytes, but the receiving tensor has 8" in error_of(dist.recv, own(), LEFT)
    assert all(work.wait() for work in sending)


@only_ours
def check_sums_are_right_after_different_calls():
    dist.all_reduce(own())
    assert "different calls" in error_of(dist.barrier if RANK else lambda: dist.all_reduce(own()))
    dist.all_reduce(tensor := own() * 5)
    equal(tensor, 5 * TOTAL)


# Works


def check_methods_of_a_work():
    work = dist.all_reduce(tensor := own(), async_op=True)
    while not work.is_completed():
        time.sleep(0.001)
    assert work.wait() and work.is_success() and work.exception() is None
    work.synchronize()
    equal(work.result()[0], TOTAL)
    assert work.get_future().wait()[0].data_ptr() == tensor.data_ptr()
    work = dist.all_to_all_single(own(SIZE), own(SIZE), async_op=True)
    (swapped,) = work.get_future().wait()
    equal(swapped, torch.arange(SIZE) + 1)
    sending, receiving = dist.isend(own(), RIGHT), dist.irecv(tensor)
    assert sending.wait() and receiving.wait() and receiving._source_rank() == LEFT


def check_wait_with_a_timeout():
    if RANK:
        arignote.barrier()
    work = dist.all_reduce(tensor := own(), async_op=True)
    if not RANK:
        assert "timed out" in error_of(work.wait, SHORT)
        assert not work.is_completed()
        arignote.barrier()
    work.wait()
    equal(tensor, TOTAL)


def check_message_with_a_timeout():
    if RANK == 0:
        assert "timed out" in error_of(dist.irecv(own(), LEFT).wait, SHORT).lower()


def check_a_long_message_arrives_while_its_sender_does_something_else():
    key = f"arrived over {dist.get_backend()}"
    if RANK == 0:
        work = dist.isend(own(2, 2_000_000).T.contiguous(), 1)
        STORE.wait([key], timedelta(seconds=280))
        work.wait()
    elif RANK == 1:
        work = dist.irecv(tensor := own(4_000_000), 0)
        work.wait()
        STORE.set(key, "")
        equal(tensor, 1)


@only_ours
def check_messages_that_nobody_waits_for():
    dist.isend(own(500_000), RIGHT)
    clutter = [torch.zeros(500_000) for _ in range(3)]
    table = torch.zeros(500_000, 2)
    work = dist.irecv(table[:, 1], LEFT)
    while not work.is_completed():
        time.sleep(0.001)
    equal(table[:, 1], LEFT + 1)
    del clutter
    dist.barrier()


def check_collectives_from_two_threads():
    groups, tensors = [dist.new_group(), dist.new_group()], [own(), own()]

    def reduce_often(group, tensor):
        for turn in range(20):
            if work := dist.all_reduce(tensor, ReduceOp.MAX, group, async_op=turn % 2 == 1):
                work.wait()

    threads = [
        threading.Thread(None, reduce_often, args=p) for p in zip(groups, tensors, strict=True)
    ]
    for action in (threading.Thread.start, threading.Thread.join):
        for thread in threads:
            action(thread)
    equal(torch.stack(tensors), SIZE)


# Groups


def check_properties_of_a_group():
    group = dist.new_group(group_desc="mine", timeout=timedelta(seconds=33))
    assert (group.name(), group.group_desc) == (dist.get_backend(), "mine")
    assert torch.device("cpu") in group._device_types
    backend = group._get_backend(torch.device("cpu"))
    assert (backend.rank(), backend.size(), backend.options._timeout.seconds) == (RANK, SIZE, 33)
    assert not backend.supports_coalescing and not group._has_hooks()
    before = group._get_sequence_number_for_group()
    dist.all_reduce(own(), group=group)
    assert group._get_sequence_number_for_group() == before + 1
    if hasattr(c10d.ProcessGroup, "get_group_store"):
        group.get_group_store().set(f"from {RANK}", "here")
        assert group.get_group_store().get(f"from {LEFT}") == b"here"


def check_subgroups():
    alone, _ = dist.new_subgroups(1)
    dist.all_reduce(tensor := own(), group=alone)
    equal(tensor, own())
    mine, _ = dist.new_subgroups_by_enumeration([[0], list(range(1, SIZE))])
    dist.all_reduce(tensor, group=mine)
    equal(tensor, TOTAL - 1 if RANK else 1)
    if RANK < 2:
        pair = dist.new_group([0, 1], use_local_synchronization=True)
        dist.all_reduce(tensor := own(), group=pair)
        equal(tensor, 3)


@only_ours  # Gloo of torch 2.13 crashes here.
def check_split_group():
    if hasattr(c10d.ProcessGroup, "split_group"):
        pair = dist.group.WORLD.split_group([0, 1] if RANK < 2 else [*range(2, SIZE)])
        pair.allreduce(tensor := own()).wait()
        equal(tensor, 3 if RANK < 2 else TOTAL - 3)


def check_the_store_of_mpi_can_be_cloned():
    if hasattr(STORE, "clone"):
        STORE.clone().set(f"cloned by {RANK}", "yes")
        assert STORE.get(f"cloned by {LEFT}") == b"yes"


@only_ours
def check_a_device_may_be_named():
    group = dist.new_group(device_id=torch.device("meta", 0))
    dist.all_reduce(tensor := own(), group=group)
    equal(tensor, TOTAL)


@only_ours
def check_gather_into_one_tensor():
    if hasattr(dist, "gather_single"):
        dist.gather_single(own(1), whole := torch.zeros(SIZE), 0)
        equal(whole, 0 if RANK else torch.arange(SIZE) + 1)


def check_hooks_of_a_group():
    if hasattr(c10d.ProcessGroup, "register_pre_hook"):
        calls = []
        dist.group.WORLD.register_pre_hook(1, calls.append)
        dist.group.WORLD.register_post_hook(2, calls.append)
        dist.all_reduce(tensor := own())
        dist.group.WORLD.unregister_pre_hook(1)
        dist.group.WORLD.unregister_post_hook(2)
        dist.all_reduce(tensor)
        before, after = calls
        assert before.name == after.name == c10d.HookOpName.ALLREDUCE
        assert before.op_id == after.op_id and not before.async_op
        assert before.input_tensors[0].data_ptr() == tensor.data_ptr()
        equal(tensor, SIZE * TOTAL)


def check_monitored_barrier():
    dist.monitored_barrier()
    group = dist.new_group()
    if RANK == 0:
        error = error_of(dist.monitored_barrier, group, SHORT)
        assert "Rank 1 failed to pass monitoredBarrier" in error, error
    arignote.barrier()


def check_new_groups_after_a_timeout():
    group = dist.new_group()
    dist.all_reduce(own(), group=group)
    dist.distributed_c10d._set_pg_timeout(SHORT, group)
    if RANK == 0:
        error_of(dist.all_reduce, own(), group=group)
    arignote.barrier()
    for _ in range(4):
        dist.destroy_process_group(group)
        del group
        gc.collect()
        group = dist.new_group()
        dist.all_reduce(tensor := own(), group=group)
        equal(tensor, TOTAL)


@only_ours
def check_a_message_that_nobody_received_does_not_reach_a_later_group():
    for turn in range(4):
        group = dist.new_group()
        dist.isend(own() * turn, RIGHT, group).wait()
        if turn:
            dist.recv(tensor := own(), LEFT, group)
            equal(tensor, own(rank=LEFT) * turn)
        dist.destroy_process_group(group)
        del group
        gc.collect()


@only_ours
def check_destroyed_groups_leave_nothing():
    from arignote.comm.mpi_group import _closed

    def use_and_destroy():
        group = dist.new_group()
        dist.all_reduce(own(), group=group, async_op=True).wait()
        for work in (dist.isend(own(), RIGHT, group), dist.irecv(own(), LEFT, group)):
            work.wait()
        dist.destroy_process_group(group)

    gc.collect()
    use_and_destroy()
    before = len(_closed), threading.active_count()
    for _ in range(5):
        use_and_destroy()
    assert (len(_closed), threading.active_count()) == before


@only_ours
def check_abort_ends_a_wait():
    group = dist.new_group()
    if RANK == 0:
        work = dist.barrier(group, async_op=True)
        group.abort()
        assert "aborted" in error_of(work.wait)
    arignote.barrier()


@only_ours
def check_abort_ends_a_blocking_call():
    group = dist.new_group()
    if RANK == 0:
        (timer := threading.Timer(0.1, group.abort)).start()
        assert "aborted" in error_of(lambda: dist.barrier(group))
        timer.join()
    arignote.barrier()


def check_a_list_may_be_reused_while_its_operation_waits():
    first = dist.barrier(async_op=True)
    gathered = [own() for _ in EVERYONE]
    given = list(gathered) if RANK == 0 else None
    work = dist.gather(own(), given, 0, async_op=True)
    if RANK == 0:
        given.clear()
    first.wait()
    work.wait()
    if RANK == 0:
        equal(sum(gathered), TOTAL)


def check_destroy_and_init_again():
    """Check reinitializing the process group with reversed ranks, and then with a size of 1."""
    backend, old = dist.get_backend(), dist.group.WORLD
    store = dist.PrefixStore(f"again over {backend}", STORE)
    dist.destroy_process_group()
    old.allreduce(tensor := own()).wait()
    equal(tensor, TOTAL)
    dist.init_process_group(backend, store=store, rank=SIZE - 1 - RANK, world_size=SIZE)
    dist.broadcast(tensor := own(), 0)
    equal(tensor, SIZE)
    dist.barrier()  # Gloo fails if a worker leaves while another is still connecting.
    dist.destroy_process_group()
    dist.init_process_group(f"cpu:{backend}", store=dist.HashStore(), rank=0, world_size=1)
    dist.all_reduce(tensor := own())
    equal(tensor, own())


main(globals())
