"""Model interfaces for `arignote train`: `Model` for PyTorch and `Trainable` for other frameworks.

Subclass `Model` and define `build`, and override `loss`, `optimizer` and `data` where the defaults
don't fit. Models of other frameworks implement `Trainable`; their parameters must be arrays. The
trainer wraps both in a `Task`.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, ClassVar, Protocol

import torch
from torch import nn

from arignote.base.errors import UserError
from arignote.config.settings import Settings
from arignote.data.base import Batch, Dataset, DictBatch, data_of, open_data
from arignote.models.optimizers import build_optimizer
from arignote.recorder.phases import Recorder
from arignote.replica.gradients.weighted import IGNORE_INDEX, Term, weigh

OURS = frozenset(
    ("settings", "dataset", "module", "defaults", "_terms", "_output_weights", "_shifts_labels")
)
"""The `Model` attributes that Arignote manages, as opposed to user-defined state."""


class TrainableData(Protocol):
    """The `data` attribute of a `Trainable` model, with this worker's batch counts per epoch."""

    n_batch_train: int
    n_batch_val: int


class Trainable(Protocol):
    """The framework-independent interface for models that run their own steps, as in Theano-MPI.

    The constructor gets one dict with `rank`, `size`, `verbose`, `mname` (the name of the class),
    `seed`, `batch_size`, `n_epochs`, and the specs `data` and `rule`.

    `params` is a list of NumPy arrays, torch tensors, JAX arrays or shared variables of PyTensor.
    `train_iter` may replace the arrays, but must keep their number, shapes and dtypes.

    Optional methods are `compile_iter_fns()`, or `compile_iter_fns(sync_type)`, which gets "avg";
    `reset_iter(mode)`, called before training and validation in each epoch; and `save(path)`,
    called on rank 0 with the directory of each new checkpoint. Optional attributes are `samples`,
    the weight of the last `train_iter` in averages (default: equal weights), and `n_subb`, the
    number of steps for each of the data's batches (default: 1).

    Checkpoints contain `params`; the shared variables `shared_lr` (the learning rate) and `vels`
    (a list, for the momentum), if the model has them; and what its `state_dict()` returns, if it
    has `state_dict()` and `load_state_dict(state)`: plain values, arrays and tensors. Arrays come
    back as tensors.
    """

    params: Sequence[Any]
    data: TrainableData
    epoch: int
    n_epochs: int

    def train_iter(self, count: int, recorder: Recorder) -> object:
        """Run one training step on the batch with index `count`, and update `params`."""

    def val_iter(self, count: int, recorder: Recorder) -> object:
        """Evaluate the model on this worker's validation batch with index `count`."""

    def adjust_hyperp(self, epoch: int) -> object:
        """Set the learning rate and other hyperparameters at the start of `epoch`."""

    def cleanup(self) -> object:
        """Close files and stop processes at the end of the run."""


@torch.no_grad()
def _is_shifted(loss: torch.Tensor, logits: torch.Tensor, labels: torch.Tensor) -> bool | None:
    """Return whether `loss` was computed with labels shifted by one token, or None if unclear."""

    def distance(scores: torch.Tensor, targets: torch.Tensor) -> float:
        mean = nn.functional.cross_entropy(scores.flatten(0, 1).float(), targets.flatten())
        return float((mean - loss).abs().nan_to_num(math.inf))

    shifted, plain = distance(logits[:, :-1], labels[:, 1:]), distance(logits, labels)
    return None if shifted == plain else shifted < plain


