"""DDP loops whose workers decide differently if their weights differ: `apart.py NAME...`."""

import atexit
import copy
import ctypes
import gc
import os
import socket
import subprocess
import sys
import time
from datetime import timedelta
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector

from arignote.comm import diagnosis
from arignote.drop_in.checks import same_optimizers
from arignote.drop_in.tracking import collectives
from arignote.rules import bulk

TIMEOUT_SECONDS = float(os.environ.get("TIMEOUT_SECONDS", "280"))
if "host_vanishes" in sys.argv:
    # One host may need more than the short timeout for its imports.
    Path(f"started-{os.environ['RANK']}").touch()
    while not all(Path(f"started-{worker}").exists() for worker in range(2)):
        time.sleep(0.05)
dist.init_process_group("gloo", timeout=timedelta(seconds=TIMEOUT_SECONDS))
rank, size = dist.get_rank(), dist.get_world_size()
gc.freeze()  # Each new wrapper collects the garbage, which is slow with all of torch in it.
atexit.register(gc.unfreeze)  # Triton would report its frozen objects as memory leaks.
same_optimizers._WAIT_SECONDS = 0.1  # In many of these loops, a worker skips the first step.
LOCAL_SGD = "local-sgd:period=4"
TRICKLE = "trickle:one_in=3,delay=2"


def start(rule=None):
    if rule:
        os.environ["ARIGNOTE_RULE"] = rule
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Linear(4, 2))
    torch.manual_seed(1 + rank)
    return model, torch.optim.SGD(model.parameters(), 0.1)


def backward(model):
    (model(torch.randn(6, 4)) - 1).square().mean().backward()


def train(model, optimizer, steps):
    for _ in range(steps):
        optimizer.zero_grad()
        backward(model)
        optimizer.step()


def weights_of_all(model):
    parts = [None] * size
    dist.all_gather_object(parts, parameters_to_vector(model.parameters()).detach())
    return parts


def workers_agree(model):
    first, *others = weights_of_all(model)
    return all(torch.equal(first, other) for other in others)


def with_skips(rule, skipped, *, passes=1, reduces=False, by_rate=False):
    """Train for two epochs of 8 steps. `skipped` has pairs of a rank and a step."""
    model, optimizer = start(rule)
    for step in range(16):
        optimizer.zero_grad()
        for _ in range(passes):
            backward(model)
        if reduces:
            dist.all_reduce(torch.ones(1))
        if (rank, step) not in skipped:
            optimizer.step()
        elif by_rate:
            optimizer.zero_grad()
            optimizer.step()
        if step % 8 == 7:
            dist.barrier()
    return model


def skipped_steps():
    last = size - 1
    for skipped in (
        {(last, 0)},
        {(0, 3)},
        {(last, 7)},
        {(0, 15)},
        {(last, 5), (last, 6), (last, 7)},
        {(0, 2), (last, 3), (0, 9)},
    ):
        for habits in ({}, {"passes": 3}, {"reduces": True}):
            # The last round follows step 16 only if every worker has counted all steps.
            assert workers_agree(with_skips(LOCAL_SGD, skipped, **habits)), (skipped, habits)


def a_skipped_step_is_one_without_an_update():
    for rule in (LOCAL_SGD, "diloco:period=4"):
        found = [
            weights_of_all(with_skips(rule, {(1, 5), (0, 15)}, by_rate=by_rate))[rank]
            for by_rate in (False, True)
        ]
        assert torch.equal(*found), rule


def skipped_steps_with_every_rule():
    periodic = ("slowmo", "post-local", "sparseloco", "easgd-sync", "swap")
    rules = [f"{rule}:period=4" for rule in periodic]
    for rule in (*rules, TRICKLE, "streaming-diloco:period=4", "sgp", "bsp:scheme=weights"):
        model = with_skips(rule, {(1, 0), (1, 7), (0, 12), (0, 15)})
        assert all(weights.isfinite().all() for weights in weights_of_all(model)), rule


def periods_count_steps_and_not_passes():
    model, optimizer = start(LOCAL_SGD)
    for step, passes in enumerate((2, 2, 1, 3, 2, 2, 2, 2), 1):
        # As in a GAN, the gradients of one pass are dropped on all workers.
        backward(model)
        optimizer.zero_grad()
        for _ in range(passes):
            backward(model)
        if rank == 0:
            model(torch.ones(1, 4))  # It only looks at a prediction.
        optimizer.step()
        assert workers_agree(model) == (step % 4 == 0), step


