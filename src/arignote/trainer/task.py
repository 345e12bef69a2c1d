"""The `Task` interface between the training loop and a model, and its Theano-MPI adapter.

`ContractTask` adapts Theano-MPI-style models. `TorchTask`, for PyTorch models, is in `torch_task`.
"""

# ruff: noqa: B027 (methods that do nothing by default may be overridden)
from __future__ import annotations

import inspect
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from arignote.base.errors import UserError
from arignote.base.log import logger
from arignote.base.seeds import seed_worker
from arignote.comm.base import Communicator
from arignote.config.settings import Settings
from arignote.exchange.base import Route
from arignote.formats.events import metric_name
from arignote.models.base import Trainable
from arignote.recorder.phases import Recorder
from arignote.replica.array_replica import ArrayReplica
from arignote.replica.base import Replica
from arignote.rules.base import StepInput
from arignote.trainer.feed import check_mixing


class Validated(NamedTuple):
    """The metrics and sample count of a validation pass, which are identical on all workers."""

    metrics: dict[str, float]
    samples: int

    @classmethod
    def of(cls, metrics: Mapping[str, float], samples: int) -> Validated:
        """Create a validation result, adding the accuracy unless the model already reports it."""
        return cls({**metrics, "accuracy": metrics.get("accuracy", 1 - metrics["error"])}, samples)


class Task(ABC):
    """The interface through which the training loop drives a model and its data on one worker."""

    replica: Replica
    sample_name: str = "images"
    """What the samples are called, in the plural."""
    best_by: str = "error"
    higher_is_better: bool | None = None
    """See `Model.best_by` and `Model.higher_is_better`."""
    n_epochs: int
    train_size: int
    """Length of an epoch over all workers, in samples or other units."""
    samples_each: float = 1.0
    """Number of samples per unit of `train_size`."""
    can_change_workers: bool
    """Whether a run can resume in the middle of an epoch with a different number of workers."""

    def __init__(self) -> None:
        self.on_warning: Callable[[str], None] = logger.warning
        self._warned: set[str] = set()

    def warn(self, message: str) -> None:
        """Pass a warning to `on_warning`, unless the same warning was already issued."""
        if message not in self._warned:
            self._warned.add(message)
            self.on_warning(message)

    def warnings(self) -> list[str]:
        """Return warnings about the data, to be shown before the first step."""
        return []

    def describe_data(self) -> dict[str, Any]:
        """Return a dataset summary for the event log, or {} if the model loads its own data."""
        return {}

    def chance(self) -> tuple[float, int] | None:
        """Return the accuracy of always predicting the most frequent class, if it is known.

        The result is a tuple of that accuracy and the number of targets in the last validation.
        """
        return None

    def epoch_ended(self, epoch: int, metrics: dict[str, float]) -> bool:
        """Called when `epoch` epochs are complete; return True to end the run."""
        return False

    @abstractmethod
    def start_epoch(self, epoch: int, consumed: int) -> int:
        """Start or continue an epoch at position `consumed`; return the number of steps left."""

    def begin_turns(self, epoch: int, consumed: int) -> None:
        """Prepare a step that runs several logical (virtual) workers sequentially in each process.

        All ranks must call this.
        """

    @abstractmethod
    def train(
        self,
        epoch: int,
        consumed: int,
        part: int,
        recorder: Recorder,
        next_part: tuple[int, int] | None = None,
    ) -> StepInput:
        """Load a batch and compute its gradient, recording the loading and compute times.

        Args:
            consumed: position in the epoch before this step.
            part: the index of this worker's shard of the global batch, 0 <= part < workers.
            next_part: (consumed, part) of this worker's next batch, if an asynchronous rule has
                already chosen it.
        """

    @abstractmethod
    def after(self, consumed: int, steps: int) -> int:
        """Return the position in the epoch after `steps` more steps from position `consumed`."""

    def samples_at(self, consumed: int) -> int:
        """Return the size of the global batch at position `consumed`, in units of `train_size`."""
        return self.after(consumed, 1) - consumed

    @abstractmethod
    def validate(self, recorder: Recorder, stopping: Callable[[], bool]) -> Validated | None:
        """Validate on this worker's shard of the validation set. All ranks must call this.

        Validation ends early once `stopping()` is true, in which case the result may be None.
        """

    def state_dict(self) -> dict[str, Any]:
        """Return extra state to checkpoint for this worker, besides weights and optimizer."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state returned by `state_dict`."""

    def layout(self) -> dict[str, Any]:
        """Return checkpoint metadata, such as which parameters are trainable.

        On resume, this metadata is restored before the weights.
        """
        return {}

    def load_layout(self, layout: dict[str, Any] | None) -> None:
        """Restore the metadata from `layout()`, which is None for checkpoints up to 0.2.0."""

    def is_outdated(self) -> bool:
        """Return whether the trainable parameters changed, so that the replica must be rebuilt."""
        return False

    def loading(self) -> dict[str, Any] | None:
        """Return data loading statistics, or None if the model loads its own data."""
        return None

    def data_card(self) -> dict[str, Any]:
        """Return the dataset metadata needed for inference, such as the class names."""
        return {}

    def saved(self, checkpoint: Path) -> None:
        """Called on rank 0 after each checkpoint; the model may add files to it."""

    def close(self) -> None:
        """Called at the end of the run."""


_REQUIRED = (
    *("params", "data", "epoch", "n_epochs", "train_iter", "val_iter", "adjust_hyperp"),
    "cleanup",
)


