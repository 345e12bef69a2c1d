"""Weight a DDP module's gradients and steps by this worker's batch size under `--shares`."""

from __future__ import annotations

import weakref
from typing import Any

from torch import nn

from arignote.base.errors import UserError
from arignote.drop_in.frameworks import trainer
from arignote.drop_in.shares.loaders import Batch, loaders_for
from arignote.session.shares import Weighting


class WeightedSteps:
    """Tracks the batch of each forward and backward pass of a module, to weight its updates.

    Attributes:
        share: the factor for the gradients of the last backward pass; None means 1.
    """

    def __init__(self, module: nn.Module, weighting: Weighting) -> None:
        self._module = weakref.ref(module)
        self.weighting = weighting
        self.share: float | None = None
        loaders = loaders_for(weighting.division)
        self._loaders = loaders
        self._found: Batch | UserError | None = None
        """The last forward pass's batch, or an error to raise if a backward pass follows."""
        self._refused_at = -1
        self._full: tuple[int, ...] = ()
        self._samples = 0.0
        self._all_samples = 0.0
        """The sample counts of the backward passes since the rule's last step."""
        self.knows_samples = True
        """False with a custom batch sampler, whose batches each count as one sample."""
        self.close = loaders.hold().remove
        loaders.add_module(module)
        trainer.weigh_tokens(lambda inputs: loaders.batch_for(inputs).info.share or 1.0)

    def before_forward(self, inputs: Any) -> None:
        """Identify the batch of a forward pass. Any error is deferred to the backward pass."""
        loaders = self._loaders
        if self._refused_at == loaders.batches:
            # Keep the error, since one backward pass may cover this and the rejected forward pass.
            return
        try:
            self._found = loaders.batch_for(inputs)
        except UserError as error:
            self._found = error
            if getattr(self._module(), "training", False):
                self._refused_at = loaders.batches
        else:
            loaders.loop.batch = self._found.info

    def on_pass(self) -> None:
        """Set the gradient weight and count the samples at the start of a backward pass.

        Raises:
            UserError: the pass's batch cannot be identified or was not split correctly.
        """
        batch = self._found or self._loaders.batch_for(())
        if isinstance(batch, UserError):
            raise batch
        self.weighting.note_training(batch.epoch, batch.shapes)
        if (module := self._module()) is not None:
            self._loaders.note_training(module, batch)
        self.share = batch.info.share
        if not self._samples:
            # If this worker skips the step, its rule runs without `take_samples`.
            self.weighting.tell_rule(batch.epoch.full)
        self._full = batch.epoch.full
        self.knows_samples = not batch.epoch.own_sampler
        self._samples += batch.info.samples
        self._all_samples += sum(batch.info.counts)

    def take_samples(self) -> tuple[float, float]:
        """Return and reset the local and the global sample counts of the current step."""
        self.weighting.tell_rule(self._full)
        samples = self._samples, self._all_samples
        self._samples = 0.0
        self._all_samples = 0.0
        return samples
