"""Base classes of models: `Model` for PyTorch, and Theano-MPI's contract for other frameworks.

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
"""The attributes of a `Model` that are no state of its own."""


class TrainableData(Protocol):
    """The data of a `Trainable`, with this worker's numbers of batches per epoch."""

    n_batch_train: int
    n_batch_val: int


class Trainable(Protocol):
    """Theano-MPI's model contract.

    The constructor gets one dict with `rank`, `size`, `verbose`, `mname` (the name of the class),
    `seed`, `batch_size`, `n_epochs`, and the specs `data` and `rule`.

    `params` is a list of NumPy arrays, torch tensors, JAX arrays or shared variables of PyTensor.
    `train_iter` may replace the arrays, but must keep their number, shapes and dtypes.

    Optional methods are `compile_iter_fns()`, or `compile_iter_fns(sync_type)`, which gets "avg";
    `reset_iter(mode)`, called before training and validation in each epoch; and `save(path)`,
    called on rank 0 with the folder of each new checkpoint. Optional attributes are `samples`, the
    weight of the last `train_iter` in averages (default: equal weights), and `n_subb`, the number
    of steps for each of the data's batches (default: 1).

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
        """Train on this worker's batch `count` of the epoch, and update `params`."""

    def val_iter(self, count: int, recorder: Recorder) -> object:
        """Validate on this worker's validation batch `count`."""

    def adjust_hyperp(self, epoch: int) -> object:
        """Set the learning rate and other hyperparameters for `epoch`, which begins."""

    def cleanup(self) -> object:
        """Close files and stop processes at the end of the run."""


@torch.no_grad()
def _is_shifted(loss: torch.Tensor, logits: torch.Tensor, labels: torch.Tensor) -> bool | None:
    """Return whether a module's `loss` is that of each next token; None if the batch hides it."""

    def distance(scores: torch.Tensor, targets: torch.Tensor) -> float:
        mean = nn.functional.cross_entropy(scores.flatten(0, 1).float(), targets.flatten())
        return float((mean - loss).abs().nan_to_num(math.inf))

    shifted, plain = distance(logits[:, :-1], labels[:, 1:]), distance(logits, labels)
    return None if shifted == plain else shifted < plain


class Model:
    """A PyTorch model: a module, a loss, an optimizer and data.

    `defaults` are the model's default settings, with the same keys as `--set`. Config files and the
    command line override them. They are read without importing the file, so write them as a
    literal. `settings` and `dataset` are set before `build` is called, and `module` afterwards.
    """

    defaults: ClassVar[Mapping[str, object]] = {}
    best_by: ClassVar[str] = "error"
    """The validation metric that marks the best checkpoint: `error`, `accuracy`, `loss` or one of
    `metrics`."""
    higher_is_better: ClassVar[bool | None] = None
    """The direction of `best_by`. If it is None, common names such as `f1` or `mae` tell it, and
    for other names the lowest value is the best."""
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
        """Create the module; initialize its weights with torch's global random generator.

        Raises:
            NotImplementedError: the subclass does not define this method.
        """
        raise NotImplementedError(f"{type(self).__name__} must implement build()")

    def loss(self, batch: Batch) -> torch.Tensor:
        """The mean loss of a batch, a scalar; by default the cross entropy of the outputs.

        If the samples are dicts, the module gets their entries as keyword arguments. It also gets
        the `labels` if it takes them, and its outputs then have the `loss`; that of
        tokens is `weighted` by their number.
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
        """Weight a loss by what it is the mean over, such as the tokens that are not padding.

        Call it in `loss`, and return the result or add other terms to it. With bsp, the gradient is
        then that of sum(loss * count) / sum(count) over all workers. A count of 0 adds nothing,
        even if the loss is NaN.

        Raises:
            UserError: `loss` or `count` is not a single number, or `count` is negative.
        """
        result, term = weigh(loss, count)
        vars(self).setdefault("_terms", []).append(term)
        return result

    def _take_terms(self) -> list[Term]:
        """Return the calls of `weighted` since the last call; the trainer uses this."""
        terms: list[Term] = vars(self).pop("_terms", [])
        return terms

    def metrics(self, outputs: Any, batch: Batch) -> Mapping[str, Any]:
        """Additional validation metrics, by name, which `best_by` may name.

        It is called once in each validation. If the set is too large, or the method works only on
        one batch, it is called for each batch, and a warning says that the numbers are means.

        Args:
            outputs: the module's outputs for the whole validation set, in its order.
            batch: the whole validation set.

        Returns:
            Numbers, or metrics of torchmetrics, which accumulate over a set of any size.
        """
        return {}

    def on_epoch_end(self, epoch: int, metrics: Mapping[str, float]) -> object:
        """Called on every worker after each epoch; return True to end the run.

        Args:
            epoch: number of completed epochs.
            metrics: metrics of the last validation, equal on all workers; empty before the first.
        """

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        """Create the optimizer for `params`; by default as configured in the settings."""
        return build_optimizer(self.module, params, self.settings.optimizer, self._output_weights)

    def data(self) -> Dataset:
        """Open the data set; by default the one that `run.data` names."""
        return open_data(data_of(self.settings), augment=self.settings.train.augment)
