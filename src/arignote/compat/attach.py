"""`arignote.attach` with the loop of the first release on top of today's:

    loss.backward()                 # the gradient stays this worker's own
    replica.step(samples=n)         # average, weighted by n; then update

Such a loop runs inside `no_sync`. `step` passes the local gradients through one more backward pass,
outside of it and `weighted` by the samples, and then calls `optimizer.step()`.
"""

from __future__ import annotations

import ast
import functools
import inspect
import linecache
import math
import re
import sys
import warnings
from collections.abc import Iterator
from contextlib import ExitStack
from types import FrameType
from typing import Any

import torch
from torch import nn

from arignote.comm.counter import BatchCounter, open_counter
from arignote.config.rule_spec import RuleSpec, rule_spec
from arignote.data.sharding import epoch_order, never_empty_batches
from arignote.errors import NotANumberError, UserError
from arignote.formats.spellings import respell
from arignote.script import replica as today
from arignote.script.process import allgather_object, local_rank, process, rank

_NEW_LOOP = (
    "replace batches, begin, zero_grad and step of the replica, all at once, by "
    "replica.shard(loader), optimizer.zero_grad() and optimizer.step()"
)


def _deprecated(old: str, advice: str, stacklevel: int = 3) -> None:
    if rank() == 0:
        warnings.warn(f"{old} is deprecated: {advice}", DeprecationWarning, stacklevel=stacklevel)


class Batches:
    """This worker's batches of sample indices: a `batch_sampler` for torch's DataLoader.

    Every iteration is an epoch in a new order; the batches of all workers hold each sample once.

    Args:
        counter: hands out the batches on demand (asynchronous rules); `len` is then their mean.
    """

    def __init__(
        self, samples: int, batch_size: int, seed: int, counter: BatchCounter | None
    ) -> None:
        self._samples, self._batch_size = samples, batch_size
        self._seed, self._counter = seed, counter
        self._comm = process().groups.workers
        self.epoch = 0

    def _of(self, worker: int) -> list[list[int]]:
        order = epoch_order(self._samples, seed=self._seed, epoch=self.epoch)
        own = never_empty_batches(
            order, batch_size=self._batch_size, rank=worker, workers=self._comm.size
        )
        return [batch.tolist() for batch in own]

    def __len__(self) -> int:
        return len(self._of(self._comm.rank))

    def __iter__(self) -> Iterator[list[int]]:
        if self._counter is None:
            yield from self._of(self._comm.rank)
        else:
            steps = zip(*map(self._of, range(self._comm.size)), strict=True)
            batches = [batch for step in steps for batch in step]
            first = self.epoch * len(batches)
            while (number := self._counter.take(first + len(batches), first)) is not None:
                yield batches[number - first]
        self.epoch += 1


class _OldLoop:
    """What a replica must remember for the methods of the first release."""

    def __init__(self, rule: RuleSpec) -> None:
        options = rule.options
        inner = getattr(options, "inner", rule).options
        self.averages_gradients = inner.carries == "gradients"
        self.asynchronous, self.every_step = options.asynchronous, rule.name == "bsp"
        self.local: ExitStack | None = None
        """Holds `no_sync` between two steps; None as long as the loop may be one of today."""
        self.noticed_late = False
        """Whether a backward pass of this step was averaged before we knew of the old loop."""
        self.counters: list[BatchCounter] = []
        self.warned = self.closed = False


class _Gradients(torch.autograd.Function):
    """A loss of zero whose gradients are the given ones."""

    @staticmethod
    def forward(context: Any, gradients: list[torch.Tensor], *parameters: torch.Tensor) -> Any:
        context.gradients = gradients
        return parameters[0].new_zeros((), dtype=torch.float64)

    @staticmethod
    def backward(context: Any, *outer: torch.Tensor) -> Any:
        return None, *(gradient * outer[0].to(gradient.device) for gradient in context.gradients)


