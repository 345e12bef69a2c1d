"""`arignote.attach`: train a module from your own loop, with all workers of the run.

    replica = arignote.attach(model, optimizer)
    loader = replica.shard(loader)
    for inputs, targets in loader:
        optimizer.zero_grad()
        loss(model(inputs), targets).backward()     # bsp: .grad is the average when this returns
        optimizer.step()                            # other rules exchange weights here

A hook on every parameter and a callback at the end of `backward` collect the gradients;
`optimizer.step` is wrapped so that it also runs the rule.
"""

from __future__ import annotations

import functools
import os
import types
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from weakref import WeakSet

import torch
from torch import nn
from torch.utils.checkpoint import CheckpointFunction

from arignote.comm.base import Communicator
from arignote.comm.counter import BatchCounter, open_counter
from arignote.comm.process_groups import ProcessGroups
from arignote.config.exchange_spec import ExchangeSpec, exchange_spec
from arignote.config.rule_spec import RuleSpec, rule_spec
from arignote.errors import UserError
from arignote.exchange.base import Codec
from arignote.exchange.exchange import open_exchange
from arignote.frameworks.module_replica import ModuleReplica, fingerprint, layout_of
from arignote.log import logger
from arignote.recorder.events import OUT_VARIABLE
from arignote.rules.base import Rule, StepInput, StepResult
from arignote.script.data import BatchInfo, ShardedLoader, batch_info
from arignote.script.events import LoopEvents
from arignote.script.process import at_line, process
from arignote.trainer.batch_norm import SynchronizedBatchNorm
from arignote.trainer.device import recorder_for
from arignote.trainer.loop import StopFlag
from arignote.trainer.saving import resume_rule

_SAME_GRADIENTS = 3
"""Warn after this many steps in a row in which all workers computed the same gradient."""
_EVENT_FIELDS = {"event", "time", "step", "epoch", "elapsed", "sent", "metrics", "samples_done"}
_PROBED_GRADIENTS = 50
"""How many gradients are checked for this, from the first step on."""


