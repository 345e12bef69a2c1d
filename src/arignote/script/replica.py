"""`arignote.attach`: train a module from your own loop, with all workers of the run.

    replica = arignote.attach(model, optimizer)
    loader = replica.shard(loader)
    for inputs, targets in loader:
        optimizer.zero_grad()
        loss(model(inputs), targets).backward()     # bsp: .grad is the average when this returns
        optimizer.step()                            # other rules exchange weights here

Hooks on the parameters follow each backward pass (`backward.py`), at whose end the gradients are
averaged (`averaging.py`). `optimizer.step` is wrapped so that it runs the rule (`stepping.py`).
"""

from __future__ import annotations

import gc
import os
import sys
import weakref
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import nn

from arignote.base.control import RULE_VARIABLE
from arignote.base.errors import UserError
from arignote.base.log import logger
from arignote.comm.counter import open_counter
from arignote.comm.process_groups import ProcessGroups, require_mpi
from arignote.config.exchange_spec import ExchangeSpec, exchange_spec
from arignote.config.rule_spec import RuleSpec, rule_spec
from arignote.engine.batch_norm import sum_with, synchronized_class
from arignote.engine.checkpoints import weights_sha256
from arignote.engine.engine import Engine, StopFlag, open_rule
from arignote.engine.events import EventLog
from arignote.exchange.base import Codec
from arignote.recorder.events import OUT_VARIABLE
from arignote.replica.gradients.weighted import WeightedSum, is_padded
from arignote.replica.module_replica import ModuleReplica
from arignote.replica.torch_replica import trained_parameters
from arignote.rules.base import Rule
from arignote.script import alone, checks, events
from arignote.script.attachment import Attachment, keep_alive_by_module, undo_keep_alive
from arignote.script.averaging import Averaging
from arignote.script.backward import Backward
from arignote.script.batches import Loop, Loops
from arignote.script.data import ShardedLoader
from arignote.script.drift import DriftCheck
from arignote.script.gather import current_share
from arignote.script.process import Process, at_line, process
from arignote.script.replaced import ReplacedWeights
from arignote.script.stepping import Stepping, unwrapped
from arignote.script.unseen import UnseenUpdates

_EVENT_FIELDS = {"event", "time", "step", "epoch", "elapsed", "sent", "metrics", "samples_done"}
_stop = StopFlag()
"""One flag serves all replicas, because a signal has only one handler."""