def check_contract(model: object, name: str) -> None:
    """Check that `model` has all the attributes that the Theano-MPI model interface requires.

    Raises:
        UserError: attributes are missing; the message names them.
    """
    missing = [attribute for attribute in _REQUIRED if not hasattr(model, attribute)]
    if missing:
        raise UserError(
            f"model {name} is not an arignote.Model, and it is missing {', '.join(missing)} from "
            f"the Theano-MPI model interface ({', '.join(_REQUIRED)})"
        )
    for attribute in ("n_batch_train", "n_batch_val"):
        if not hasattr(model.data, attribute):  # type: ignore[attr-defined]
            raise UserError(f"model {name}: its data object is missing the attribute {attribute}")


def model_config(settings: Settings, comm: Communicator, device: str = "cpu") -> dict[str, Any]:
    """Return the config dict that is passed to the constructor of a Theano-MPI-style model."""
    return {
        "rank": comm.rank,
        "size": comm.size,
        "device": device,
        "verbose": comm.rank == 0,
        "mname": settings.run.model.rpartition(":")[2],
        "seed": settings.run.seed,
        "batch_size": settings.train.batch_size,
        "n_epochs": settings.train.epochs,
        "data": settings.run.data,
        "rule": str(settings.run.rule),
    }


def _compile(model: Any) -> None:
    """Call the model's optional `compile_iter_fns`, passing `sync_type` if it is accepted."""
    if hasattr(model, "compile_iter_fns"):
        takes = "sync_type" in inspect.signature(model.compile_iter_fns).parameters
        model.compile_iter_fns(**({"sync_type": "avg"} if takes else {}))


class ContractTask(Task):
    """Adapter for Theano-MPI-style models, which load data and update parameters themselves.

    The model also shards its data, and the rule exchanges the parameters. Epochs are counted in
    steps, so resuming in the middle of an epoch requires the same number of workers.
    """

    can_change_workers = False
    sample_name = "samples"

    def __init__(
        self, model: Trainable, settings: Settings, comm: Communicator, route: Route
    ) -> None:
        super().__init__()
        check_mixing(model, settings)
        if settings.loading.normalize != "loader":
            raise UserError(
                f"loading.normalize={settings.loading.normalize} requires an arignote.Model, but "
                f"{type(model).__name__} loads its own data. Keep the default, "
                "loading.normalize=loader"
            )
        self.model, self._comm, self._workers = model, comm, comm.size
        self.n_epochs = model.n_epochs
        _compile(model)
        self.replica: ArrayReplica = ArrayReplica(model, allocate=route.allocate)
        seed_worker(settings.run.seed, comm.rank)
        self.train_size = self._steps() * comm.size
        self._count = 0
        """Batches that this worker has trained on in this epoch."""

    def _steps(self) -> int:
        """Return the number of steps per epoch, which is batches times sub-batches (`n_subb`)."""
        return int(self.model.data.n_batch_train) * self._n_subb

    @property
    def _n_subb(self) -> int:
        return int(getattr(self.model, "n_subb", 1))

    def _reset(self, mode: str) -> None:
        if hasattr(self.model, "reset_iter"):
            self.model.reset_iter(mode)

    def start_epoch(self, epoch: int, consumed: int) -> int:
        """Start or resume an epoch, and return the steps left. All ranks must call this.

        Raises:
            UserError: the workers have different numbers of batches.
        """
        steps = self._steps()
        sums = self._comm.allreduce_scalars([steps, steps**2], "the start of an epoch")
        if sums[0] ** 2 != sums[1] * self._workers:
            raise UserError(
                f"the workers have different numbers of batches (worker {self._comm.rank} has "
                f"{self.model.data.n_batch_train}). Set n_batch_train to the same value on all "
                "workers."
            )
        self.model.epoch = epoch
        if not (consumed and hasattr(self.model, "shared_lr")):
            # Skipped on a mid-epoch resume: the checkpoint has the learning rate, which must not
            # decay twice.
            self.model.adjust_hyperp(epoch)
        self._reset("train")
        self._count = consumed // self._workers
        return steps - self._count

    def train(
        self,
        epoch: int,
        consumed: int,
        part: int,
        recorder: Recorder,
        next_part: tuple[int, int] | None = None,
    ) -> StepInput:
        """Call the model's `train_iter`, which computes gradients and updates the weights.

        `part` is ignored, because each worker trains on its local batches in order.
        """
        self.model.train_iter(self._count % self._steps() // self._n_subb, recorder)
        self._count += 1
        self.samples_each = float(getattr(self.model, "samples", 1))
        return StepInput(samples=self.samples_each)

    def after(self, consumed: int, steps: int) -> int:
        return consumed + steps * self._workers

    def validate(self, recorder: Recorder, stopping: Callable[[], bool]) -> Validated:
        """Run validation through the model's `val_iter`, which may return 'stop' to end early."""
        self._reset("val")
        for count in range(int(self.model.data.n_batch_val) * self._n_subb):
            if stopping() or self.model.val_iter(count // self._n_subb, recorder) == "stop":
                break
        own = recorder.take_validation_sums()
        # A worker without a validation batch does not know the names of the custom metrics.
        every = self._comm.allgather_object(own, "the results of a validation")
        fields = dict.fromkeys(field for theirs in every for field in theirs)
        sums = {field: math.fsum(theirs.get(field, 0.0) for theirs in every) for field in fields}
        samples = sums.pop("samples")
        means = {metric_name(field): total / (samples or math.nan) for field, total in sums.items()}
        return Validated.of(means, round(samples))

    def saved(self, checkpoint: Path) -> None:
        if hasattr(self.model, "save"):
            self.model.save(str(checkpoint))

    def close(self) -> None:
        self.model.cleanup()
