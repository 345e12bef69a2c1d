"""Go on with other trained parameters, after a model has frozen or unfrozen layers.

Flat vectors, codecs and rules all reserve memory for each trained parameter. So the rule ends, and
a new one starts from the weights that the workers agree on, without the old one's momentum or error
feedback. The optimizer keeps its state.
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
    """Give `task` a new replica and `engine` a new rule, if the layout has changed; collective.

    Raises:
        UserError: the run has parameter servers of its own, which end with the rule.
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
        logical.state_dict()  # It takes its buffers out of the model.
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
    # Starting has given all workers the buffers of worker 0.
    task.replica.load_buffer_state(buffers)
    Driver(rule).continue_at(old.steps)
    engine.rule = rule
