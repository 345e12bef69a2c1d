"""After a hand-over, let a new wrapper begin with qsgd again, so that `auto` judges it anew.

When a script wraps a module, nothing tells whether it will train its earlier model again. So that
model keeps its session, unless the new one has some of its parameters. If it does train on, the new
trial sees that, and hands over too (`auto.py`).
"""

from __future__ import annotations

import gc
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from arignote.base import control, failure
from arignote.session.process import process
from arignote.unchanged.ddp import optimizers, trainer, workers
from arignote.unchanged.ddp.optimizer_order import parameter_ids
from arignote.unchanged.ddp.refusals import sharding

_WHAT = "the state of the optimizers that trickle has left"
_left: WeakSet[Optimizer] = WeakSet()
"""The optimizers of the sessions that we have ended. Their states differ between the workers."""
_is_state_due = False


def before_wrapper(module: nn.Module, group: Any) -> None:
    """Go back to qsgd for the wrapper that the script is building; collective."""
    global _is_state_due
    from arignote.session.start import detach, end_dropped

    here = process()
    # All sharded models have one rule. And the other workers would not see a wrapper of only some.
    if sharding.meshes or (group is not None and group.size() != here.groups.workers.size):
        return
    device = next((one.device for one in module.parameters()), torch.device("cpu"))
    workers.before_wrapper(
        "DistributedDataParallel", group or torch.distributed.group.WORLD, device
    )
    end_dropped()
    own = set(map(id, module.parameters()))
    for session in here.sessions:
        if not own.isdisjoint(map(id, session.replica.trained)):
            _left.update(session.optimizers)
            _is_state_due = True
            detach(session, keeps_buffers=True)
    control.go_back()
    failure.advice = ""
    trainer.count_tokens_together()


def before_first_pass(parameters: list[nn.Parameter]) -> None:
    """Give all workers worker 0's state of an optimizer that goes on under qsgd; collective.

    By now the script has dropped the optimizers that it has replaced, so their state stays off the
    link.
    """
    global _is_state_due
    if not _is_state_due:
        return
    from arignote.rules.first_values import broadcast_differing_

    _is_state_due = False
    gc.collect()
    own = set(map(id, parameters))
    used = [one for one in list(optimizers.created) if one in _left and own & parameter_ids(one)]
    tensors = [tensor for one in used for tensor in _state_of(one)]
    comm = process().groups.workers
    sizes = comm.allgather_object([one.numel() for one in tensors], _WHAT)
    # Otherwise the weights come to differ, and `weight_check.py` says so.
    if tensors and all(one == sizes[0] for one in sizes):
        with torch.no_grad():
            broadcast_differing_(tensors, comm, _WHAT)
    _left.clear()


def _state_of(optimizer: Optimizer) -> list[Tensor]:
    parameters = (one for group in optimizer.param_groups for one in group["params"])
    values = (value for one in parameters for value in optimizer.state.get(one, {}).values())
    return [one for one in values if isinstance(one, Tensor)]
