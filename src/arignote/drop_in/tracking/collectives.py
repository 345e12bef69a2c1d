"""Intercept the collectives that a script or its framework calls directly.

At each collective, all workers must have taken the same steps (`checks/desync.py`). If every step
has a collective, the workers wait for the network there regardless of the rule, so we warn about
it. `checks/volume.py` and `checks/sharded_optimizers.py` inspect the data that is sent.
"""

from __future__ import annotations

import inspect
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from traceback import walk_stack
from types import FrameType
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from arignote.base import internals, rule_names
from arignote.base.errors import UserError
from arignote.base.internals.ddp import BROADCAST_OF_WEIGHTS, ISEND, SAVE, SAVER_MODULE, Collective
from arignote.base.log import logger
from arignote.drop_in.checks.own_exchange import own_exchange
from arignote.drop_in.checks.payloads import payload_of
from arignote.drop_in.checks.stalls import BUFFERS, StallWatch
from arignote.drop_in.checks.volume import Volume
from arignote.drop_in.frameworks import accelerate, lightning
from arignote.session.record import of_process

if TYPE_CHECKING:
    from arignote.comm.base import Communicator
    from arignote.drop_in.checks.desync import Progress
    from arignote.drop_in.checks.sharded_optimizers import DividedUpdates

_WRAPPERS = (
    "torch.",
    "arignote.",
    "contextlib",
    "deepspeed.",
    *accelerate.WRAPPERS_OF_COLLECTIVES,
    *lightning.WRAPPERS_OF_COLLECTIVES,
)
_ADVICE = accelerate.ADVICE | lightning.ADVICE
_COSTLY = 0.1
_STEPS_IN_A_ROW = 8
"""After this many consecutive steps with a collective, assume that every step has one. This is a
heuristic; `gathers_in_every_step` in tests/drop_in/ddp/user_scripts/apart.py must reach it.
"""
_PLACES_NAMED = 3

progress: Progress | None = None
"""The workers' progress tracker; None until several workers train a module."""
divided_updates: DividedUpdates | None = None
"""The sharded-optimizer check; None until several workers use a rule that exchanges weights."""
stalls: StallWatch | None = None
"""The stall watchdog; None unless the run has several hosts."""
groups_of_fsdp: set[Any] = set()
"""Internal process groups for FSDP and ZeRO, whose collectives are not tracked as progress."""
around_all: Callable[[Collective, Callable[[], Any]], Any] | None = None
"""Under FSDP, a wrapper that runs each collective that involves all workers."""
observer: Callable[[Collective], None] | None = None
"""Under `auto`, a callback that sees each collective until the switch to `trickle`."""
timed: Callable[[Collective, Callable[[], Any]], Any] | None = None
"""A wrapper that times each collective, under the rules that estimate their speedup."""
bucket_wait: Callable[[], AbstractContextManager[None]] | None = None
"""Under `qsgd`, a timer for the next blocking collective while a gradient bucket is being sent."""
_is_inside = False
"""Whether the main thread is inside a collective, so that nested calls are skipped."""
_of_all = threading.local()
_rule_scope = threading.local()
_measured = threading.local()


class CallSite(NamedTuple):
    """The name of a collective and the source location that called it."""

    name: str
    module: str
    file: str
    line: int

    def __str__(self) -> str:
        return f"{self.name} ({self.file}:{self.line})"


