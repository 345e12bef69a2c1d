"""Load a checkpoint of a run and build its model, without the training data."""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from torch import nn

from arignote.base import accelerator
from arignote.base.devices import ACCELERATOR, CPU, is_accelerator
from arignote.base.errors import CheckpointError, UserError, unknown
from arignote.base.seeds import seed_build
from arignote.comm.serial import SerialCommunicator
from arignote.config.defaults import with_defaults
from arignote.config.load import read_config, resolve
from arignote.config.model_source import find_model
from arignote.config.settings import Settings
from arignote.data.card import AbsentData, DataCard
from arignote.engine.checkpoints import (
    COMMON,
    WEIGHTS,
    CheckpointStore,
    damage,
    fitting_weights,
    worker_file,
)
from arignote.engine.state_files import load_state
from arignote.models.base import Model
from arignote.replica.buffers import fit_buffers
from arignote.trainer.device import with_device_defaults
from arignote.trainer.saving import settings_in


@dataclass(frozen=True)
class Checkpoint:
    """A checkpoint that has been loaded into memory, together with its model class."""

    name: str
    step: int
    model_type: type[Model]
    settings: Settings
    weights: dict[str, torch.Tensor]
    card: DataCard
    model_state: dict[str, Any]
    """The saved attributes of worker 0's model. This is only loaded with `with_state`."""
    warnings: list[str]
    """A warning for each newer checkpoint that is damaged."""

    def origin(self) -> dict[str, Any]:
        """Return the model name, checkpoint name, step and warnings that every result includes."""
        return {
            "model": self.settings.run.model,
            "checkpoint": self.name,
            "step": self.step,
            "warnings": self.warnings,
        }


def read_checkpoint(run: str, which: str, *, with_state: bool = False) -> Checkpoint:
    """Read one checkpoint of a run.

    Args:
        which: its name, "best", or "last" for the newest one that is undamaged.
        with_state: also read the model's saved attributes.

    Raises:
        CheckpointError: the checkpoint does not exist or is corrupted.
        UserError: there is no checkpoint of this name, or the model is not an `arignote.Model`.
    """
    # Take the model from the configuration, which the command line has checked. The checkpoint
    # could name another file.
    model = read_config(Path(run))["run"]["model"]
    model_type = _model_type(model)
    store = CheckpointStore(Path(run), SerialCommunicator(), keep_last=1)
    for _ in range(10):
        problems: list[str] = []
        for name in _candidates(store, which):
            path = store.folder / name
            problem = damage(path, (WEIGHTS, COMMON))
            if problem is None:
                try:
                    common = load_state(path / COMMON)
                    weights = load_state(path / WEIGHTS)
                    has_state = with_state and common.get("has_attributes")
                    own = load_state(path / worker_file(0)) if has_state else {}
                except FileNotFoundError:
                    continue
                stored = settings_in(common, name)
                settings = with_defaults(stored.settings, stored.defaults)
                return Checkpoint(
                    name=name,
                    step=int(common["position"]["steps"]),
                    model_type=model_type,
                    settings=resolve([("", settings), ("", {"run": {"model": model}})]),
                    weights=weights,
                    card=DataCard.load(common["data"]),
                    model_state=own.get("model", {}),
                    warnings=[
                        f"{problem}. Falling back to an older checkpoint." for problem in problems
                    ],
                )
            if path.is_dir():
                problems.append(problem)
        if problems:
            raise CheckpointError(f"{run}: {'; '.join(problems)}")
    raise CheckpointError(f"the checkpoints in {run} keep being deleted before they can be read")


def _model_type(name: str) -> type[Model]:
    source = find_model(name)
    if not source.module.startswith("arignote."):
        sys.stderr.write(f"arignote: importing the model file {source.path}\n")
    found = source.load()
    if not (isinstance(found, type) and issubclass(found, Model)):
        raise UserError(
            f"{name} uses the Theano-MPI model interface, which evaluate, infer and export do not "
            "support. These commands require a subclass of arignote.Model."
        )
    return found