def copies_of_the_wrapper():
    for rule in ("bsp", LOCAL_SGD):
        model, optimizer = start(rule)
        train(model, optimizer, 4)
        averaged = torch.optim.swa_utils.AveragedModel(model)
        if rank == 0:
            averaged(torch.ones(1, 4))
        train(model, optimizer, 4)
        trained = copy.deepcopy(model)
        before = weights_of_all(trained)[0]
        train(trained, torch.optim.SGD(trained.parameters(), 0.1), 4)
        assert workers_agree(trained), rule
        assert not torch.equal(weights_of_all(trained)[0], before)


def a_skip_by_one_after_a_skip_by_all():
    skipped = {*((worker, 4) for worker in range(size)), (1, 6), (1, 8)}
    model, optimizer = start(LOCAL_SGD)
    for step in range(9):
        optimizer.zero_grad()
        backward(model)
        if (rank, step) not in skipped:
            optimizer.step()
    dist.barrier()
    assert workers_agree(model)


def a_skip_before_synchronized_batch_norm():
    os.environ["ARIGNOTE_RULE"] = LOCAL_SGD
    model = DistributedDataParallel(nn.Sequential(nn.Linear(4, 2), nn.SyncBatchNorm(2)))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(8):
        optimizer.zero_grad()
        backward(model)
        if (rank, step) != (1, 3):
            optimizer.step()
    assert workers_agree(model)


def two_modules_do_not_wait_for_each_other():
    """Between two rounds, worker 0 runs ahead of a worker that waits for its file."""
    body, first = start("local-sgd:period=16")
    head = DistributedDataParallel(nn.Linear(2, 2))
    second = torch.optim.SGD(head.parameters(), 0.1)
    for step in range(7):
        if step == 3 and rank > 0:
            wait_for_file("ahead")
        backward(lambda inputs: head(body(inputs)))
        first.step()
        second.step()
    Path("ahead").touch()


def with_one_optimizer(rule, skipped=()):
    os.environ["ARIGNOTE_RULE"] = rule
    model = nn.Sequential(*(DistributedDataParallel(nn.Linear(4, 4)) for _ in range(4)))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for step in range(8):
        optimizer.zero_grad()
        backward(model)
        if (rank, step) not in skipped:
            optimizer.step()
    dist.barrier()
    return model


def one_optimizer_for_several_modules():
    """Their rules wait for each other, unless all workers run them in the same order."""
    assert workers_agree(with_one_optimizer(LOCAL_SGD))


def a_skip_with_one_optimizer_for_several_modules():
    skipped = {(1, 0), (0, 3), (0, 4), (1, 7)}
    for rule in (LOCAL_SGD, "bsp:scheme=weights"):
        assert workers_agree(with_one_optimizer(rule, skipped)), rule
    for rule in (TRICKLE, "easgd-sync:period=1"):
        found = weights_of_all(with_one_optimizer(rule, skipped))
        assert all(weights.isfinite().all() for weights in found), rule


def a_skip_before_a_validation_in_inference_mode():
    """Worker 1 catches up there, and begins to receive a buffer that takes several steps."""
    os.environ["ARIGNOTE_RULE"] = LOCAL_SGD
    module = nn.Linear(4, 2)
    module.register_buffer("table", torch.zeros(30_000))
    model = DistributedDataParallel(module)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    module.table += 0.5 + rank
    train(model, optimizer, 4)
    backward(model)
    if rank != 1:
        optimizer.step()
    with torch.inference_mode():
        dist.all_reduce(torch.ones(1))
    train(model, optimizer, 3)
    assert module.table.eq(0.5).all()


def the_start_sends_only_buffers_that_differ():
    for rule in ("bsp", TRICKLE):
        os.environ["ARIGNOTE_RULE"] = rule
        torch.manual_seed(0)
        module = nn.Linear(4, 2)
        module.register_buffer("mask", torch.ones(1000))
        module.register_buffer("queue", torch.full([3], rank))
        module.register_buffer("projection", torch.full([5], rank), persistent=False)
        module.register_buffer("own", torch.full([7], rank), persistent=False)
        DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(module, ["own"])
        with (
            patch.object(bulk, "broadcast_", wraps=bulk.broadcast_) as ours,
            patch.object(dist, "_broadcast_coalesced") as torchs,
        ):
            DistributedDataParallel(module)
        torchs.assert_not_called()
        assert [len(tensor) for call in ours.call_args_list for tensor in call.args[0]] == [3, 5]
        assert not module.queue.any() and not module.projection.any()
        assert module.own.eq(rank).all()


