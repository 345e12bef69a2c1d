"""After a hand-over, let a new wrapper begin with qsgd again, so that `auto` judges it anew.

When a script wraps a module, nothing tells whether it will train its earlier model again. So that
model keeps its session, unless the new one has some of its parameters. If it does train on, the new
trial sees that, and hands over too (`trial.py`).

qsgd only averages gradients, so equal weights stay equal only if all workers update alike. Under
`trickle`, their scalers and their optimizers' states have come apart. So both are made equal here.
"""

from __future__ import annotations

import gc
from operator import itemgetter
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from arignote.base import failure, rule_names
from arignote.session.process import process
from arignote.unchanged.frameworks import trainer
from arignote.unchanged.tracking import optimizers, workers
from arignote.unchanged.tracking.optimizer_order import parameter_ids
from arignote.unchanged.unsupported import sharding

_WHAT = "the broadcast of optimizer state after trickle"
_left: WeakSet[Optimizer] = WeakSet()
"""The optimizers of the sessions that we have ended. Their states differ between the workers."""
_has_left = False
"""Whether we have ended a session. Unlike `_left`, this is alike on all workers."""


def before_wrapper(module: nn.Module, group: Any) -> None:
    """Go back to qsgd for the wrapper that the script is building; collective."""
    global _has_left
    from arignote.session.start import detach, end_dropped

    here = process()
    # All sharded models have one rule. And the other workers would not see a wrapper of only some.
    if sharding.meshes or (group is not None and group.size() != here.groups.workers.size):
        return
    device = next((parameter.device for parameter in module.parameters()), torch.device("cpu"))
    workers.before_wrapper(
        "DistributedDataParallel", group or torch.distributed.group.WORLD, device
    )
    end_dropped()
    own = set(map(id, module.parameters()))
    for session in here.sessions:
        if not own.isdisjoint(map(id, session.replica.trained)):
            _left.update(session.optimizers)
            _has_left = True
            detach(session, keeps_buffers=True)
    _level_scalers()
    rule_names.go_back()
    failure.advice = ""
    trainer.count_tokens_together(module)


def _level_scalers() -> None:
    """Give all GradScalers the state with the least scale, if the workers differ; collective.

    Under qsgd, each worker divides the same gradients by its scale.
    """
    # A scaler registers nowhere. `isinstance` would wake up lazy modules.
    found = (candidate for candidate in gc.get_objects() if issubclass(type(candidate), GradScaler))
    states = {scaler: state for scaler in found if (state := scaler.state_dict())}
    of_all = process().groups.workers.allgather_object(sorted(states.values(), key=str), _WHAT)
    if any(theirs != of_all[0] for theirs in of_all):
        # The state also counts the steps until the scale grows, so it is taken whole.
        least = min((state for theirs in of_all for state in theirs), key=itemgetter("scale"))
        for scaler in states:
            scaler.load_state_dict(least)


def before_first_pass(parameters: list[nn.Parameter]) -> None:
    """Give all workers worker 0's state of an optimizer that goes on under qsgd; collective.

    By now the script has dropped the optimizers that it has replaced, so their state stays off the
    link.
    """
    if not _has_left:
        return
    from arignote.rules.first_values import broadcast_differing_

    gc.collect()
    own = set(map(id, parameters))
    used = [
        optimizer
        for optimizer in list(optimizers.created)
        if optimizer in _left and own & parameter_ids(optimizer)
    ]
    tensors = [tensor for optimizer in used for tensor in _state_of(optimizer)]
    comm = process().groups.workers
    # A worker without any state takes part too, since it cannot know that the others have none.
    sizes = comm.allgather_object([tensor.numel() for tensor in tensors], _WHAT)
    # If the sizes differ, the weights come to differ, and `checks/weight_check.py` says so.
    if tensors and all(theirs == sizes[0] for theirs in sizes):
        with torch.no_grad():
            broadcast_differing_(tensors, comm, _WHAT)
    _left.difference_update(used)


def _state_of(optimizer: Optimizer) -> list[Tensor]:
    parameters = (parameter for group in optimizer.param_groups for parameter in group["params"])
    values = (
        value for parameter in parameters for value in optimizer.state.get(parameter, {}).values()
    )
    return [value for value in values if isinstance(value, Tensor)]