class AttachedReplica:
    """This worker's copy of the model, as `attach` returns it."""

    def __init__(
        self,
        module: nn.Module,
        optimizers: tuple[torch.optim.Optimizer, ...],
        rule: Rule,
        rule_name: str,
        out: Path | None = None,
        *,
        loops: Loops | None = None,
        check_drift: bool = True,
        is_ddp: bool = False,
    ) -> None:
        self.module, self.optimizers = module, optimizers
        self.recorder = rule.recorder
        """Seconds by phase, steps and bytes of this worker."""
        self.rank, self.size = rule.comm.rank, rule.comm.size
        """This worker's number, 0 <= rank < size, and the number of workers."""
        self._rule, self._name, self._comm = rule, rule_name, rule.comm
        checks.refuse_delay(rule)
        self._loops, self._asynchronous = loops or Loops(), rule.options.asynchronous
        self._replica = replica = ModuleReplica(
            module,
            tuple(map(unwrapped, optimizers)),
            allocate=rule.exchange.route.allocate,
            gradients=rule.exchanges_gradients,
            weights=rule.exchanges_weights,
            in_place=rule._edits_in_place,
            is_ddp=is_ddp,
        )
        self._attachment = attachment = Attachment(self, replica, rule)
        rule.start(attachment.replica)
        for warning in rule.warnings if self.rank == 0 else ():
            logger.warning(warning)
        parameters = sum(parameter.numel() for parameter in replica.trained)
        facts = {"model": Path(sys.argv[0]).name, "data": "", "rule": rule_name}
        log = EventLog(
            out, rule, every_seconds=events.EVERY_SECONDS, **facts, parameters=parameters
        )
        self._engine = engine = Engine(rule, log, _stop, prints=True)
        weak = attachment.replica
        self._events = events.LoopEvents(out, engine, lambda: weak.learning_rate) if out else None
        attachment.events = self._events
        self._averaging = None
        if replica.flat_gradients is not None and self.size > 1:
            drift = DriftCheck(module, replica.optimizers, is_ddp=is_ddp) if check_drift else None
            self._averaging = Averaging(replica, engine, drift)
        weighted = WeightedSum(self._reaches_others)
        self._backward = Backward(
            replica, self._averaging, self._loops, weighted, self.size, attachment.hooks
        )
        self._replaced = None
        if rule.exchanges_weights and rule._follows_script:
            self._replaced = ReplacedWeights(replica, rule)
            self._backward.on_begin = self._replaced.before_backward
        self._stepping = Stepping(
            replica,
            engine,
            self._backward,
            self._averaging,
            self._replaced,
            self._loops,
            self._events,
        )
        if rule.exchanges_gradients:
            alone.note_exchange()
        self._unseen = UnseenUpdates(replica, rule, self._averaging)
        # Torch's own SyncBatchNorm needs torch.distributed.
        self._synced_layers: list[Any] = [
            layer for layer in module.modules() if isinstance(layer, nn.SyncBatchNorm)
        ]
        for layer in self._synced_layers:
            layer.__class__ = synchronized_class(type(layer))
            layer.comm, layer.share = self._comm, current_share
        sum_with(module, rule)
        self._loaders: dict[int, ShardedLoader] = {}
        """The sharded loader for each of the user's loaders, by `id` (asynchronous rules)."""
        self._handles_signals = False
        keep_alive_by_module(self)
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
            _stop.install()
            self._handles_signals = True
        return self._engine.stopping

    def shard(self, data: Any, dim: int = 0) -> Any:
        """Return this worker's share of `data`; collective.

        Args:
            data: a DataLoader or any iterable of batches, which are dealt out to the workers in
                turn (see `arignote.script.data`); or a tensor, split evenly along `dim`.

        Returns:
            A loader of about 1/size of the batches, or a part of the tensor.

        Raises:
            UserError: the data is already sharded, differs between the workers, or is a tensor that
                cannot be split evenly.
        """
        if isinstance(data, torch.Tensor):
            length = data.shape[dim]
            if length % self.size:
                raise UserError(
                    f"shard: {length} rows along dimension {dim} cannot be split evenly over "
                    f"{self.size} workers: shorten the tensor to {length - length % self.size}"
                )
            if self._averaging is not None and not self._averaging.has_padding:
                self._averaging.has_padding = torch.is_grad_enabled() and is_padded([data])
            return data.tensor_split(self.size, dim)[self.rank]
        self._refuse_if_detached("shard")
        if id(data) in self._loaders:
            return self._loaders[id(data)]
        at_line("replica.shard")
        counter = open_counter(self._comm) if self._asynchronous and self.size > 1 else None
        self._attachment.counters += [counter] if counter else []
        # A loader may outlive its model, and must not keep it alive.
        this, here = weakref.ref(self), process()
        here.sharded += 1
        loader = ShardedLoader(
            data,
            self._comm,
            self._loops,
            training=lambda: _is_training(this()),
            stopping=lambda: _is_stopping(this()),
            counter=counter,
            name=f"loader {here.sharded}",
            before_first_epoch=lambda: _before_first_epoch(this()),
        )
        self._attachment.loaders.add(loader)
        if counter is not None:
            self._loaders[id(data)] = loader
        return loader

    def no_sync(self) -> AbstractContextManager[None]:
        """Only accumulate gradients in `backward`; run the last backward of a step outside."""
        return self._backward.no_sync()

    def weighted(self, loss: torch.Tensor, count: float | torch.Tensor) -> torch.Tensor:
        """Weight a loss by what it is the mean over, such as the tokens that are not padding.

        After `replica.weighted(loss, count).backward()`, the gradient is that of
        sum(loss * count) / sum(count) over all backward passes of this step. With bsp the sums also
        run over all workers, so all must call it. The result may be added to other terms.

        Args:
            loss: the mean loss of a batch, a tensor of one element.
            count: what it is the mean over. A count of 0 adds nothing, even if the loss is NaN.

        Returns:
            A tensor with the value of `loss`, or 0 if `count` is 0.

        Raises:
            UserError: `loss` or `count` is not a single number, or `count` is negative.
        """
        self._refuse_if_detached("weighted")
        return self._backward.weigh(loss, count)

    def average_gradients(self) -> None:
        """Average gradients that you have assigned to `.grad` yourself; collective.

        `optimizer.step()` does that too, so you only need it before you use the mean, for example
        to clip it. With rules that exchange weights, it does nothing.
        """
        self._refuse_if_detached("average_gradients")
        self._backward.average_by_hand(in_step=False)

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Within the context, the module holds the weights to validate and save; collective."""
        if self._attachment.is_closed:
            yield
            return
        self._loops.before_collective()
        self._replica.collect_parameters()
        watched = self._replaced
        with self._engine.consensus(self._replica) if watched is None else watched.consensus():
            yield

    def detach(self) -> None:
        """End the parallel training of the module, and free its memory and threads; collective.

        The module keeps the weights of `consensus`. It and its optimizers are plain PyTorch objects
        again, and may be attached anew. Sharded loaders go on working.
        """
        if self._attachment.is_closed:
            return
        with self.consensus():
            tensors = self._replica.trained if self._rule.exchanges_weights else ()
            agreed = [(tensor, tensor.detach().clone()) for tensor in tensors]
            buffers = {n: b.detach().clone() for n, b in self._replica.named_buffers().items()}
            self._note_weights()
        self.close()
        for tensor, values in agreed:
            tensor.data.copy_(values)
        self._replica.load_buffer_state(buffers)
        _divide_parameters(process())

    def _note_weights(self) -> None:
        """Hash the final weights for the summary, by when the module may be gone."""
        recorded = vars(self).get("_events")
        if recorded is not None and not recorded.weights_sha256 and self.rank == 0:
            weights = self.module.state_dict().items()
            dense = {k: v for k, v in weights if torch.is_tensor(v) and v.layout == torch.strided}
            recorded.weights_sha256 = weights_sha256(dense)

    __del__ = _note_weights

    def _refuse_if_detached(self, method: str) -> None:
        if self._attachment.is_closed:
            raise UserError(
                f"replica.{method}: this replica is detached, or its module was attached again: "
                "use the one that the last arignote.attach returned"
            )

    def _add_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        self.optimizers += (optimizer,)
        self._replica.optimizers.append(optimizer)
        self._stepping.follow(optimizer)

    def _reaches_others(self) -> bool:
        return any(one._backward.is_reached() for one in process().replicas if one is not self)

    def _leave_to_others(self, parameters: set[int]) -> None:
        """Stop averaging the gradients of these parameters, given by their ids; collective."""
        if self._replica.averaged_in_backward and parameters != self._replica.left_to_others:
            self._replica.left_to_others = parameters
            if self._averaging is not None:
                self._backward.follow_layout(after_backward=False)

    def mean(self, value: Any, samples: float = 1) -> float:
        """Return the mean of a number over the workers, weighted by `samples`; collective."""
        if isinstance(value, torch.Tensor) and value.numel() != 1:
            raise UserError(
                f"replica.mean: got a tensor of shape {tuple(value.shape)}, expected one number: "
                "use arignote.allreduce for more"
            )
        number = float(value.detach() if isinstance(value, torch.Tensor) else value)
        total, weight = self._comm.allreduce_scalars(
            [number * samples if samples else 0.0, samples], at_line("replica.mean")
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
        """Return the state that the rule needs to resume; collective."""
        self._refuse_if_detached("rule_state")
        if self._events is not None:
            # A resumed run reads from this event how far it is.
            self._events.step(now=True)
        self._replica.collect_parameters()
        if self._replaced is not None:
            return {"name": self._name, **self._replaced.state()}
        return {"name": self._name, "rule": self._rule.state_dict()}

    def load_rule_state(self, states: Sequence[dict[str, Any]], *, same_workers: bool) -> None:
        """Resume from this worker's `rule_state`, or from those of all workers of the saved run."""
        self._replica.collect_parameters()
        rules, same_rule = [state["rule"] for state in states], states[0]["name"] == self._name
        self._engine.restore(self._replica, rules, same_rule=same_rule, same_workers=same_workers)
        if self._replaced is not None:
            self._replaced.restore(states if same_rule else (), same_workers=same_workers)
        # With another link rate, the rule has set new hooks, which must run before ours.
        self._backward.hook_anew()

    def close(self) -> None:
        """Finish training, and remove all hooks; called by `detach`, and when the script ends."""
        attachment, here = self._attachment, process()
        if attachment.is_closed:
            return
        self._note_weights()
        here.attachments = [other for other in here.attachments if other is not attachment]
        self._stepping.close()
        self._backward.close()
        undo_keep_alive(self)
        for layer in self._synced_layers:
            if vars(layer).get("comm") is self._comm:
                layer.__class__ = layer.plain_class
                del layer.comm, layer.share
        self._comm = here.groups.workers
        attachment.close(self._comm)
        gradients = self._replica.flat_gradients
        for parameter in self._replica.trained if gradients is not None else ():
            if parameter.grad is not None and gradients is not None and gradients.holds(parameter):
                # Otherwise it would keep the flat vectors of all workers in memory.
                parameter.grad = parameter.grad.clone()
        self._replica.disable_flat_gradients()
        self._replica.flat_weights = self._replaced = None