def wait_for_file(name):
    deadline = time.monotonic() + 280
    while not Path(name).exists():
        assert time.monotonic() < deadline, name
        time.sleep(0.05)


def an_update_that_arrives_during_the_deadlock_check():
    """Worker 1 has skipped a step, and waits for the only update that worker 0 will send."""

    def pause_until_it_arrives(*_):
        Path("waiting").touch()
        while not collectives.progress.journal.notes.poll():
            time.sleep(0.01)
        diagnosis.observers.remove(pause_until_it_arrives)
        collectives.progress.while_waiting("a step", time.monotonic())

    model, optimizer = start(LOCAL_SGD)
    train(model, optimizer, 2)
    dist.barrier()
    backward(model)
    if rank == 0:
        optimizer.step()
        wait_for_file("waiting")
    else:
        diagnosis.observers.insert(0, pause_until_it_arrives)
    train(model, optimizer, 1)
    assert workers_agree(model)


def unequal_rates():
    model, optimizer = start(LOCAL_SGD)
    train(model, optimizer, 6)
    optimizer.param_groups[0]["lr"] /= 1 + rank
    train(model, optimizer, 40)
    print("the loop with unequal rates has ended", file=sys.stderr)


def gathers_in_every_step():
    model, optimizer = start(TRICKLE)
    for _ in range(24):
        train(model, optimizer, 1)
        for _ in range(3):
            dist.all_gather([torch.zeros(1) for _ in range(size)], torch.zeros(1))


def update_by_hand():
    model, _ = start(LOCAL_SGD)
    for _ in range(8):
        model.zero_grad()
        backward(model)
        for parameter in model.parameters():
            parameter.data -= 0.1 * parameter.grad


def unknown_call():
    model, _ = start()
    for _ in range(2):
        model.reducer.something_new()


def early_stop():
    train(*start(), 8 if rank == 0 else 40)
    dist.destroy_process_group()
    time.sleep(1)
    Path(f"saved-{rank}").touch()
    sys.exit()


def uneven_batches():
    model, optimizer = start()
    for _ in range(8):
        train(model, optimizer, 7 + rank)
        dist.barrier()


def uneven_end_without_a_round():
    train(*start(LOCAL_SGD), 8 + rank)


def collective_of_one_worker():
    train(*start(), 8)
    if rank == 0:
        dist.barrier()
    sys.exit()


def long_end():
    """Worker 0 needs longer than the timeout, and worker 1 has skipped its last step."""
    model, optimizer = start()
    train(model, optimizer, 7)
    backward(model)
    if rank == 0 or os.environ["ARIGNOTE_RULE"] == "bsp":
        optimizer.step()
    if rank == 0:
        time.sleep(TIMEOUT_SECONDS + 2)
        Path("saved").touch()


def host_vanishes():
    """After the training, worker 1 holds the GIL for 16 s, and then loses its network."""
    train(*start(), 8)
    if rank == 1:
        ctypes.PyDLL(None).sleep(16)
        assert Path(f"/proc/{Path('pid').read_text()}").exists()
        Path("saved").touch()
        assert socket.gethostname() == "h1", "this is only for an emulated host"
        subprocess.run(["ip", "link", "set", "eth0", "down"], check=True)
        time.sleep(3600)
    Path("pid").write_text(str(os.getpid()))


def waits_for_the_exit_of_the_other():
    train(*start(), 9)
    dist.destroy_process_group()
    if rank == 0:
        wait_for_file("other-has-exited")
    sys.exit()


def goes_on_after_the_exit_of_worker_0():
    """Worker 1 makes its last steps, which need worker 0's buffers, after that has left."""
    model = DistributedDataParallel(nn.Sequential(nn.Linear(4, 2), nn.BatchNorm1d(2)))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    train(model, optimizer, 16)
    if rank == 1:
        wait_for_file("other-has-exited")
    train(model, optimizer, 15)


def evaluation():
    model, _ = start()
    with torch.no_grad():
        model(torch.ones(1, 4))
    for _ in range(300):
        backward(model)  # As for saliency maps.


def late_skip():
    """The worker that has skipped the step of a round comes late to a collective."""
    model, optimizer = start(LOCAL_SGD)
    train(model, optimizer, 3)
    backward(model)
    if rank == 1:
        time.sleep(4)
    else:
        optimizer.step()
    dist.barrier()
    assert workers_agree(model)


for name in sys.argv[1:]:
    globals()[name]()
dist.destroy_process_group()