class Attached(today.AttachedReplica):
    """What `attach` returns: today's replica, with the methods of the first release too."""

    _old: _OldLoop

    def _keep_gradients_local(self) -> None:
        old = self._old
        if old.local is None:
            old.noticed_late = any(p.grad is not None for p in self.module.parameters())
            old.local = ExitStack()
            old.local.enter_context(self.no_sync())

    def _enter_old_loop(self, method: str) -> None:
        self._keep_gradients_local()
        if not self._old.warned:
            self._old.warned = True
            _deprecated(f"replica.{method}", _NEW_LOOP, stacklevel=4)

    @property
    def local_rank(self) -> int:
        """Deprecated: use `arignote.local_rank()`."""
        _deprecated("replica.local_rank", "use arignote.local_rank()")
        return local_rank()

    def optimizer_state(self) -> dict[str, Any]:
        """Deprecated: use `optimizer.state_dict()`, which is always complete now."""
        _deprecated("replica.optimizer_state", "use optimizer.state_dict(), or arignote.save")
        return self.optimizers[-1].state_dict()

    def batches(self, samples: int, batch_size: int, *, seed: int = 0) -> Batches:
        """Deprecated: this worker's share of a data set; use `shard`.

        Raises:
            UserError: a worker would have no sample.
        """
        self._enter_old_loop("batches")
        if samples < self.size:
            raise UserError(
                f"{self.size} workers but only {samples} samples: use at most {samples} workers"
            )
        if batch_size < 1:
            raise UserError(f"got batch_size {batch_size}, expected at least 1")
        if not self._old.asynchronous or self.size == 1:
            return Batches(samples, batch_size, seed, None)
        self._old.counters.append(open_counter(process().groups.workers))
        return Batches(samples, batch_size, seed, self._old.counters[-1])

    def zero_grad(self) -> None:
        """Deprecated: use `optimizer.zero_grad()`."""
        self._enter_old_loop("zero_grad")
        self.module.zero_grad()

    def begin(self, samples: float = 1) -> None:
        """Deprecated: it only made the exchange start earlier."""
        self._enter_old_loop("begin")

    def step(self, samples: float = 1, loss: float | None = None) -> None:
        """Deprecated: exchange and update, after backward; use `optimizer.step()`.

        Args:
            samples: the size of this worker's batch, which is its weight in the average.
            loss: its mean loss, if a NaN is to end the run.

        Raises:
            NotANumberError: a worker's loss is not finite.
            UserError: the gradients of the first step were averaged with the wrong weights.
        """
        self._enter_old_loop("step")
        old = self._old
        assert old.local is not None
        self._check(samples, loss)
        old.local.close()
        try:
            if self.size > 1:
                self._backward_again(samples)
            for optimizer in self.optimizers:
                optimizer.step()
        finally:
            old.local.enter_context(self.no_sync())

    def _check(self, samples: float, loss: float | None) -> None:
        old = self._old
        value = float(loss.detach() if isinstance(loss, torch.Tensor) else loss or 0)
        bad = bool(samples) and not math.isfinite(value)
        # With bsp all workers raise the error, so a script can catch it. Other rules must not wait.
        if self.mean(bad) if old.every_step else bad:
            worker = allgather_object(bad).index(True) if old.every_step else self.rank
            raise NotANumberError(
                f"the loss of worker {worker} is not finite in step {self.steps + 1}: lower the "
                "learning rate, or check the data"
            )
        late, old.noticed_late = old.noticed_late, False
        if old.averages_gradients and not self.steps:
            told = allgather_object((late, float(samples)))
            if any(late for late, _ in told) and len({count for _, count in told}) > 1:
                raise UserError(
                    "replica.step got different numbers of samples, but backward has already "
                    "averaged the gradients equally: call replica.zero_grad() after attach"
                )

    def _backward_again(self, samples: float) -> None:
        """Let the rule see the local gradients, with the weight `samples`."""
        trained = [p for p in self.module.parameters() if p.requires_grad or p.grad is not None]
        if not self._old.averages_gradients:
            self._weigh_locally(samples)
            return
        trained = [parameter for parameter in trained if parameter.requires_grad]
        # The first release counted a missing gradient as zero, and kept buffers local.
        gradients = [torch.zeros_like(p) if p.grad is None else p.grad.clone() for p in trained]
        buffers = [(buffer, buffer.clone()) for buffer in self.module.buffers()]
        self.module.zero_grad()
        with ExitStack() as stack, torch.enable_grad():
            for hooks in filter(None, (parameter._backward_hooks for parameter in trained)):
                # The script's own hooks have seen these gradients already.
                stack.callback(hooks.update, dict(hooks))
                hooks.clear()
            loss = _Gradients.apply(gradients, *trained)  # type: ignore[no-untyped-call]
            self.weighted(loss, samples).backward()
        for buffer, own in buffers:
            buffer.data.copy_(own)

    def _weigh_locally(self, samples: float) -> None:
        self.weighted(torch.zeros((), requires_grad=True), samples)

    def close(self) -> None:
        """Finish training; called when the script ends."""
        if not self._old.closed:
            self._old.closed = True
            super().close()
            for counter in self._old.counters:
                counter.close()


