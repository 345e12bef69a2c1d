"""A pytest plugin that stops hung tests, so that subprocesses do not need individual timeouts.

When pytest-timeout's limit expires, the plugin kills the processes that the test started. The test
then usually fails and shows their output. If the test is still blocked, pytest-timeout interrupts
it repeatedly until it ends.
"""

import signal
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import psutil
import pytest
import pytest_timeout

_AGAIN_SECONDS = 20.0
_MOST_HANGS = 2
"""A pytest process stops after this many hung tests, to stay within CI's time limit."""


@dataclass
class _Watch:
    settings: Any
    earlier_pids: set[int]
    has_hung: bool = False


_WATCH, _HANGS = pytest.StashKey[_Watch](), pytest.StashKey[int]()


def pytest_collection_modifyitems(config, items):
    """Set each test's timeout, doubled for slow tests. Markers can only extend or disable it."""
    usual = pytest_timeout.get_env_settings(config).timeout
    for item in items if usual else ():
        least = usual * (2 if item.get_closest_marker("slow") else 1)
        own = item.get_closest_marker("timeout")
        if own is None or 0 < own.args[0] < least:
            item.add_marker(pytest.mark.timeout(least), append=False)


def _kill_children(besides):
    for child in psutil.Process().children():
        with suppress(psutil.Error):
            for process in () if child.pid in besides else [child, *child.children(recursive=True)]:
                with suppress(psutil.Error):
                    process.kill()


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(item, settings):
    result = yield
    if not signal.getitimer(signal.ITIMER_REAL)[0]:
        return result  # pytest-timeout uses a thread, which ends the whole process.
    watch = item.stash.setdefault(_WATCH, _Watch(settings, set(psutil.pids())))
    interrupt = signal.getsignal(signal.SIGALRM)

    def on_alarm(number, frame):
        if pytest_timeout.is_debugging():
            return
        had_hung, watch.has_hung = watch.has_hung, True
        _kill_children(watch.earlier_pids)
        if had_hung:
            interrupt(number, frame)

    signal.signal(signal.SIGALRM, on_alarm)
    again = min(settings.timeout, _AGAIN_SECONDS)
    signal.setitimer(signal.ITIMER_REAL, again if watch.has_hung else settings.timeout, again)
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item):
    """Fail a test that has hung, even if it expected its processes to be killed."""
    if (watch := item.stash.get(_WATCH, None)) is None:
        return (yield)
    # pytest-timeout stops its timer when a test fails, but the fixtures may still wait.
    if not signal.getitimer(signal.ITIMER_REAL)[0]:
        item.config.hook.pytest_timeout_set_timer(item=item, settings=watch.settings)
    try:
        return (yield)
    finally:
        del item.stash[_WATCH]
        if watch.has_hung:
            item.config.stash[_HANGS] = hangs = item.config.stash.get(_HANGS, 0) + 1
            if hangs >= _MOST_HANGS:
                item.session.shouldfail = f"{hangs} tests have hung"
            pytest.fail(
                f"it has hung, so its processes were killed after {watch.settings.timeout:g} s"
            )