class Waits:
    """Times the script's collectives, and warns once if they block the workers in every step."""

    def __init__(self) -> None:
        self.is_watching = False
        """Only worker 0 watches, and only under a rule that does not wait in every step itself."""
        self.total_seconds = 0.0
        self._has_reported = False
        self._has_reported_weights = False
        self._calls: Counter[CallSite] = Counter()
        self._seconds: dict[CallSite, float] = defaultdict(float)
        self._has_call = False
        self._has_untimed = False
        self._module = 0
        self._steps = 0
        self._begun = 0.0

    def note(self, place: CallSite, seconds: float, *, is_timed: bool = True) -> None:
        """Record how long one of the script's collectives took.

        `is_timed` is false for a non-blocking call, whose duration leaves out the actual wait.
        """
        self.total_seconds += seconds
        if not self.is_watching:
            return
        if place.name == BROADCAST_OF_WEIGHTS:
            self._report_weights(place, seconds)
        elif not self._has_reported:
            self._has_call = True
            self._has_untimed |= not is_timed
            self._calls[place] += 1
            self._seconds[place] += seconds

    def after_step(self, module: int, *, is_first: bool) -> None:
        """End a step, and warn if several steps in a row have each called a collective."""
        # If modules alternate, as in a GAN, the newest module's steps mark the script's steps.
        if not self.is_watching or self._has_reported or module < self._module:
            return
        self._module = module
        self._steps += 1
        if is_first or not self._has_call:
            self._steps = 0
            self._calls.clear()
            self._seconds.clear()
            self._has_untimed = False
            self._begun = time.perf_counter()
        self._has_call = False
        if self._steps == _STEPS_IN_A_ROW:
            self._has_reported = True
            seconds = time.perf_counter() - self._begun
            is_cheap = not self._has_untimed and sum(self._seconds.values()) < _COSTLY * seconds
            # A user who chose the rule explicitly may be testing it for a slower network.
            if not (is_cheap and rule_names.has_handed_over()):
                logger.warning(self._line(seconds))

    def _line(self, seconds: float) -> str:
        steps = self._steps
        places = sorted(self._calls, key=self._seconds.__getitem__, reverse=True)
        names = ", ".join(map(str, places[:_PLACES_NAMED]))
        if len(places) > _PLACES_NAMED:
            names += f" and {len(places) - _PLACES_NAMED} more"
        advice = [
            text
            for module, text in _ADVICE.items()
            if any(place.module.startswith(module) for place in places)
        ]
        bound = "at least " if self._has_untimed else ""
        calls, waiting_ms = self._calls.total() / steps, 1e3 * sum(self._seconds.values()) / steps
        remedy = ", and ".join(advice) or "call them less often or make each step longer"
        return (
            "collective calls in the script or its framework make the workers wait for each other "
            f"in every step: {names}. These calls ({calls:.3g} per step) take {bound}"
            f"{waiting_ms:,.1f} ms of each {1e3 * seconds / steps:,.1f} ms step, and the rule "
            f"cannot hide that time. On a slow network, {remedy}."
        )

    def _report_weights(self, place: CallSite, seconds: float) -> None:
        callers = [frame.f_globals.get("__name__", "") for frame, _ in walk_stack(None)]
        is_lightning = lightning.is_among(callers)
        if self._has_reported_weights or (is_lightning and seconds < lightning.HARMLESS_SECONDS):
            return
        self._has_reported_weights = True
        # A sender returns once the kernel has its bytes, which may be long before they arrive.
        line = (
            f"{place} sent all of the model's weights from worker 0 to the other workers. Sending "
            f"took {seconds:.2g} s, and receiving may take longer"
        )
        if is_lightning:
            line += f". {lightning.WEIGHTS_ADVICE}"
        logger.warning(line)


waits = Waits()
volume = Volume()


@contextmanager
def within_rule() -> Iterator[None]:
    """Treat this thread's collectives within the block as Arignote's, so they are not tracked."""
    before, _rule_scope.is_inside = is_within_rule(), True
    try:
        yield
    finally:
        _rule_scope.is_inside = before


def is_within_rule() -> bool:
    """Return whether this thread is inside a `within_rule()` block."""
    return getattr(_rule_scope, "is_inside", False)


def watched[T](name: str, run: Callable[[], T]) -> T:
    """Call `run()`, and report a stall if it waits too long for other workers."""
    return run() if stalls is None else stalls.run(name, run)


@internals.not_compiled
def call(collective: Collective, run: Callable[[], Any]) -> Any:
    """Run one of the script's torch.distributed calls, with tracking, timing and checks."""
    if is_within_rule():
        return run()
    if bucket_wait is not None and collective.blocks and internals.is_in_backward():
        run = partial(_behind_bucket, run)
    if observer is not None:
        observer(collective)
    if not of_process.is_taken_over:
        own_exchange.note_collective(collective)
    is_of_steady_step = progress is not None and collective.group in groups_of_fsdp
    # Under `join()`, only the active workers make DDP's own collectives within that broadcast.
    if stalls is not None and stalls.inside in ("", BUFFERS) and not is_of_steady_step:
        run = partial(_watched, stalls, collective, run)
    if timed is None or collective.group in groups_of_fsdp:
        return _follow(collective, run)
    return timed(collective, partial(_follow, collective, run))


def _behind_bucket(run: Callable[[], Any]) -> Any:
    """Run a collective that queues behind a gradient bucket, and time it as a wait for the bucket.

    Later collectives wait only for the network's latency, which fewer bits cannot reduce.
    """
    global bucket_wait
    waiting, bucket_wait = bucket_wait or nullcontext, None
    with waiting():
        return run()


def _watched(watch: StallWatch, collective: Collective, run: Callable[[], Any]) -> Any:
    is_main = threading.current_thread() is threading.main_thread()
    if not ((is_main or internals.is_in_backward()) and torch.distributed.is_initialized()):
        return run()
    group, name = collective.group, collective.name
    if name == "destroy_process_group":
        if group in (None, torch.distributed.group.WORLD):
            watch.leave(name)
        return run()
    size = group.size() if isinstance(group, torch.distributed.ProcessGroup) else 0
    is_of_all = group is None or size == torch.distributed.get_world_size()
    if is_of_all and not collective.is_among_some:
        watch.begin(name)
    return watch.run(name, run)


def _follow(collective: Collective, run: Callable[[], Any]) -> Any:
    if progress is None or collective.group in groups_of_fsdp:
        return run()
    if divided_updates is None or getattr(_measured, "is_inside", False):
        return _call_in_order(progress, collective, run)
    # Object collectives have no tensors, so measure the nested tensor collectives instead.
    _measured.is_inside = _measure(progress, divided_updates, collective)
    try:
        return _call_in_order(progress, collective, run)
    finally:
        _measured.is_inside = False