class AttachedReplica:
    """This worker's copy of the model, as `attach` returns it."""

    def __init__(
        self,
        module: nn.Module,
        optimizers: tuple[torch.optim.Optimizer, ...],
        rule: Rule,
        rule_name: str,
        out: Path | None = None,
    ) -> None:
        self.module, self.optimizers = module, optimizers
        self.recorder = rule.recorder
        """Seconds by phase, steps and bytes of this worker."""
        self.rank, self.size = rule.comm.rank, rule.comm.size
        """This worker's number, 0 <= rank < size, and the number of workers."""
        self._rule, self._name, self._comm = rule, rule_name, rule.comm
        self._asynchronous = rule.options.asynchronous
        self._replica = ModuleReplica(
            module,
            optimizers,
            allocate=rule.exchange.route.allocate,
            gradients=rule.exchanges_gradients,
            weights=rule.exchanges_weights,
        )
        self._layout = fingerprint(module)
        # torch's own SyncBatchNorm needs torch.distributed.
        self._synced_layers: list[Any] = [
            layer for layer in module.modules() if isinstance(layer, nn.SyncBatchNorm)
        ]
        for layer in self._synced_layers:
            layer.__class__, layer.comm = SynchronizedBatchNorm, self._comm
        self._loaders: dict[int, tuple[ShardedLoader, BatchCounter]] = {}
        """The sharded loader for each of the user's loaders, by `id` (asynchronous rules)."""
        self._batch = BatchInfo()
        self._samples = 0.0
        """Samples since the last step."""
        self._in_backward = self._in_no_sync = False
        self._has_gradients = False
        """Whether a backward pass has run since the last step."""
        self._has_unsynced = False
        """Whether the last backward pass ran inside `no_sync`."""
        self._new_parameters: list[nn.Parameter] = []
        """Parameters first trained in this step: unfrozen, or part of a new layer."""
        self._probe: int | None = None
        """Checksum of one gradient of this backward pass; None if not computed yet."""
        self._probed = self._same_gradients = 0
        self._scaled: set[torch.optim.Optimizer] = set()
        """Optimizers whose gradients we unscale ourselves, instead of the GradScaler."""
        self._stop = StopFlag()
        self._handles_signals = self._stopping = False
        self._events = LoopEvents(out, rule, rule_name, self._replica) if out else None
        rule.start(self._replica)
        for warning in rule.warnings if self.rank == 0 else ():
            logger.warning(warning)
        if self._replica.flat_gradients is not None and self.size > 1:
            self._replica.flat_gradients.arriving = self._on_gradient
            CheckpointFunction.backward = _Segment.backward  # type: ignore[method-assign]
        for optimizer in optimizers:
            self._replace_step(optimizer)
        self.recorder.start()

    @property
    def steps(self) -> int:
        """Optimizer steps so far, including those before a resume."""
        return self._rule.steps

    @property
    def stopping(self) -> bool:
        """Whether the run was asked to stop (SIGTERM, SIGUSR1). If so, save and leave the loop.

        Once this has been read, these signals no longer end the script. It becomes True on all
        workers after the same step; with an asynchronous rule, each worker stops on its own.
        """
        if not self._handles_signals:
            self._stop.install()
            self._handles_signals = True
        return self._stop.is_set if self._asynchronous or self.size == 1 else self._stopping

    def shard(self, data: Any, dim: int = 0) -> Any:
        """This worker's share of `data`; collective.

        Args:
            data: a DataLoader or any iterable of batches, which are dealt out to the workers in
                turn (see `arignote.script.data`); or a tensor, split evenly along `dim`.

        Returns:
            A loader of about 1/size of the batches, or a part of the tensor.

        Raises:
            UserError: the data is already sharded, or the tensor cannot be split evenly.
        """
        if isinstance(data, torch.Tensor):
            length = data.shape[dim]
            if length % self.size:
                raise UserError(
                    f"shard: {length} rows along dimension {dim} cannot be split evenly over "
                    f"{self.size} workers: shorten the tensor to {length - length % self.size}"
                )
            return data.tensor_split(self.size, dim)[self.rank]
        if id(data) in self._loaders:
            return self._loaders[id(data)][0]
        counter = open_counter(self._comm) if self._asynchronous and self.size > 1 else None
        loader = ShardedLoader(
            data,
            self._comm,
            training=lambda: self.module.training and torch.is_grad_enabled(),
            stopping=lambda: self._handles_signals and self.stopping,
            begin=_begin_batch,
            counter=counter,
        )
        if counter is not None:
            self._loaders[id(data)] = loader, counter
        return loader

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Only accumulate gradients in `backward`; run the last backward of a step outside."""
        before, self._in_no_sync = self._in_no_sync, True
        try:
            yield
        finally:
            self._in_no_sync = before

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Within the context, the module holds the weights to validate and save; collective."""
        self._replica.collect_parameters()
        with self._rule.consensus(self._replica):
            yield

    def mean(self, value: Any, samples: float = 1) -> float:
        """The mean of `value` (a number) over the workers, weighted by `samples`; collective."""
        own = float(value.detach() if isinstance(value, torch.Tensor) else value)
        total, weight = self._comm.allreduce_scalars(
            [own * samples if samples else 0.0, samples], at_line("replica.mean")
        ).tolist()
        return float(total / weight) if weight else float("nan")

    def log_loss(self, loss: Any) -> None:
        """Record the loss of a batch, a number or a tensor of one element.

        Only worker 0 records, and only with `arignote run --out` or `--log`. It is not collective,
        and does not wait for a GPU.

        Raises:
            UserError: `loss` is something else.
        """
        value = _scalar(loss, "log_loss")
        if self._events is not None:
            self._events.add_loss(value)

    def log_validation(self, **metrics: Any) -> None:
        """Record the results of a validation, such as `accuracy=0.93, loss=0.2`; see `log_loss`.

        Raises:
            UserError: a value is not a single number, or its name is that of a field of events.
        """
        if taken := sorted(metrics.keys() & _EVENT_FIELDS):
            raise UserError(f"log_validation: {taken[0]} is recorded anyway: leave it out")
        values = {name: float(_scalar(value, name)) for name, value in metrics.items()}
        if self._events is not None:
            self._events.validation(values)

    def rule_state(self) -> dict[str, Any]:
        """The state that the rule needs to resume; collective."""
        if self._events is not None:
            # A resumed run reads from this event how far it is.
            self._events.step(now=True)
        self._replica.collect_parameters()
        return {"name": self._name, "rule": self._rule.state_dict()}

    def load_rule_state(self, states: Sequence[dict[str, Any]], *, same_workers: bool) -> None:
        """Resume from this worker's `rule_state`, or from those of all workers of the saved run."""
        self._replica.collect_parameters()
        rules, same_rule = [state["rule"] for state in states], states[0]["name"] == self._name
        resume_rule(
            self._rule, self._replica, rules, same_rule=same_rule, same_workers=same_workers
        )

    def close(self) -> None:
        """Finish training; called when the script ends."""
        self._rule.finish(self._replica)
        for _, counter in self._loaders.values():
            counter.close()

    def begin_batch(self, batch: BatchInfo | None) -> None:
        """Called when the loop takes a batch, and with None at the end of its data."""
        self._batch = batch or BatchInfo()
        self._samples += 0 if batch is None else batch.samples
        if self._events is not None and batch is not None:
            self._events.samples += self.size * self._batch.samples / (self._batch.share or 1)
        elif self._events is not None and not (self._handles_signals and self.stopping):
            self._events.epoch()
        if self._rule.exchanges_gradients:
            comm = self._rule.gradient_comm
            if self._batch.share is not None and comm is not self._comm:
                # With a two-level rule, the mean is that of this host's workers.
                counts = comm.allgather_object(self._batch.samples, "the next batch")
                self._batch = batch_info(counts, comm.rank)
            self._replica.share = self._batch.share if self._batch.samples else 0.0
        else:
            # Gradients are not weighted here; only that of a repeated batch is dropped.
            self._replica.share = None if self._batch.samples else 0.0
        for layer in self._synced_layers:
            layer.counts = self._batch.samples != 0

    def _on_gradient(self, parameter: torch.Tensor) -> None:
        """A hook: backward has computed the gradient of `parameter`."""
        self._has_gradients = self._has_unsynced = True
        if self._in_no_sync:
            return
        if not self._in_backward:
            self._begin_backward()
        if self._probe is None and parameter.ndim > 1:
            # Not a bias, whose gradient may be the same for every batch.
            self._probe = self._checksum(parameter)

    def _begin_backward(self) -> None:
        self._in_backward, self._probe = True, None
        if not _Segment.running:
            torch.autograd.Variable._execution_engine.queue_callback(self.end_of_backward)
        if self._replica.has_changed():
            self._layout = fingerprint(self.module)
            self._rule.check_layout(self._layout)
            self._new_parameters += self._replica.rebuild_layout()
            self._rule.gradients_moved(self._replica)
        self._replica.begin(1)

    def _checksum(self, parameter: torch.Tensor) -> int:
        """Checksum (below 2**20) of a few gradient elements; 0 if all are zero or not checked."""
        self._probed += 1
        if self._probed > _PROBED_GRADIENTS or parameter.grad is None:
            return 0
        few = parameter.grad.detach().flatten()[:64].double().cpu()
        return zlib.crc32(few.numpy().tobytes()) % (1 << 20) if few.any() else 0

    def end_of_backward(self) -> None:
        """Average the gradients, if any were computed since the last call."""
        if not self._in_backward:
            return
        self._in_backward = self._has_unsynced = False
        missing = [parameter.grad is None for parameter in self._replica.trained]
        result = self._rule.average_gradients(
            self._replica,
            StepInput(
                samples=1,
                stop=self._stop.is_set,
                buffer_weight=self._batch.share,
                layout=self._layout,
                incomplete=any(missing),
                probe=self._probe or 0,
            ),
        )
        if result.incomplete:
            comm = self._rule.gradient_comm
            have = comm.allreduce_scalars([not none for none in missing], "the gradients of a step")
            for parameter, workers in zip(self._replica.trained, have.tolist(), strict=True):
                if not workers:  # Optimizers leave parameters without a gradient alone.
                    parameter.grad = None
        for parameter in self._new_parameters:
            # As in `attach`, all workers start from worker 0's weights.
            host = parameter.detach().cpu().contiguous()
            self._comm.broadcast_(host, "the weights of a new layer")
            parameter.data.copy_(host)
        self._new_parameters.clear()
        # With a two-level rule, only this host's workers have synchronized; `step` includes all.
        asked_all = self._rule.gradient_comm is self._comm
        self._stopping = self._stopping or (asked_all and result.stop)
        self._warn_of_same_batches(result)

    def _warn_of_same_batches(self, result: StepResult) -> None:
        # Once it has warned, it only counts on, and so never warns again.
        warned = self._same_gradients >= _SAME_GRADIENTS
        self._same_gradients = self._same_gradients + 1 if result.same_gradient or warned else 0
        if self._same_gradients == _SAME_GRADIENTS and self.rank == 0:
            logger.warning(
                f"all {self.size} workers have computed the same gradient {_SAME_GRADIENTS} times: "
                "they seem to train on the same batches; use replica.shard(loader), or a different "
                "random seed on each worker (seed + arignote.rank())"
            )

    def _replace_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Make `optimizer.step()` run the rule too."""
        original = optimizer.step

        @functools.wraps(original)
        def step(optimizer: torch.optim.Optimizer, closure: Any = None) -> Any:
            return self._step(optimizer, original, closure)

        optimizer.step = types.MethodType(step, optimizer)  # type: ignore[method-assign]
        fused = getattr(optimizer, "_step_supports_amp_scaling", False)
        if self._rule.exchanges_weights and self.size > 1 and not fused:
            # If a gradient is infinite, a GradScaler skips `step`, and the other workers would wait
            # for this one. It never skips that of an optimizer that claims to unscale by itself.
            optimizer._step_supports_amp_scaling = True  # type: ignore[attr-defined]
            self._scaled.add(optimizer)

    def _step(
        self, optimizer: torch.optim.Optimizer, original: Callable[..., Any], closure: Any
    ) -> Any:
        if self._in_backward:
            raise UserError(
                "a backward pass failed on this worker while the others were waiting for its "
                "gradients: let the error end the run, then resume it"
            )
        if self._has_unsynced and closure is None:
            raise UserError(
                "optimizer.step() after a backward pass inside replica.no_sync(): run the last "
                "backward pass of a step outside it"
            )
        if self.size > 1 and not self._has_gradients and self._replica.has_changed():
            raise UserError(
                "layers were unfrozen or replaced after arignote.attach, and their gradients were "
                "not averaged: call attach after all changes to the layers"
            )
        returned, samples = None, self._samples or self._batch.samples

        def update() -> None:
            nonlocal returned
            if optimizer not in self._scaled or _unscale(optimizer):
                returned = original() if closure is None else original(self._mean_loss(closure))

        if optimizer is not self.optimizers[-1]:
            if samples or self._rule.exchanges_gradients:
                update()
            return returned
        self._has_gradients, self._samples = False, 0.0
        self._replica.collect_parameters()
        self._replica.run_update = update
        if self._events is not None:
            self._events.begin()
        result = self._rule.step(self._replica, StepInput(samples=samples, stop=self._stop.is_set))
        self._stopping = self._stopping or result.stop
        self.recorder.steps += 1
        if self._events is not None:
            self._events.step()
        return returned

    def _mean_loss(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        """Wrap `closure` so that it returns the mean loss over all workers."""
        if self.size == 1 or not self._rule.exchanges_gradients:
            return closure

        def mean_loss() -> Any:
            loss = torch.as_tensor(closure()).detach()
            share = 1.0 if self._batch.share is None else self._batch.share
            total = self._comm.allreduce_scalars(
                [float(loss) * share if share else 0.0], "a closure's loss"
            )
            return loss.new_tensor(total[0] / self.size)

        return mean_loss


def _scalar(value: Any, name: str) -> Any:
    """A number, or a tensor without its graph, in at least float32."""
    if isinstance(value, torch.Tensor) and value.numel() == 1:
        return value.detach().float()
    try:
        return float(value)
    except (TypeError, ValueError, RuntimeError):
        what = f"shape {tuple(value.shape)}" if hasattr(value, "shape") else repr(value)
        raise UserError(f"{name}: got {what}, expected a single number") from None


def _begin_batch(batch: BatchInfo | None) -> None:
    for replica in process().replicas:
        replica.begin_batch(batch)


class _Segment:
    """The backward pass of a segment of `torch.utils.checkpoint(use_reentrant=True)`.

    Such a segment runs a complete backward pass inside the outer one. Callbacks queued there run
    when the inner pass ends, which is too early, so we queue ours before the outermost segment.
    """

    running = False
    _original: Callable[..., Any] = CheckpointFunction.backward

    @staticmethod
    def backward(context: Any, *gradients: Any) -> Any:
        """Replaces `CheckpointFunction.backward`."""
        outermost, _Segment.running = not _Segment.running, True
        if outermost:
            for replica in process().replicas:
                torch.autograd.Variable._execution_engine.queue_callback(replica.end_of_backward)
        try:
            return _Segment._original(context, *gradients)
        finally:
            _Segment.running = not outermost


def _unscale(optimizer: Any) -> bool:
    """Divide gradients by the GradScaler's scale; return False to skip the update on overflow."""
    infinite, scale = getattr(optimizer, "found_inf", None), getattr(optimizer, "grad_scale", None)
    if infinite is None:
        return True
    optimizer.found_inf = optimizer.grad_scale = None
    if scale is not None:
        factor = scale.double().reciprocal().float()
        for parameter in (p for group in optimizer.param_groups for p in group["params"]):
            if parameter.grad is not None:
                parameter.grad.mul_(factor)
    return not infinite


