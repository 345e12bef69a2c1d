"""Rebuild the training state after a model freezes or unfreezes layers during training.

Flat buffers, codecs and synchronization rules all allocate memory per trainable parameter. The old
rule is therefore stopped, and a new one starts from the workers' consensus weights, without the old
rule's momentum or error feedback. The optimizer keeps its state.
"""

from __future__ import annotations

from arignote.base.errors import UserError
from arignote.config.logical import exchange_for
from arignote.config.settings import Settings
from arignote.engine.batch_norm import sum_with
from arignote.engine.engine import Engine
from arignote.exchange.exchange import open_exchange
from arignote.rules.driver import Driver
from arignote.trainer.task import Task
from arignote.trainer.torch_task import TorchTask


def rebuild_if_outdated(settings: Settings, task: Task, engine: Engine) -> None:
    """Rebuild the model replica and the synchronization rule if the trainable parameters changed.

    All ranks must call this.

    Raises:
        UserError: the run uses separate parameter servers, which exit when the rule stops.
    """
    old, logical = engine.rule, engine.logical
    if not old.comm.allreduce_scalars([task.is_outdated()], "the layers that are trained")[0]:
        return
    assert isinstance(task, TorchTask)
    if old.groups.servers:
        raise UserError(
            "a layer was frozen or unfrozen during training, which is not supported with separate "
            "parameter servers. Run with --servers 0 instead."
        )
    optimizer_state = task.replica.optimizer_state()
    with engine.consensus(task.replica):
        agreed = [(parameter, parameter.detach().clone()) for parameter in task.replica.trained]
    old.finish(task.replica)
    for parameter, values in agreed:
        # The old memory may be shared with other workers.
        parameter.data = values
    if logical is not None:
        logical.state_dict()  # Saves the active logical worker's buffers as a side effect.
    buffers = {name: buffer.clone() for name, buffer in task.replica.buffer_state().items()}

    is_on_cpus = not (old.exchange.is_on_gpus or old.exchange.is_mixed)
    how = exchange_for(settings, old.comm.host_count, on_cpus=is_on_cpus)
    is_mixed = old.exchange.is_mixed
    exchange = open_exchange(how, old.comm, task.device, is_mixed=is_mixed, measures_link=False)
    exchange.route.link = old.exchange.link
    rule = type(old)(
        old.options,
        old.comm,
        exchange,
        old.recorder,
        stop_on_nan=old.stop_on_nan,
        groups=old.groups,
        seed=old.seed,
    )
    Driver(rule).weigh_by(Driver(old).batch_sizes)
    task.rebuild(exchange.route, optimizer_state)
    if logical is not None:
        logical.follow(rule, task.replica)
    sum_with(task.replica.module, rule)
    rule.start(task.replica)
    # `rule.start` broadcast worker 0's buffers, so restore this worker's local buffers.
    task.replica.load_buffer_state(buffers)
    Driver(rule).continue_at(old.steps)
    engine.rule = rule