def _is_training(replica: AttachedReplica | None) -> bool:
    """Return whether a loader of `replica` is likely to be read by a training loop now."""
    in_use = replica is not None and not replica._attachment.is_closed
    replicas = [replica] if replica is not None and in_use else process().replicas
    return torch.is_grad_enabled() and any(one.module.training for one in replicas)


def _is_stopping(replica: AttachedReplica | None) -> bool:
    return replica is not None and replica._handles_signals and replica.stopping


def _end_epoch() -> None:
    for replica in process().replicas:
        if replica._events is not None and not _is_stopping(replica):
            replica._events.epoch()


def _end_phase(phase: str | None) -> None:
    for replica in process().replicas:
        if phase is None:
            replica.recorder.start()
        else:
            replica.recorder.end(phase)


def _before_first_epoch(replica: AttachedReplica | None) -> None:
    if replica is not None and replica._replaced is not None:
        replica._replaced.before_first_epoch(_is_training(replica))


def _before_batch(loop: Loop) -> None:
    for replica in process().replicas:
        if replica.size > 1 and (replica._asynchronous or loop.in_step):
            replica._unseen.before_batch(loop, replica._stepping.steps)
        # Follow layers that were added between two epochs, before a forward pass uses them.
        is_first = loop.in_step and not loop.taken and torch.is_grad_enabled()
        if is_first and replica._averaging is not None and replica._replica.missing():
            replica._backward.follow_layout(after_backward=False)