def _calls_replica_step(caller: FrameType) -> bool:
    """Whether the file that calls `attach` calls `step` on the result, and not on the optimizer.

    Both kinds of loop begin with the same calls, but their first backward pass must already differ.
    If this misses an old loop, `Attached.step` notices it, and stops if the difference matters.
    """
    source = "".join(linecache.getlines(caller.f_code.co_filename, caller.f_globals))
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            nodes = list(ast.walk(ast.parse(source)))
    except (SyntaxError, ValueError, RecursionError):
        return False

    def name(node: ast.AST) -> str:
        return ast.unparse(node).rpartition(".")[2]

    replicas, optimizers, stepped = set[str](), set[str](), set[str]()
    for node in nodes:
        if isinstance(node, ast.Assign | ast.AnnAssign) and isinstance(node.value, ast.Call):
            if node.lineno <= caller.f_lineno <= (node.end_lineno or 0):
                replicas.add(name(node.targets[0] if isinstance(node, ast.Assign) else node.target))
                optimizers.update(map(name, node.value.args[1:]))
                optimizers.update(
                    name(k.value) for k in node.value.keywords if k.arg == "optimizer"
                )
        elif isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "step":
            assert isinstance(node.func, ast.Attribute)
            has_samples = any(keyword.arg == "samples" for keyword in node.keywords)
            stepped.add("" if has_samples else name(node.func.value))
    return bool(stepped & {*replicas, ""}) and not stepped & optimizers


@functools.wraps(today.attach, assigned=("__doc__",))
def attach(
    module: nn.Module,
    *optimizers: torch.optim.Optimizer,
    optimizer: torch.optim.Optimizer | None = None,
    clip_norm: float = 0.0,
    **options: Any,
) -> Attached:
    is_old = _calls_replica_step(sys._getframe(1))
    if optimizer is not None:
        _deprecated("attach(optimizer=)", "pass it by position: attach(module, optimizer)")
        optimizers = (*optimizers, optimizer)
    if not 0 <= clip_norm < math.inf or (clip_norm and not optimizers):
        raise UserError(f"got clip_norm={clip_norm}, expected 0, or more with an optimizer")
    names = [name for name in ("rule", "exchange") if name in options]
    respelled, notes = respell({f"run.{name}": options[name] for name in names})
    options |= {name: respelled[f"run.{name}"] for name in names}
    for note in notes:
        _deprecated("this exchange", note)
    if is_old and isinstance(options.get("rule"), str):
        # It only tuned the speed, and today an own loop cannot have it.
        options["rule"] = re.sub(r"^(bsp:.*sharded=)on", r"\1auto", options["rule"])

    replica: Any = today.attach(module, *optimizers, **options)
    replica._old = _OldLoop(rule_spec(options.get("rule", "bsp")))
    replica.__class__ = Attached
    assert isinstance(replica, Attached)
    if clip_norm:
        _deprecated("attach(clip_norm=)", "call clip_grad_norm_ between backward and the step")
        # With bsp the gradients are averaged by then.
        optimizers[0].register_step_pre_hook(functools.partial(_clip, module, clip_norm))
    if is_old:
        replica._keep_gradients_local()
    return replica


def _clip(module: nn.Module, norm: float, *_: Any) -> None:
    nn.utils.clip_grad_norm_(module.parameters(), norm)


_today = inspect.signature(today.attach)
_own = inspect.signature(attach, follow_wrapped=False).parameters
attach.__signature__ = _today.replace(  # type: ignore[attr-defined]
    parameters=[*_today.parameters.values(), _own["optimizer"], _own["clip_norm"]]
)
