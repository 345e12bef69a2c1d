"""Follow a script that has no DDP, and may average its gradients with collectives of its own.

A rule cannot act on such a script, but its run is a good one if its workers exchange tensors, and
have the same weights. Our launcher compares those (`base/weight_marks.py`). Either sample will do:

- That before the last step, if the collectives have carried more than metrics since the step
  before. The gradients may be compressed, and one worker may change its weights after the training.
- That at the end, if the collectives have ever carried as much as the gradients between two steps.
  The script may average its weights only now and then.

Equal weights alone prove nothing. Workers with the same seed and data have them too, and so do
those that load one checkpoint at the end.
"""

from __future__ import annotations

import weakref

import torch
from torch import Tensor
from torch.optim import Optimizer

from arignote.base import control, rule_names, weight_marks, wording
from arignote.base.internals.ddp import Collective
from arignote.base.internals.fsdp import is_creating_state
from arignote.comm.waiting import say
from arignote.session.record import of_process
from arignote.unchanged.checks.payloads import payload_of
from arignote.unchanged.unsupported import rule_option, sharding

_NEARLY_ALL = 0.9
_MANY_ELEMENTS = 4096
"""So many elements are more than metrics."""
_TENSORS = 8
"""We sample the smallest so many, since we keep them alive until the script ends."""
_MOST_OTHER_STEPS = 8
"""We follow one optimizer, until others have made so many steps without it."""


class OwnExchange:
    """Call its methods until a rule has taken a model over."""

    def __init__(self) -> None:
        self._optimizer: weakref.ref[Optimizer] | None = None
        self._other_steps = 0
        self._weights: list[Tensor] = []
        self._samples: list[Tensor] = []
        """Those before the first and before the last step. They stay on the device."""
        self._carried = 0
        self._has_carried_many = False
        self._has_carried_all = False

    def note_collective(self, collective: Collective) -> None:
        """The script calls a collective."""
        # Workers that train alone may begin with worker 0's weights too.
        is_of_start = self._optimizer is None and "reduce" not in collective.name
        if not is_of_start and (payload := payload_of(collective, 1)):
            self._carried += payload.elements

    def before_step(self, optimizer: Optimizer) -> None:
        """An optimizer makes a step."""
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
        """Tell the launcher of the weights."""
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
            # A copy from another device would wait for the GPU.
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
