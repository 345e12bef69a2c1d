"""Patch torch to track collectives and optimizers, and to replace DDP's gradient reducer.

Under `auto`, some of these patches are applied only at the switch to `trickle`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

from arignote.base import rule_names
from arignote.base.internals import ddp as internals
from arignote.base.internals import reducer
from arignote.drop_in.checks.stalls import StallWatch
from arignote.drop_in.tracking import collectives, optimizers
from arignote.drop_in.unsupported import refuse
from arignote.session.record import of_process


@cache
def watch_collectives() -> None:
    """Patch torch.distributed's collectives. Names that were already imported are unaffected."""
    for patch in internals.patches_of_collectives(collectives.call):
        patch.hold()


def watch_waits() -> None:
    """Patch `init_process_group` to start the stall watchdog in multi-node runs."""
    for patch in internals.patches_of_process_group(_init_process_group):
        patch.hold()


def _init_process_group(original: Callable[..., None], /, *arguments: Any, **options: Any) -> None:
    from arignote.session import children
    from arignote.session.process import process

    original(*arguments, **options)
    if collectives.stalls is not None or of_process.rank is None or children.is_helper():
        return
    workers = process().groups.workers
    if workers.host_count > 1 and workers.thread_multiple:
        collectives.stalls = StallWatch(workers.split(0), collectives.line_in)
        collectives.stalls.start()
        process().last_words.append(collectives.stalls.leave)


@cache
def watch_script() -> None:
    """Start tracking the script's collectives, optimizers and optimizer steps."""
    optimizers.watch()
    watch_collectives()


@cache
def replace_reducers() -> None:
    """Patch DDP so that new wrappers use Arignote's reducer, unless qsgd is the active rule."""
    if internals.can_replace_reducer():
        for patch in internals.patches_of_ddp(_new_reducer, _after_backward, refuse, _is_ours):
            patch.hold()


def prepare_for_sessions() -> None:
    """Apply all patches needed by the rules that replace DDP's reducer, such as `trickle`."""
    watch_script()
    replace_reducers()


def _is_ours(arguments: dict[str, Any] | None) -> bool:
    if arguments is not None and rule_names.has_handed_over():
        from arignote.drop_in.auto import fallback

        fallback.before_wrapper(arguments["module"], reducer.group_among(arguments))
    return not rule_names.is_qsgd(rule_names.running_rule())


def _new_reducer(ddp: Any) -> Any:
    from arignote.drop_in.ddp.reducer import Reducer

    return Reducer(ddp)


def _after_backward() -> None:
    for steps in optimizers.open_steps():
        steps.after_backward()