def _scalar(value: Any, name: str) -> Any:
    """Return a number, or a tensor without its graph, in at least float32."""
    if isinstance(value, torch.Tensor) and value.numel() == 1:
        return value.detach().float()
    try:
        return float(value)
    except (TypeError, ValueError, RuntimeError):
        what = f"shape {tuple(value.shape)}" if hasattr(value, "shape") else repr(value)
        raise UserError(f"{name}: got {what}, expected a single number") from None


def attach(
    module: nn.Module,
    *optimizers: torch.optim.Optimizer,
    rule: str | type[Rule] | RuleSpec = "bsp",
    exchange: str | type[Codec] | ExchangeSpec = "auto",
    timeout_seconds: float = 300.0,
    seed: int = 0,
    check_drift: bool = True,
) -> AttachedReplica:
    """Train `module` with all workers of the run; collective.

    All workers start from worker 0's weights. With bsp, gradients are averaged when `backward()`
    returns; with the other rules, weights are exchanged in `optimizer.step()`. The module stays
    attached until `detach`, until it is attached again, or until the script drops it.

    Args:
        optimizers: those that update the module; none if you update it by hand (bsp only).
        rule: when workers exchange: a string as for `--rule`, or your own `Rule` class; to pass
            options, use `rule_spec(PairMean, period=4)`.
        exchange: how they exchange: a string as for `--exchange`, or your own `Codec` class; to
            pass a route or options, use `exchange_spec(Float8, route="hier")`.
        timeout_seconds: how long to wait for other workers before an error names them.
        seed: for the rule's random choices (partners); the same on all workers.
        check_drift: with bsp, raise an error if the workers' weights, optimizer settings or steps
            come to differ.

    Raises:
        UserError: the rule or exchange is unknown, the module cannot be trained or is wrapped in
            DDP, an optimizer has other parameters, or the workers have different models.
    """
    spec = rule_spec(rule)
    process()  # From now on, an error takes one line.
    if os.environ.get(RULE_VARIABLE):
        raise UserError(
            "--rule is for scripts with DistributedDataParallel, and this one calls "
            "arignote.attach: leave it out, and pass rule= there"
        )
    return open_replica(
        module, optimizers, spec, exchange_spec(exchange), timeout_seconds, seed, check_drift
    )


