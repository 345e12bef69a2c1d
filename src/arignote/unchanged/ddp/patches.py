"""The patches that the rules with a session need. `auto` makes some only when it hands over."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

from arignote.base import rule_names
from arignote.base.internals import ddp as internals
from arignote.base.internals import reducer
from arignote.session.record import of_process
from arignote.unchanged.checks.stalls import StallWatch
from arignote.unchanged.tracking import collectives, optimizers
from arignote.unchanged.unsupported import refuse


@cache
def watch_collectives() -> None:
    """See the script's collectives, but not those that it has already imported by name."""
    for patch in internals.patches_of_collectives(collectives.call):
        patch.hold()


def watch_waits() -> None:
    """Name the long waits of a run on several hosts, once the script has a process group."""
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
    """See its collectives, its optimizers and their steps."""
    optimizers.watch()
    watch_collectives()


@cache
def replace_reducers() -> None:
    """Give our reducer to each wrapper that is built from now on, unless auto goes back."""
    if internals.can_replace_reducer():
        for patch in internals.patches_of_ddp(_new_reducer, _after_backward, refuse, _is_ours):
            patch.hold()


def prepare_for_sessions() -> None:
    """Make all patches that a rule with a session needs."""
    watch_script()
    replace_reducers()


def _is_ours(arguments: dict[str, Any] | None) -> bool:
    if arguments is not None and rule_names.has_handed_over():
        from arignote.unchanged.auto import fallback

        fallback.before_wrapper(arguments["module"], reducer.group_among(arguments))
    return not rule_names.is_qsgd(rule_names.running_rule())


def _new_reducer(ddp: Any) -> Any:
    from arignote.unchanged.ddp.reducer import Reducer

    return Reducer(ddp)


def _after_backward() -> None:
    for steps in optimizers.open_steps():
        steps.after_backward()
