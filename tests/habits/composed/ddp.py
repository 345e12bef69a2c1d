"""Examples as scripts that use DistributedDataParallel and never name Arignote.

The same worker runs under real DDP over gloo, and under `--rule bsp`. The first is the reference.
"""

from __future__ import annotations

import os
import pickle
import traceback
from contextlib import contextmanager
from dataclasses import dataclass, fields, replace
from datetime import timedelta
from itertools import count
from multiprocessing.connection import Client
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from composed.habit import AXES, Example
from composed.models import Net
from composed.script import Run, in_float64, make_loader, samples_in
from composed.verdict import TOLERANCE

TIMEOUT = timedelta(seconds=280)
HAS_RULE = "ARIGNOTE_RULE" in os.environ

ONLY = {
    "rule": ("bsp", "bsp:overlap=on", "bsp:factors=on"),
    "loss": ("mean", "summed", "padded_but_not_weighted", "gradient_penalty"),
    "loader": ("as_with_ddp",),
}
LEFT_OUT = {
    "SyncBatchNorm": "DDP refuses it on a CPU",
    "Lazy": "DDP refuses it",
    "LocalTally": "DDP broadcasts buffers that are not persistent too",
    "GrowingCache": "gloo aborts the process if the workers' buffers differ in size",
    "one_worker_skips_a_batch": "the others wait until that worker's process ends",
}
DDP_AXES = {
    axis: {name: habits[name] for name in ONLY.get(axis, habits) if name not in LEFT_OUT}
    for axis, habits in AXES.items()
}


@dataclass(frozen=True, repr=False)
class Script:
    """An example, and the choices that DDP adds. Its `repr` can be pasted into a test."""

    example: Example
    find_unused_parameters: bool = False
    static_graph: bool = False
    broadcast_buffers: bool = True
    gradient_as_bucket_view: bool = False
    sets_the_attribute: bool = False
    """Whether it sets `require_backward_grad_sync` instead of calling `no_sync`."""
    optimizer_after_wrapper: bool = False
    loads_after_wrapper: bool = False

    def __repr__(self):
        chosen = [f.name for f in fields(self)[1:] if getattr(self, f.name) != f.default]
        named = [f"{name}={getattr(self, name)}" for name in chosen]
        return f"Script({', '.join([repr(self.example), *named])})"

    def as_ddp_asks(self):
        """The script with the options that DDP's manual prescribes for its habits."""
        names, script = set(self.example.names.values()), self
        if names & {"NeverUsed", "Routed", "two_backward_passes"}:
            script = replace(script, find_unused_parameters=True)
        if names & {"Routed", "two_backward_passes", "unfrozen_later"}:
            script = replace(script, static_graph=False)
        if "gradient_kept_for_the_next_step" in names:
            # The next backward pass would overwrite what the script has kept.
            script = replace(script, gradient_as_bucket_view=False)
        return script


class Wrapped:
    """The door of a worker whose script wraps its model in DDP."""

    def __init__(self, script):
        self.script, self.rank = script, dist.get_rank()
        self.run = None

    def wrap(self, run):
        script, self.run = self.script, run
        self.detach()
        run.forward = DistributedDataParallel(
            run.net,
            find_unused_parameters=script.find_unused_parameters,
            static_graph=script.static_graph,
            broadcast_buffers=script.broadcast_buffers,
            gradient_as_bucket_view=script.gradient_as_bucket_view,
        )

    def attach(self, run):
        if run.epoch or not self.script.optimizer_after_wrapper:
            self.wrap(run)
        if self.script.loads_after_wrapper and not run.epoch:
            torch.manual_seed(run.example.seed + 100)
            saved = Net(run.example, 0).state_dict(prefix="module.")
            run.forward.load_state_dict(saved)

    def detach(self):
        self.run.forward = None

    def batches(self, run):
        loader = make_loader(run.example, run.data, self.rank)
        loader.sampler.set_epoch(run.epoch)
        return (samples_in(run.example, batch) for batch in loader)

    def loss(self, of, batch):
        return of(batch)

    def shard(self, loader):
        return loader

    def no_sync(self):
        return self._unset() if self.script.sets_the_attribute else self.run.forward.no_sync()

    @contextmanager
    def _unset(self):
        self.run.forward.require_backward_grad_sync = False
        yield
        self.run.forward.require_backward_grad_sync = True

    def average_gradients(self):
        for parameter in self.run.net.parameters():
            if parameter.requires_grad:
                own = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
                parameter.grad = own.contiguous() / dist.get_world_size()
                dist.all_reduce(parameter.grad)

    def total(self, number):
        tensor = torch.tensor(float(number))
        dist.all_reduce(tensor)
        return float(tensor)