def _candidates(store: CheckpointStore, which: str) -> list[str]:
    """Return the names of the checkpoints to try, in order."""
    names, run = store.names(), store.folder.parent
    if not names:
        raise CheckpointError(
            f"{run} has no checkpoints. Either none has been saved yet, or they were deleted."
        )
    if which == "last":
        return names[::-1]
    if which == "best":
        which = store.best()[0]
        if which not in names:
            raise CheckpointError(
                f"{run} has no best checkpoint. Pass --checkpoint last instead. To save a best "
                "checkpoint in future runs, check the settings checkpoint.keep_best and "
                "train.validate_every_epochs."
            )
    if which not in names:
        raise UserError(unknown("checkpoint", which, ["last", "best", *names]))
    return [which]


def device_here(settings: Settings) -> torch.device:
    """Return a GPU if the run used GPUs and this host has one, and otherwise the CPU."""
    wants_gpu = any(is_accelerator(name) for name in settings.launch.devices)
    return torch.device(ACCELERATOR if wants_gpu and accelerator.available() else CPU)


@dataclass(frozen=True)
class TrainedModel:
    """A model with the weights of a checkpoint, in evaluation mode."""

    checkpoint: Checkpoint
    model: Model
    device: torch.device

    @property
    def card(self) -> DataCard:
        """The description of the dataset that the model was trained on."""
        return self.checkpoint.card

    @property
    def input_dtype(self) -> torch.dtype:
        """The dtype of the module's inputs; float64 if the run trained in fp64."""
        dtype = self.card.torch_dtype
        in_float64 = self.checkpoint.settings.train.precision == "fp64" and dtype.is_floating_point
        return torch.float64 if in_float64 else dtype

    @torch.no_grad()
    def outputs(self, inputs: torch.Tensor) -> Any:
        """Run the module on `inputs` of shape (N, *sample_shape), in the precision of training."""
        with self.autocast():
            return self.model.module(inputs.to(self.device, self.input_dtype))

    def autocast(self) -> AbstractContextManager[object]:
        """Return the autocast context that training used."""
        dtypes = {"bf16": torch.bfloat16, "fp16": torch.float16}
        dtype = dtypes.get(self.checkpoint.settings.train.precision)
        return nullcontext() if dtype is None else torch.autocast(self.device.type, dtype=dtype)


def load_trained(run: str, which: str, device: torch.device | None = None) -> TrainedModel:
    """Build the model of a run and load a checkpoint into it.

    Args:
        which: see `read_checkpoint`.
        device: the device to load onto. By default, `device_here` chooses it.

    Raises:
        CheckpointError: the checkpoint does not exist or does not fit the model.
        UserError: see `read_checkpoint`; or the model cannot be built without its data.
    """
    saved = read_checkpoint(run, which)
    device = device or device_here(saved.settings)
    settings = with_device_defaults(saved.settings, device, 1)
    seed_build(settings.run.seed)
    model = saved.model_type()
    model.settings, model.dataset = settings, AbsentData(saved.card)
    try:
        module: nn.Module = model.build()
    except AttributeError as error:
        if error.obj is not model.dataset:
            raise
        raise UserError(
            f"{type(model).__name__}.build() reads dataset.{error.name}, but checkpoints only "
            "store the dataset attributes classes, vocabulary, sample_shape, mean and deviation"
        ) from None
    model.settings = settings = with_device_defaults(saved.settings, device, 1, module)
    model.module = module.double() if settings.train.precision == "fp64" else module
    fit_buffers(module, saved.weights)
    weights = fitting_weights(saved.name, settings.run.model, saved.weights, module.state_dict())
    module.load_state_dict(weights)
    module.to(device).eval()
    return TrainedModel(replace(saved, settings=settings, weights=weights), model, device)
