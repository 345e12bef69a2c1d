"""The seconds that the cases have taken in `.venv`, with their fixtures and beside other cases.

durations.txt lists every slow case, and each other one that takes a second. A slow case that has
not been timed yet has a question mark.
"""

import re
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

FILE = Path(__file__).with_name("durations.txt")
_HEADER = "# `make durations` writes this file: a case's stage, its seconds on two cores, its id.\n"
_LEAST_SECONDS = 1.0
UNTIMED_SECONDS = 100.0
"""The least that we expect of a slow case without a time. Few of the timed ones take longer."""
SHARED_JOBS = "tests/gpu/"
"""The tests in this folder share their jobs, so they all run in one process of xdist."""
_BY_RELEASE = re.compile(r"(tests/runs/test_released_documents.py)::\w+(\[\w+)-")
"""One process would need too long for this file, whose cases only share a release's folder."""


class Row(NamedTuple):
    stage: str
    seconds: float | None


class Result(NamedTuple):
    outcome: str
    seconds: float
    why_skipped: str


def scope_of(case):
    """Return the name of all cases that one process of xdist runs together with this one."""
    if found := _BY_RELEASE.match(case):
        return "".join(found.groups())
    return SHARED_JOBS if case.startswith(SHARED_JOBS) else case.partition("::")[0]


def read():
    """Return the stored rows by their cases."""
    lines = FILE.read_text(encoding="utf-8").splitlines()[1:]
    fields = (line.split(" ", 2) for line in lines)
    return {case: Row(stage, None if time == "?" else float(time)) for stage, time, case in fields}


def expected(cases):
    """Return the seconds of these slow cases, with a cautious guess for those that have none."""
    timed = {case: row.seconds for case, row in read().items() if row.seconds is not None}
    guesses = defaultdict(lambda: UNTIMED_SECONDS)
    for case, seconds in timed.items():
        test = case.partition("[")[0]
        guesses[test] = max(guesses[test], seconds)
    return {case: timed.get(case, guesses[case.partition("[")[0]]) for case in cases}


def by_scope(seconds):
    """Return the sums of these cases' seconds for each scope."""
    sums = defaultdict(float)
    for case, its in seconds.items():
        sums[scope_of(case)] += its
    return sums


def wall_seconds(seconds, jobs):
    """Return how long these cases should take in so many processes, the longest scopes first."""
    ends = [0.0] * jobs
    for its in sorted(by_scope(seconds).values(), reverse=True):
        ends[ends.index(min(ends))] += its
    return max(ends)


def results_in(report):
    """Return the results by their cases, from a file that `pytest --junitxml` has written."""
    results = {}
    # A case that Ctrl-C has interrupted has no name, and no result.
    for case in ElementTree.parse(report).iterfind(".//testcase[@name]"):
        tags = {child.tag for child in case}
        outcome = "skipped" if "skipped" in tags else "passed"
        outcome = "failed" if tags & {"failure", "error"} else outcome
        path = re.sub(r"(/test_\w+)/?(\w*)$", r"\1.py::\2", case.get("classname").replace(".", "/"))
        name = f"{path.removesuffix('::')}::{case.get('name')}"
        reason = "".join(child.get("message", "") for child in case.iter("skipped"))
        results[name] = Result(outcome, float(case.get("time")), reason)
    return results


def store(stages, results):
    """Write the new results, and keep the stored seconds of the other cases that still exist.

    Args:
        stages: the stage of each of today's cases.
    """
    seconds = {case: row.seconds for case, row in read().items()}
    for case, one in results.items():
        # A machine that skips a case says nothing about its time on one that runs it.
        if one.outcome == "passed" or (one.outcome == "skipped" and seconds.get(case) is None):
            seconds[case] = one.seconds
    lines = [
        f"{stage} {'?' if seconds.get(case) is None else format(seconds[case], '.1f')} {case}\n"
        for case, stage in sorted(stages.items())
        if stage in ("test-slow", "test-quiet") or (seconds.get(case) or 0) >= _LEAST_SECONDS
    ]
    FILE.write_text(_HEADER + "".join(lines), encoding="utf-8")
