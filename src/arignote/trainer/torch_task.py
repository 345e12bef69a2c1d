"""Train a PyTorch `Model`: build it, load its batches, and run forward and backward passes."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import nn

from arignote.base import accelerator
from arignote.base.errors import UserError
from arignote.base.log import logger
from arignote.base.seeds import load_random_state, random_state, seed_build, seed_worker
from arignote.comm.base import Communicator
from arignote.config.settings import Settings
from arignote.data.base import Batch, Dataset, DictBatch, as_batch, map_batch, tensors_in
from arignote.data.card import DataCard
from arignote.data.loading.pool import SampleRequest, ServerProcess
from arignote.data.reading import describe
from arignote.data.torch_data import follows_drop_last, outdated_samplers
from arignote.engine.batch_norm import synchronize_batch_norm
from arignote.engine.logical import LogicalWorkers
from arignote.exchange.base import Route
from arignote.models.base import Model
from arignote.models.muon import output_weights, output_weights_by_width
from arignote.recorder.phases import Recorder
from arignote.replica.buffers import buffers_of, load_buffers
from arignote.replica.gradients.weighted import (
    COUNTS,
    IGNORE_INDEX,
    Term,
    padding_warning,
    set_factors,
)
from arignote.replica.torch_replica import TorchReplica
from arignote.rules.base import StepInput
from arignote.trainer import modes
from arignote.trainer.attributes import Attributes
from arignote.trainer.device import recurrent_layers, with_device_defaults
from arignote.trainer.feed import check_mixing, open_device_transform, open_feed
from arignote.trainer.opening import open_on_all
from arignote.trainer.schedule import learning_rate_factor
from arignote.trainer.scheduler import Sampler
from arignote.trainer.scores import Scores
from arignote.trainer.small_batches import explaining_one_sample
from arignote.trainer.task import Task, Validated
from arignote.trainer.validation import Validation

_INSPECTED_BATCHES = 100
"""The number of initial batches that are checked for padded targets."""


def _numbers(values: list[Any]) -> list[Any]:
    """Convert one-element tensors to floats with at most one GPU synchronization."""
    away = [i for i, value in enumerate(values) if torch.is_tensor(value) and not value.is_cpu]
    if away:
        read = torch.stack([values[i].reshape(()).double() for i in away]).tolist()
        values = [*(dict(enumerate(values)) | dict(zip(away, read, strict=True))).values()]
    return [float(value) for value in values]


class TorchTask(Task):
    """Implements the training and validation steps for a PyTorch `Model` on one worker.

    Args:
        server: starts the loader processes; None if there are none.

    Raises:
        UserError: the dataset cannot be opened, or has fewer samples than there are workers.
    """

    can_change_workers = True

    def __init__(
        self,
        model: Model,
        settings: Settings,
        comm: Communicator,
        route: Route,
        device: torch.device,
        server: ServerProcess | None = None,
        logical: LogicalWorkers | None = None,
    ) -> None:
        super().__init__()
        self.model, self.comm, self.device, self.logical = model, comm, device, logical
        self.workers = workers = comm.size if logical is None else logical.count
        given = settings
        self.settings = settings = with_device_defaults(settings, device, workers)
        self.n_epochs = settings.train.epochs
        self.best_by, self.higher_is_better = model.best_by, model.higher_is_better
        self.has_own_loss = type(model).loss is not Model.loss
        check_mixing(model, settings)
        model.settings = settings
        self.dataset, self._data_warnings = open_on_all(model, self._open_data, comm)
        model.dataset = self.dataset
        self.sample_name = self.dataset.sample_name
        self.train_size = self.dataset.train_size
        if self.train_size < workers:
            option = "-n" if logical is None else "--logical-workers"
            raise UserError(
                f"there are {workers} workers but only {self.train_size} training samples. Use "
                f"{option} {self.train_size} or fewer."
            )
        self.sampler = Sampler(settings, comm, self.train_size, logical)
        self._follow_drop_last(follows=True)
        module = self._build().to(device)
        self._cudnn_layers = recurrent_layers(module) if accelerator.is_gpu(device) else []
        if self._cudnn_layers:
            settings = with_device_defaults(given, device, workers, module)
            self.settings = model.settings = settings
        precision = settings.train.precision
        self._autocast_type = {"bf16": torch.bfloat16, "fp16": torch.float16}.get(precision)
        model.module = module.double() if precision == "fp64" else module
        modes.begin_training(module)
        self.transform = open_device_transform(settings, self.dataset, module, device)
        self.scores = Scores(module, mixes=settings.train.mix != "none")
        self._optimizer: torch.optim.Optimizer | None = None
        self._in_eval = modes.in_eval_mode(module)
        """The layers that are in eval mode during the training."""
        self._build_replica(route)
        if settings.optimizer.name == "muon":
            self._divide_for_muon(self._find_output_weights())
        self.attributes = Attributes(model, device, lambda: self._optimizer)
        self._validation = Validation(self)
        self._has_stepped = False
        self._bad_input_reported = False
        self._is_weighted: bool | None = None
        """Whether the model calls `weighted`, or None until the workers have exchanged counts."""
        self._counts: list[float] | None = None
        """The global counts for `_weigh`, if they were precomputed for logical workers."""
        self._to_inspect = _INSPECTED_BATCHES
        if settings.train.compile:
            # A logical worker's compiled code must not depend on the shapes its process has seen.
            module.compile(dynamic=None if logical is None else False)
        # Do this before seeding the worker, because reading a sample may draw random numbers.
        self._card = DataCard.of(self.dataset).as_dict()
        has_dicts = isinstance(self._first_samples(1), DictBatch)
        self.feed = open_feed(
            settings,
            self.dataset,
            server,
            own_data=type(model).data is not Model.data,
            has_dicts=has_dicts,
            samples=max(self.sampler.max_samples, settings.train.validation_batch_size),
            device=device,
            worker=comm.rank,
        )
        seed_worker(settings.run.seed, comm.rank)

    def _follow_drop_last(self, *, follows: bool) -> None:
        self._follows_drop_last = follows
        self.sampler.drops_last = follows and follows_drop_last(self.dataset)
        self.train_size = self.sampler.epoch_size

    def _open_data(self) -> Dataset:
        # A dataset that uses random numbers (e.g. for a split) must get the same ones on all ranks.
        seed_build(self.settings.run.seed)
        return self.model.data()

    def _build(self) -> nn.Module:
        seed_build(self.settings.run.seed)
        module = self.model.build()
        if self.settings.train.batch_norm == "synchronized":
            synchronize_batch_norm(module, self.comm)
        return module

    def _autocast(self) -> AbstractContextManager[object]:
        if self._autocast_type is None:
            return nullcontext()
        return torch.autocast(self.device.type, dtype=self._autocast_type)

    def _first_samples(self, count: int) -> Batch:
        indices = np.arange(min(count, self.train_size))
        return as_batch(self.dataset.train_batch(indices, seed=0, epoch=0))

    def _build_replica(self, route: Route) -> None:
        module, train = self.model.module, self.settings.train
        self._optimizer = self.model.optimizer(p for p in module.parameters() if p.requires_grad)
        self.replica: TorchReplica = TorchReplica(
            module,
            self._optimizer,
            allocate=route.allocate,
            clip_norm=train.clip_norm,
            scaler=torch.amp.GradScaler(self.device.type) if train.precision == "fp16" else None,
        )
        self._note_optimizer()
        self._laid_out = self._trained()

    def _note_optimizer(self) -> None:
        self._base_rates = [float(group["lr"]) for group in self.replica.optimizer.param_groups]
        self._rates = self._base_rates

    def _divide_for_muon(self, output_weights: list[str]) -> None:
        """Recreate the Muon optimizer if the set of output-layer weights has changed."""
        model = self.model
        if output_weights != model._output_weights:
            model._output_weights = output_weights
            self._optimizer = self.replica.optimizer = model.optimizer(iter(self.replica.trained))
            self._note_optimizer()

    def _find_output_weights(self) -> list[str]:
        """Find the output layers' weights by tracing the loss, then undo any side effects."""
        model, module, drawn_from = self.model, self.model.module, random_state()
        buffers = {name: buffer.clone() for name, buffer in buffers_of(module).items()}
        # A frozen head would be missing from the graph.
        frozen = [p for p in module.parameters() if p.is_floating_point() and not p.requires_grad]
        # Batch norm needs two samples. They come normalized, so skip on-device normalization.
        batch = replace(self.transform, statistics=None)(self._first_samples(2))
        for parameter in frozen:
            parameter.requires_grad_(True)
        with Attributes(model, self.device, lambda: self._optimizer).unchanged():
            loss = self.loss(batch)
            model._take_terms()
        for parameter in frozen:
            parameter.requires_grad_(False)
        load_buffers(module, buffers)
        load_random_state(drawn_from)
        return output_weights(module, loss) if isinstance(loss, torch.Tensor) else []

    def _trained(self) -> list[str]:
        parameters = self.model.module.named_parameters()
        return [name for name, parameter in parameters if parameter.requires_grad]

    def layout(self) -> dict[str, Any]:
        # Until the model freezes or unfreezes a layer, `build` determines what is trainable.
        trained = self._laid_out if self.replica.was_rebuilt else []
        return {
            "trained": trained,
            "output_weights": list(self.model._output_weights),
            "follows_drop_last": self._follows_drop_last,
        }

    def load_layout(self, layout: dict[str, Any] | None) -> None:
        module = self.model.module
        # Runs from 0.9.0 and earlier do not have this key, and ignored `drop_last`.
        follows = (layout or {}).get("follows_drop_last")
        self._follow_drop_last(follows=bool(follows))
        # We cannot tell a 0.9.0 checkpoint from one of 0.8.0, whose epochs covered all the data.
        if follows is None and "train" in getattr(self.dataset, "_ignored_samplers", ()):
            self._data_warnings.append(
                "if this run was saved by Arignote 0.9.0, its earlier epochs covered only one "
                "worker's shard of the training set. From now on, each epoch covers the full "
                "training set."
            )
        if self.settings.optimizer.name == "muon":
            by_width = output_weights_by_width(module, len(getattr(self.dataset, "classes", ())))
            self._divide_for_muon(by_width if layout is None else layout["output_weights"])
        if layout is not None and layout["trained"]:
            trained = set(layout["trained"])
            for name, parameter in module.named_parameters():
                parameter.requires_grad_(name in trained)
            # Force a rebuild as in the saved run, even if these parameters match `build`'s.
            self._laid_out = []

    def is_outdated(self) -> bool:
        return self._trained() != self._laid_out

    def rebuild(self, route: Route, optimizer_state: dict[str, Any]) -> None:
        """Rebuild the model replica, and carry the optimizer state over to the new optimizer."""
        old = self.replica
        old.disable_flat_gradients()
        # `Model.optimizer` may also create an EMA, which must keep its current state.
        with self.attributes.unchanged():
            self._build_replica(route)
        self.replica.take_over(old, optimizer_state)

    def state_dict(self) -> dict[str, Any]:
        attributes, problems = self.attributes.state_dict()
        for problem in problems:
            self.warn(problem)
        return {"attributes": attributes, "in_eval_mode": self._modes()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.attributes.load_state_dict(state["attributes"])
        self._set_modes(state["in_eval_mode"])

    def _set_modes(self, in_eval: Collection[str]) -> None:
        modes.set_modes(self.model.module, in_eval)
        self._in_eval = modes.in_eval_mode(self.model.module)

    def _modes(self) -> list[str]:
        """Return the names of the layers that should stay in eval mode during training."""
        module = self.model.module
        return modes.in_eval_mode(module) if module.training else self._in_eval

    def _training_loss(self, batch: Batch) -> torch.Tensor:
        if not self.model.module.training:
            self._set_modes(self._in_eval)
        if self.settings.train.deterministic and any(one.dropout for one in self._cudnn_layers):
            # cuDNN's dropout state is not checkpointed. Setting the RNG state makes torch derive
            # the dropout state from the RNG again, so that a resumed run gets the same masks.
            accelerator.set_random_state(accelerator.random_state())
        return self.loss(batch)

    def loss(self, batch: Batch) -> torch.Tensor:
        """Call the model's `loss`, capturing the module's outputs in `self.scores`."""
        with self.scores.following(batch, is_own_loss=self.has_own_loss) as given, self._autocast():
            return self.model.loss(given)

    def warnings(self) -> list[str]:
        classes = getattr(self.dataset, "classes", ())
        is_trivial = len(classes) == 1 and not self.has_own_loss
        trivial = [
            f"the dataset contains only one class ({c}), so there is nothing to learn"
            for c in classes
            if is_trivial
        ]
        found = [*self._data_warnings, *self.sampler.warnings(), *trivial]
        if self._cudnn_layers and self.settings.train.precision == "bf16":
            found.append(
                "with bf16, cuDNN may run recurrent layers in float16 without loss scaling, so "
                "small gradients can underflow to zero. Use --precision fp32 or fp16 instead."
            )
        return found

    def describe_data(self) -> dict[str, Any]:
        values = describe(self.dataset)
        if dropped := self.dataset.train_size - self.train_size:
            values["message"] += f" · drop_last skips {dropped:,} in each epoch"
        return values

    def chance(self) -> tuple[float, int] | None:
        counts = self._validation.classes
        # With one class there is nothing to learn, and random images are only for timing.
        if len(counts) < 2 or self.settings.run.data.startswith("synthetic:"):
            return None
        return max(counts.values()) / counts.total(), counts.total()

    def start_epoch(self, epoch: int, consumed: int) -> int:
        return self.sampler.steps_left(consumed)

    def after(self, consumed: int, steps: int) -> int:
        return self.sampler.after(consumed, steps)

    def samples_at(self, consumed: int) -> int:
        return self.sampler.samples_at(consumed)

    def _explaining(self, samples: int, consumed: int) -> AbstractContextManager[None]:
        return explaining_one_sample(self.sampler, consumed) if samples == 1 else nullcontext()

    def begin_turns(self, epoch: int, consumed: int) -> None:
        """Count the items (such as tokens) that weight the loss, using an extra forward pass.

        The first backward pass needs the counts of all logical workers, even those that run later.
        """
        assert self.logical is not None

        def count(part: int) -> list[float]:
            indices = self.sampler.indices(epoch, consumed, part)
            if not len(indices):
                return [0.0, 0.0, 0.0]
            batch = self.transform(self.feed.load(SampleRequest("train", epoch, indices)))
            with self._explaining(len(indices), consumed):
                self._training_loss(batch)
            terms = self.model._take_terms()
            return [sum(term.count for term in terms), len(indices), len(terms)]

        self._counts = None
        if self._is_weighted is False:
            self._counts = [0.0, 0.0, 0.0]
        elif self.comm.size < self.workers:
            self._counts = self._sum_counts(self.logical.in_turns(count, undo=True))

    def _sum_counts(self, rows: list[list[float]]) -> list[float]:
        """Sum the counts used for loss weighting across workers. All ranks must call this."""
        if self.logical is not None:
            sums = [sum(column) for column in zip(*self.logical.gather(rows, COUNTS), strict=True)]
        else:
            assert self.replica.gradient_comm is not None
            sums = self.replica.gradient_comm.allreduce_scalars(rows[0], COUNTS).tolist()
        self._is_weighted = sums[2] > 0
        return sums

    def train(
        self,
        epoch: int,
        consumed: int,
        part: int,
        recorder: Recorder,
        next_part: tuple[int, int] | None = None,
    ) -> StepInput:
        """Load a batch and compute its gradient. An empty batch contributes nothing."""
        sampler = self.sampler
        before = recorder.seconds["wait"] + recorder.seconds["calc"]
        indices = sampler.indices(epoch, consumed, part)
        samples = len(indices)
        # Datasets never get an empty request, so for an empty batch we load one sample.
        request = SampleRequest("train", epoch, indices if samples else sampler.order(epoch)[:1])
        batch = self.feed.load(request)
        recorder.end("wait")
        self.feed.prefetch("train", sampler.upcoming(epoch, consumed, part, next_part))
        batch = self.transform(batch)
        self._set_rate(epoch + consumed / self.train_size)
        self.replica.zero_grad()
        with self._watching_attributes(), self._explaining(samples, consumed):
            if samples:
                loss, error = self._read(*self._forward_backward(batch), batch)
            else:
                self._train_on_nothing(batch)
                loss, error = 0.0, math.nan
        self.replica.take_replaced()
        self.report_bad_input(loss, batch, request)
        recorder.train_error(recorder.steps, loss, error, samples)
        if sampler.balance is not None:
            recorder.end("calc")
            spent = recorder.seconds["wait"] + recorder.seconds["calc"] - before
            sampler.balance.add(samples, spent)
            recorder.end("sync")
        return StepInput(samples=samples, loss=loss)

    def _watching_attributes(self) -> AbstractContextManager[None]:
        is_first, self._has_stepped = not self._has_stepped, True
        return self._warning_of_shared_state() if is_first and self.logical else nullcontext()

    @contextmanager
    def _warning_of_shared_state(self) -> Iterator[None]:
        before = self.attributes.digests()
        yield
        for name in self.attributes.changed_since(before)[:1]:
            self.warn(
                f"{type(self.model).__name__}.loss modifies self.{name}, which is shared by all "
                "logical workers in a process. If training depends on this attribute, the results "
                "will vary with the number of processes. Use a buffer or an optimizer step hook "
                "instead."
            )

    def _forward_backward(self, batch: Batch) -> tuple[torch.Tensor, list[Term]]:
        loss = self._training_loss(batch)
        if not isinstance(loss, torch.Tensor) or loss.numel() != 1 or not loss.requires_grad:
            what = tuple(loss.shape) if isinstance(loss, torch.Tensor) else type(loss).__name__
            raise UserError(
                f"{type(self.model).__name__}.loss must return a one-element tensor that depends "
                f"on the model's parameters, but it returned {what}"
            )
        terms = self.model._take_terms()
        samples = len(tensors_in(batch.inputs)[0])
        self._weigh(terms, samples)
        self.replica.backward(loss, float(samples))
        return loss.detach(), terms

    def _read(self, loss: torch.Tensor, terms: list[Term], batch: Batch) -> tuple[float, float]:
        """Return a batch's loss and error rate, using a single device-to-host copy."""
        targets, counted = batch.targets, self.scores.counted(batch.targets)
        hits = math.nan if counted is None else self.scores.hits(*counted, 1)
        total = 1 if counted is None else counted[1].count_nonzero()
        self._to_inspect -= 1
        inspects = self._to_inspect >= 0 and targets.dtype == torch.int64 and targets.numel() > 0
        lowest = targets.min() if inspects else 0
        value, hits, total, lowest, *parts = _numbers(
            [loss, hits, total, lowest, *(term.value * term.slope for term in terms)]
        )
        skips_some = counted is not None and total < counted[1].numel()
        if inspects and (lowest == IGNORE_INDEX or skips_some):
            self._to_inspect = 0
            skipped = IGNORE_INDEX
            if skips_some and counted is not None:
                skipped = int(counted[0][~counted[1]][0])
            if not terms and self.replica.gradient_comm is not None and self.comm.rank == 0:
                call = f"self.weighted(loss, (batch.targets != {skipped}).sum())"
                logger.warning(padding_warning(f"return {call} from Model.loss", skipped))
        # Logged losses are averaged per sample, so fold the count-based weights into the value.
        scaler = self.replica.scaler
        scale = scaler.get_scale() if terms and scaler is not None else 1.0
        excess = sum(part * (term.factor - 1) for part, term in zip(parts, terms, strict=True))
        return value + excess / scale, 1 - hits / total if total else 0.0

    def _weigh(self, terms: list[Term], samples: int) -> None:
        """Rescale loss terms so that gradients are averaged by count (e.g. tokens), not by sample.

        All ranks must call this.
        """
        sums = [sum(term.count for term in terms) if samples else 0.0, samples, len(terms)]
        if self._counts is not None:
            sums = self._counts
            if terms and not sums[2]:
                raise UserError(
                    f"{type(self.model).__name__}.loss calls self.weighted() in only some steps. "
                    "With --logical-workers, it must be called in every step."
                )
        elif self.replica.gradient_comm is not None and (terms or self._is_weighted is not False):
            # A worker with an empty batch does not run the loss, but must join this call.
            sums = self._sum_counts([sums])
        counts, rows, _ = sums
        set_factors(terms, counts, rows, samples)

    def report_bad_input(self, loss: float, batch: Batch, request: SampleRequest) -> None:
        """If a loss is not finite because of a bad sample, warn once and name the sample."""
        if math.isfinite(loss) or self._bad_input_reported:
            return
        rows = [tensor.reshape(len(tensor), -1).isfinite() for tensor in tensors_in(batch.inputs)]
        finite = torch.cat(rows, dim=1).all(dim=1)
        if not finite.all():
            self._bad_input_reported = True
            logger.warning(
                "%s sample %d of %s contains NaN or infinity, so the loss is not finite. Fix or "
                "remove the sample.",
                "training" if request.split == "train" else request.split,
                request.indices[int(finite.int().argmin())],
                self.settings.run.data or "the model's own data",
            )

    def _train_on_nothing(self, batch: Batch) -> None:
        """Join the collectives of the forward and backward passes when this batch is empty."""
        if self.settings.train.batch_norm == "synchronized" and self.comm.size > 1:
            self._forward_backward(map_batch(lambda tensor: tensor[:0], batch))
            self.replica.zero_grad()
        else:
            self._weigh([], 0)
        if self.replica.scaler is not None:
            # The update needs the loss scale, which GradScaler only creates on first use.
            self.replica.scaler.scale(torch.zeros((), device=self.device))

    def _set_rate(self, epochs_done: float) -> None:
        factor = learning_rate_factor(
            self.settings.schedule,
            epochs_done=epochs_done,
            epochs=self.n_epochs,
            global_batch_size=self.sampler.global_batch_size,
        )
        groups = self.replica.optimizer.param_groups
        if any(float(g["lr"]) != rate for g, rate in zip(groups, self._rates, strict=True)):
            raise UserError(
                "the model changed the learning rate, but the learning rate is controlled by the "
                "[schedule] settings. Use those settings, or write your own training loop with "
                "arignote.attach."
            )
        self._rates = [base * factor for base in self._base_rates]
        for group, rate in zip(groups, self._rates, strict=True):
            group["lr"] = rate

    def validate(self, recorder: Recorder, stopping: Callable[[], bool]) -> Validated | None:
        in_eval = self._modes()
        self.model.module.eval()
        metrics = self._validation.run(stopping)
        self._set_modes(in_eval)
        self.replica.take_replaced()
        return None if metrics is None else Validated.of(metrics, self.dataset.validation_size)

    def epoch_ended(self, epoch: int, metrics: dict[str, float]) -> bool:
        module = self.model.module
        in_eval, groups = set(self._modes()), len(self._base_rates)
        # The callback must see the same modes whether or not a validation or restart preceded it.
        module.eval()
        with nullcontext() if self.logical is None else self.logical.changing_all():
            ends = self._call_back(epoch, metrics)
        for line in outdated_samplers(self.dataset, epoch) if epoch < self.n_epochs else ():
            self.warn(line)
        left_in_eval = set(modes.in_eval_mode(module))
        if not module.training:
            # We cannot detect a call to `eval` here, so treat newly frozen layers as set to eval.
            in_eval |= set(modes.in_frozen_parts(module, self._laid_out))
        modes.set_modes(module, left_in_eval if module.training else left_in_eval & in_eval)
        if self.is_outdated():
            modes.begin_training(module)
        self._in_eval = modes.in_eval_mode(module)
        if len(self.replica.optimizer.param_groups) != groups:
            raise UserError(
                f"{type(self.model).__name__}.on_epoch_end added a parameter group, which would be "
                "missing after a resume. To unfreeze parameters, only call requires_grad_() in "
                "this hook. Arignote then calls optimizer() again to add them to the optimizer."
            )
        self.replica.take_replaced()
        return ends

    def _call_back(self, epoch: int, metrics: dict[str, float]) -> bool:
        try:
            return bool(self.model.on_epoch_end(epoch, dict(metrics)))
        except KeyError as error:
            if metrics:
                raise
            raise UserError(
                f"{type(self.model).__name__}.on_epoch_end read the metric {error} after epoch "
                f"{epoch}, but no validation has run yet (see train.validate_every_epochs). Start "
                "the method with `if not metrics: return` to skip such epochs."
            ) from error

    def loading(self) -> dict[str, Any]:
        return self.feed.costs()

    def data_card(self) -> dict[str, Any]:
        return self._card

    def close(self) -> None:
        self.feed.close()