_attached: WeakSet[Any] = WeakSet()
"""All modules and optimizers passed to `attach` so far."""


def attach(
    module: nn.Module,
    *optimizers: torch.optim.Optimizer,
    rule: str | type[Rule] | RuleSpec = "bsp",
    exchange: str | type[Codec] | ExchangeSpec = "auto",
    timeout_seconds: float = 300.0,
    seed: int = 0,
) -> AttachedReplica:
    """Train `module` with all workers of the run; collective.

    All workers start from worker 0's weights. With bsp, gradients are averaged when `backward()`
    returns; with the other rules, weights are exchanged in `optimizer.step()`.

    Args:
        optimizers: those that update the module; none if you update it by hand (bsp only).
        rule: when workers exchange: a string as for `--rule`, or your own `Rule` class; to pass
            options, use `rule_spec(PairMean, period=4)`.
        exchange: how they exchange: a string as for `--exchange`, or your own `Codec` class; to
            pass a route or options, use `exchange_spec(Float8, route="hier")`.
        timeout_seconds: how long to wait for other workers before an error names them.
        seed: for the rule's random choices (partners); the same on all workers.

    Raises:
        UserError: the rule or exchange is unknown, the module cannot be trained or is already
            attached, an optimizer has other parameters, or the workers have different models.
    """
    spec, here = rule_spec(rule), process()
    name, options = spec.name, spec.options
    how = exchange_spec(exchange)
    how.check_rule(name, options.carries)
    groups = here.groups
    if groups.servers and (not options.has_servers or here.replicas):
        count = "1 server" if groups.servers == 1 else f"{groups.servers} servers"
        raise UserError(
            f"{count}, but {name} uses no server: use --servers 0, or attach one module with "
            "rule='easgd' or 'asgd'"
        )
    groups.workers.timeout_seconds = timeout_seconds
    _check_same_model(module, groups.workers)
    if here.replicas:
        # Messages of two replicas must not mix.
        own = groups.workers.split(0)
        groups = ProcessGroups(own, own, 0)
    comm = groups.workers
    device = next((p.device for p in module.parameters()), torch.device("cpu"))
    built: Rule = spec.type(
        options,
        comm,
        open_exchange(how, comm, device),
        recorder_for(device),
        groups=groups,
        seed=seed,
    )
    _check_optimizers(module, optimizers, built, name)
    out = os.environ.get(OUT_VARIABLE) if comm.rank == 0 else None
    # The first module has the run's folder, and each further one a folder in it.
    inner = f"module-{len(here.replicas) + 1}" if here.replicas else ""
    replica = AttachedReplica(module, optimizers, built, name, Path(out, inner) if out else None)
    here.replicas.append(replica)
    _attached.update((module, *optimizers))
    return replica