class Model:
    """Base class for PyTorch models, which defines the module, loss, optimizer and dataset.

    `defaults` are the model's default settings, with the same keys as `--set`. Config files and the
    command line override them. They are read without importing the file, so write them as a
    literal. `settings` and `dataset` are set before `build` is called, and `module` afterwards.
    """

    defaults: ClassVar[Mapping[str, object]] = {}
    best_by: ClassVar[str] = "error"
    """The validation metric that selects the best checkpoint: `error`, `accuracy`, `loss` or a name
    that `metrics` returns.
    """
    higher_is_better: ClassVar[bool | None] = None
    """Whether a higher `best_by` value is better. If None, this is inferred for common names such
    as `f1` or `mae`, and lower is better for all other names.
    """
    takes_probabilities: ClassVar[bool] = False
    """Set this to True if your own `loss` also accepts class probabilities (N, classes) as targets,
    which `train.mix` produces in training."""
    settings: Settings
    dataset: Dataset
    module: nn.Module
    _output_weights: Sequence[str] = ()
    """The names of the weights of the output layers, which the trainer sets for Muon."""
    _shifts_labels: bool | None = None

    def build(self) -> nn.Module:
        """Create the `nn.Module`, initializing its weights with torch's global random generator.

        Raises:
            NotImplementedError: the subclass does not define this method.
        """
        raise NotImplementedError(f"{type(self).__name__} must implement build()")

    def loss(self, batch: Batch) -> torch.Tensor:
        """Return the mean loss of a batch as a scalar. The default is the cross entropy.

        If the samples are dicts, their entries are passed to the module as keyword arguments,
        including `labels` if the module accepts them. If the module returns a dict, its `loss`
        entry is used, and a per-token loss is `weighted` by the number of tokens.
        """
        if not isinstance(batch, DictBatch):
            return nn.functional.cross_entropy(self.module(batch.inputs), batch.targets)
        takes = inspect.signature(self.module.forward).parameters
        takes_labels = "labels" in takes or any(p.kind == p.VAR_KEYWORD for p in takes.values())
        outputs = self.module(**(dict(batch.items()) if takes_labels else batch.inputs))
        if not isinstance(outputs, Mapping):
            return nn.functional.cross_entropy(outputs, batch.targets)
        loss: torch.Tensor | None = outputs.get("loss")
        if loss is None:
            raise UserError(
                f"the module returned {', '.join(outputs)}, but no loss. Add labels to the "
                f"samples, or implement {type(self).__name__}.loss()."
            )
        logits = outputs.get("logits")
        if logits is None or logits.shape[:-1] != batch.targets.shape or logits.ndim != 3:
            return loss
        if self._shifts_labels is None:
            self._shifts_labels = _is_shifted(loss, logits, batch.targets)
        labels = batch.targets[:, 1:] if self._shifts_labels else batch.targets
        return self.weighted(loss, (labels != IGNORE_INDEX).sum())

    def weighted(self, loss: torch.Tensor, count: float | torch.Tensor) -> torch.Tensor:
        """Weight a mean loss by the number of items it averages, such as non-padding tokens.

        Call this in `loss`, and return the result or add other terms to it. With the `bsp` rule,
        training then uses the gradient of sum(loss * count) / sum(count) over all workers. A count
        of 0 contributes nothing, even if the loss is NaN.

        Raises:
            UserError: `loss` or `count` is not a single number, or `count` is negative.
        """
        result, term = weigh(loss, count)
        vars(self).setdefault("_terms", []).append(term)
        return result

    def _take_terms(self) -> list[Term]:
        """Return and clear the loss terms that `weighted` has recorded."""
        terms: list[Term] = vars(self).pop("_terms", [])
        return terms

    def metrics(self, outputs: Any, batch: Batch) -> Mapping[str, Any]:
        """Override this to return additional validation metrics by name, for use in `best_by` too.

        It is called once per validation. If the validation set is too large, or the method works
        only on a single batch, it is called for each batch, and Arignote warns that the results are
        averages over batches.

        Args:
            outputs: the module's outputs for the whole validation set, in its order.
            batch: the whole validation set.

        Returns:
            A dict of numbers or torchmetrics metrics. The latter accumulate over a set of any size.
        """
        return {}

    def on_epoch_end(self, epoch: int, metrics: Mapping[str, float]) -> object:
        """Called on every worker after each epoch; return True to end the run.

        Args:
            epoch: number of completed epochs.
            metrics: metrics of the last validation, equal on all workers; empty before the first.
        """

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        """Create the optimizer for `params`. The default uses the `[optimizer]` settings."""
        return build_optimizer(self.module, params, self.settings.optimizer, self._output_weights)

    def data(self) -> Dataset:
        """Open and return the dataset. The default implementation uses the `run.data` setting."""
        return open_data(data_of(self.settings), augment=self.settings.train.augment)