def _own_gradient(module, inputs, outputs):
    """DDP divides a sparse gradient in place, and with it any other that shares its memory."""
    return 1 * outputs


def train(script):
    """Return this worker's weights and buffers after each step, and what it has validated."""
    door = Wrapped(script)
    run, steps = Run(script.example, door), []
    if script.example.has("sparse"):
        run.net.body.table.register_forward_hook(_own_gradient)
    try:
        if script.optimizer_after_wrapper:
            run.optimizers = []
            door.wrap(run)
            run.optimizers = script.example["optimizer"].code(run.net)
        for _ in run.train():
            both = run.net.named_parameters(), run.net.named_buffers()
            steps.append([{name: t.detach().clone().numpy() for name, t in one} for one in both])
    finally:
        run.forward = None
    return steps, run.results


def _outcome(script):
    try:
        with in_float64():
            return "trained", train(script)
    except Exception as error:
        if type(error).__name__ == "UserError":
            return "refused", str(error)
        return "crashed" if HAS_RULE else "raised", traceback.format_exc()


def serve(address):
    """Answer each script twice: with its outcome, and with whether this worker can go on."""
    torch.set_num_threads(1)
    rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    if HAS_RULE:
        dist.init_process_group("gloo", timeout=TIMEOUT)
    with Client(address) as test:
        test.send(rank)
        numbers = count()
        while (script := test.recv()) is not None:
            if HAS_RULE:
                names = script.example.names
                os.environ.update(ARIGNOTE_RULE=names["rule"], ARIGNOTE_EXCHANGE=names["exchange"])
                outcome = _outcome(script)
            else:
                # A worker that leaves its group frees those that wait for it, without a restart.
                store = f"file://{Path.cwd()}/store-{os.getppid()}-{next(numbers)}"
                dist.init_process_group("gloo", store, TIMEOUT, size, rank)
                dist.barrier()
                outcome = _outcome(script)
                dist.destroy_process_group()
            test.send_bytes(pickle.dumps(outcome))
            test.send(_trouble() if HAS_RULE and outcome[0] != "trained" else "")
    if HAS_RULE:
        dist.destroy_process_group()


def _trouble():
    """An error that came at different places may have left the workers unable to go on."""
    try:
        DistributedDataParallel(torch.nn.Linear(1, 1))(torch.ones(1)).backward()
    except Exception:
        return traceback.format_exc()
    return ""


def judge(real, ours):
    """Return "equal", "DDP raises" or "DDP drifts", or raise an AssertionError."""
    kinds = {kind for kind, _ in ours}
    # A worker that fails would end a real run, and with it those that wait.
    assert "silent" not in kinds or kinds & {"refused", "crashed"}, f"workers hang: {ours}"
    if any(kind != "trained" for kind, _ in real):
        return "DDP raises"
    for rank, (kind, detail) in enumerate(ours):
        assert kind != "crashed", f"worker {rank} crashed:\n{detail}"
    wanted = [record for _, record in real]
    if _drifts([steps for steps, _ in wanted]):
        return "DDP drifts"
    assert kinds == {"trained"}, f"DDP trains this: {[d for k, d in ours if k == 'refused']}"
    for rank, (right_steps, right_results) in enumerate(wanted):
        steps, results = ours[rank][1]
        assert len(steps) == len(right_steps), f"worker {rank} made {len(steps)} steps"
        for number, (found, right) in enumerate(zip(steps, right_steps, strict=True)):
            wrong = _differing(found[0] | found[1], right[0] | right[1])
            assert not wrong, f"worker {rank} after step {number + 1}: {wrong} differ from DDP's"
        assert np.allclose(results, right_results, **TOLERANCE), f"worker {rank} validates wrongly"
    return "equal"


def _drifts(workers):
    return any(
        _differing(weights, first)
        for steps in workers[1:]
        for (weights, _), (first, _) in zip(steps, workers[0], strict=False)
    )


def _differing(some, others):
    def is_close(a, b):
        return a.shape == b.shape and np.allclose(a, b, equal_nan=True, **TOLERANCE)

    shared = some.keys() & others.keys()
    return sorted(
        (some.keys() | others.keys()) - {n for n in shared if is_close(some[n], others[n])}
    )