def _check_same_model(module: nn.Module, comm: Communicator) -> None:
    what = at_line("arignote.attach")
    if len(set(comm.allgather_object(fingerprint(module), what))) == 1:
        return
    layouts = comm.allgather_object(layout_of(module), what)
    for rank, layout in enumerate(layouts):
        for first, other in zip(layouts[0], layout, strict=False):
            if first != other:
                raise UserError(
                    f"the workers have different models: worker 0 has {_described(first)}, "
                    f"worker {rank} has {_described(other)}"
                )
    counts = ", ".join(str(len(layout)) for layout in layouts)
    raise UserError(f"the workers have different models, with {counts} trained parameters")


def _described(parameter: list[Any]) -> str:
    name, shape, dtype = parameter
    return f"{name} of shape {tuple(shape)} in {dtype.removeprefix('torch.')}"


def _check_optimizers(
    module: nn.Module, optimizers: tuple[torch.optim.Optimizer, ...], rule: Rule, name: str
) -> None:
    for given in (module, *optimizers):
        if given in _attached:
            raise UserError(
                f"this {type(given).__name__} is already attached: attach each module once, with "
                "all of its optimizers: arignote.attach(model, first, second)"
            )
    if not rule.exchanges_weights:
        return
    if not optimizers:
        raise UserError(
            f"rule={name!r} exchanges weights in optimizer.step(): pass the optimizer to attach, "
            "or use rule='bsp'"
        )
    if any(isinstance(optimizer, torch.optim.LBFGS) for optimizer in optimizers):
        raise UserError(
            f"LBFGS needs the same weights on all workers, but with rule={name!r} they differ: "
            "use rule='bsp'"
        )