def open_replica(
    module: nn.Module,
    optimizers: tuple[torch.optim.Optimizer, ...],
    spec: RuleSpec,
    how: ExchangeSpec,
    timeout_seconds: float,
    seed: int = 0,
    check_drift: bool = True,
    *,
    is_ddp: bool = False,
) -> AttachedReplica:
    """Do the work of `attach`.

    Args:
        is_ddp: whether the module is that of a DDP wrapper, whose optimizers are added later.
    """
    name, options, here = spec.name, spec.options, process()
    how.check_rule(name, options.carries)
    groups = here.groups
    if options.asynchronous:
        require_mpi(groups.workers, f"the asynchronous rule {name}", "use a synchronous rule")
    here.refuse_if_joined_too_early()
    if groups.servers and (not options.has_servers or here.attached):
        count = "1 server" if groups.servers == 1 else f"{groups.servers} servers"
        raise UserError(
            f"{count}, but {name} uses no server: use --servers 0, or attach one module with "
            "rule='easgd' or 'asgd'"
        )
    groups.workers.timeout_seconds = timeout_seconds
    trained = {id(parameter) for parameter in trained_parameters(module, optimizers)}
    if not is_ddp:
        checks.refuse_ddp(module)
    checks.check_same_model(module, groups.workers)
    _make_room(here, trained)
    # Messages of two replicas must not mix.
    split = groups.workers.split(0) if here.attachments else None
    groups = groups if split is None else ProcessGroups(split, split, 0)
    comm = groups.workers
    device = next((p.device for p in module.parameters() if not p.is_cpu), torch.device("cpu"))
    out = comm.allgather_object(os.environ.get(OUT_VARIABLE), "the run's folder")[0]
    # The first module has the run's folder, and each further one a folder in it.
    folder = Path(out, f"module-{here.attached + 1}" if here.attached else "") if out else None
    try:
        built = open_rule(spec, how, groups, device, seed=seed)
        if not is_ddp:
            checks.check_optimizers([*map(unwrapped, optimizers)], built, name)
            checks.share_random_buffers(module, comm)
        replica = AttachedReplica(
            *(module, optimizers, built, name, folder),
            loops=here.loops,
            check_drift=check_drift,
            is_ddp=is_ddp,
        )
    except UserError:
        if split is not None:
            split.close()
        raise
    replica._attachment.comm = split
    here.attachments.append(replica._attachment)
    here.attached += 1
    here.loops.on_batch, here.loops.on_epoch_end = _before_batch, _end_epoch
    if out:
        here.loops.on_phase = _end_phase
    _divide_parameters(here)
    return replica


def _make_room(here: Process, trained: set[int]) -> None:
    """Close what the script has dropped, or what is about to be attached again; collective."""
    if not here.attachments:
        return
    gc.collect()
    earlier = [(attachment, attachment.owner()) for attachment in here.attachments]
    gone = [replica is None for _, replica in earlier]
    gone_on = here.groups.workers.allreduce_scalars(gone, "the modules that were attached before")
    for (attachment, replica), workers in zip(earlier, gone_on, strict=True):
        if workers:
            # A worker that still has it, perhaps as its best model, keeps a plain module.
            here.close(attachment)
        elif replica is not None:
            now = [p for p in replica._replica.to_train() if p.requires_grad or id(p) in trained]
            if now and all(id(parameter) in trained for parameter in now):
                replica.detach()


def _divide_parameters(here: Process) -> None:
    """Let the module that was attached last average a parameter that several have; collective."""
    taken: set[int] = set()
    for replica in reversed(here.replicas):
        own_parameters = {id(parameter) for parameter in replica.module.parameters()}
        replica._leave_to_others(taken & own_parameters)
        taken |= {id(parameter) for parameter in replica._replica.trained}
