"""Detect scripts that do not use DDP but average their gradients with their own collectives.

A synchronization rule has no effect on such a script, but the run is still valid if the workers
exchange tensors and end up with the same weights. The launcher compares samples of the weights
(`base/weight_marks.py`). It is enough for either of two samples to match:

- The sample before the last step, if the collectives carried more than metrics since the previous
  step. The gradients may be compressed, and one worker may change its weights after training.
- The sample at exit, if the collectives ever carried as much data as the gradients between two
  steps. The script may average its weights only occasionally.

Equal weights alone prove nothing: workers also have equal weights if they use the same seed and
data, or load the same checkpoint at the end.
"""

from __future__ import annotations

import weakref

import torch
from torch import Tensor
from torch.optim import Optimizer

from arignote.base import control, rule_names, weight_marks, wording
from arignote.base.internals.ddp import Collective
from arignote.base.internals.fsdp import is_creating_state
from arignote.base.rule_names import rule_option
from arignote.comm.waiting import say
from arignote.drop_in.checks.payloads import payload_of
from arignote.drop_in.unsupported import sharding
from arignote.session.record import of_process

_NEARLY_ALL = 0.9
_MANY_ELEMENTS = 4096
"""Collectives with at least this many elements carry more than just metrics."""
_TENSORS = 8
"""How many tensors are sampled. We pick the smallest, because we keep them alive until exit."""
_MOST_OTHER_STEPS = 8
"""We track one optimizer until other optimizers have taken this many steps without it."""


class OwnExchange:
    """Watches a script's collectives and optimizer steps for manual gradient averaging."""

    def __init__(self) -> None:
        self._optimizer: weakref.ref[Optimizer] | None = None
        self._other_steps = 0
        self._weights: list[Tensor] = []
        self._samples: list[Tensor] = []
        """The weight samples before the first and the latest step. They stay on the device."""
        self._carried = 0
        self._has_carried_many = False
        self._has_carried_all = False

    def note_collective(self, collective: Collective) -> None:
        """Count the tensor elements in a collective that the script calls."""
        # Ignore an initial broadcast, since workers that train separately may also start with one.
        is_of_start = self._optimizer is None and "reduce" not in collective.name
        if not is_of_start and (payload := payload_of(collective, 1)):
            self._carried += payload.elements

    def before_step(self, optimizer: Optimizer) -> None:
        """Sample the weights before an optimizer step, and check how much data was exchanged."""
        # FSDP has its own exchange, and a load may make a step only to create the state.
        if of_process.rank is None or sharding.meshes or is_creating_state(optimizer):
            return
        if not self._follows(optimizer):
            return
        carried, self._carried = self._carried, 0
        gradients = (weight.numel() for weight in _trained(optimizer) if weight.grad is not None)
        has_all = bool(carried) and carried >= _NEARLY_ALL * (sum(gradients) or _MANY_ELEMENTS)
        self._has_carried_many = has_all or carried >= _MANY_ELEMENTS
        if has_all and not self._has_carried_all:
            self._has_carried_all = True
            self._mention()
        self._take_sample()

    def at_exit(self) -> None:
        """Report the weight samples to the launcher, which compares them across workers."""
        if not self._samples or of_process.rank is None:
            return
        first = self._samples[0]
        samples = self._samples[-1:] if self._has_carried_many else []
        if self._has_carried_all:
            self._take_sample()
            samples.append(self._samples[-1])
        for sample in (sample for sample in samples if len(sample) == len(first)):
            values = (values.nan_to_num(0, 0, 0).tolist() for values in (sample, first))
            control.mark(weight_marks.name_for(of_process.rank, *values))

    def _follows(self, optimizer: Optimizer) -> bool:
        followed = self._optimizer and self._optimizer()
        self._other_steps = 0 if followed is optimizer else self._other_steps + 1
        if followed is None or self._other_steps > _MOST_OTHER_STEPS:
            from arignote.replica.probe import can_sample

            self._optimizer, self._other_steps, self._samples = weakref.ref(optimizer), 0, []
            weights = sorted(filter(can_sample, _trained(optimizer)), key=Tensor.numel)
            # Use tensors on one device only, because a cross-device copy would wait for the GPU.
            self._weights = [w for w in weights if w.device == weights[-1].device][:_TENSORS]
        return not self._other_steps

    def _take_sample(self) -> None:
        from arignote.base import accelerator
        from arignote.replica.base import real
        from arignote.replica.probe import can_sample, sample

        weights = list(filter(can_sample, self._weights))
        if weights and not accelerator.is_capturing(device := weights[0].device):
            parts = [sample(real(weight.data)).to(device, torch.float32) for weight in weights]
            self._samples = [*self._samples[:1], torch.cat(parts)]

    def _mention(self) -> None:
        if of_process.rank == 0 and not of_process.has_warned:
            rule = rule_names.rule_name(rule_names.running_rule())
            say(wording.exchanges_itself(rule_option(rule)))
        of_process.has_warned = True


def _trained(optimizer: Optimizer) -> list[Tensor]:
    weights = (weight for group in optimizer.param_groups for weight in group["params"])
    return [weight for weight in weights if weight.requires_grad]


own_exchange = OwnExchange()