def _measure(progress: Progress, divided: DividedUpdates, collective: Collective) -> bool:
    """Record how much data a collective sends, and return whether it was measured."""
    size = _size_of(collective.group, progress)
    # Count point-to-point transfers once, in the sender's `isend`, on which torch builds the rest.
    if (collective.is_among_some and collective.name != ISEND) or size < 2:
        return False
    payload = payload_of(collective, size)
    if payload is None:
        return False
    place = partial(_place_text, collective.name)
    is_main = threading.current_thread() is threading.main_thread()
    if size == progress.workers and not collective.is_among_some:
        # Calls from other threads overlap with an optimizer step only by chance.
        if is_main or (payload.is_sum and internals.is_in_backward()):
            divided.note(collective.name, payload, place)
    elif (is_main or internals.is_in_backward()) and _crosses_link(collective.group, progress.comm):
        divided.note_among_some(payload)
    if collective.is_among_some:
        return True
    if volume.is_watching and _crosses_link(collective.group, progress.comm):
        volume.note(place(), payload.size_bytes, is_sum=payload.is_sum)
    return True


def _size_of(group: Any, progress: Progress) -> int:
    if group is None:
        return progress.workers
    # A worker that is not a member of the group only has a placeholder.
    return group.size() if isinstance(group, torch.distributed.ProcessGroup) else 0


def _crosses_link(group: Any, comm: Communicator) -> bool:
    """Return whether a group spans hosts. In a single-host run, every group counts as spanning."""
    if group is None or comm.host_count == 1:
        return True
    ranks = torch.distributed.get_process_group_ranks(group)
    return len({comm.peers[rank].host for rank in ranks}) > 1


def _call_in_order(progress: Progress, collective: Collective, run: Callable[[], Any]) -> Any:
    global _is_inside
    # Other threads, including the GPU's backward thread, have no fixed order relative to steps.
    is_ordered = threading.current_thread() is threading.main_thread()
    if _is_inside or not is_ordered or internals.is_in_backward():
        return run()
    _is_inside = True
    try:
        return _call(progress, collective, run)
    finally:
        _is_inside = False


def _call(progress: Progress, collective: Collective, run: Callable[[], Any]) -> Any:
    group = collective.group
    if collective.name == "destroy_process_group":
        if group is None or group is torch.distributed.group.WORLD:
            progress.leave_group()
        return run()
    if collective.name == ISEND:
        return run()  # It waits for nobody.
    place = place_of(collective.name)
    if collective.is_among_some or _size_of(group, progress) != progress.workers:
        with progress.waiting_for_some(str(place)):
            return run()
    progress.before_collective(str(place), blocks=collective.blocks)
    begun = time.perf_counter()
    if place.name == SAVE:
        # A checkpoint group may have a longer timeout than the default group, whose timeout we use.
        is_default = group in (None, torch.distributed.group.WORLD)
        with nullcontext() if is_default else progress.without_deadline(progress.comm):
            progress.wait_for_all_to_save(str(place))
    _of_all.comm = progress.comm
    try:
        returned = run() if around_all is None else around_all(collective, run)
    except UserError:
        raise
    except RuntimeError:
        # Gloo only says that a connection was closed.
        progress.explain_failure()
        raise
    finally:
        _of_all.comm = None
    # Scripts use a functional collective's result at once. `async_op` is meant to overlap.
    if collective.blocks or collective.is_functional:
        waits.note(place, time.perf_counter() - begun, is_timed=collective.blocks)
    return returned


def communicator_of_call() -> Communicator | None:
    """Return a communicator if this thread is in a tracked collective of all workers, or None."""
    return getattr(_of_all, "comm", None)


def _place_text(name: str) -> str:
    return str(place_of(name))


def line_in(frame: FrameType | None) -> str:
    """Return the `file:line` of the script or framework code in a stack, or an empty string."""
    place = _place_in(frame, "", sys.stdlib_module_names)
    return f"{place.file}:{place.line}" if frame and place.line else ""


def place_of(name: str) -> CallSite:
    """Return the source location at which the script or its framework calls `name`."""
    return _place_in(inspect.currentframe(), name)


def _place_in(innermost: FrameType | None, name: str, skipped: Collection[str] = ()) -> CallSite:
    for frame, line in walk_stack(innermost):
        module = frame.f_globals.get("__name__", "")
        if module == SAVER_MODULE:
            name = SAVE
        if not (module.startswith(_WRAPPERS) or module.partition(".")[0] in skipped):
            file = frame.f_code.co_filename.rpartition("/")[2]
            is_package = "__path__" in frame.f_globals
            if is_package or "." in module:  # A library's file has its path within the package.
                file = module.replace(".", "/") + ("/__init__.py" if is_package else ".py")
            return CallSite(name, module, file, line)
    return CallSite(name, "", "torch", 0)
