"""Record and estimate test durations, which are used to split the slow tests into shards.

durations.txt lists every slow test case and every other case that takes at least a second. The
times include fixtures and are measured in `.venv` during parallel runs. A question mark means that
a slow case has not been timed yet.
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
"""The minimum estimate for a slow test that has not been timed. Few timed tests take longer."""
SHARED_JOBS = "tests/gpu/"
"""The tests in this folder share their jobs, so they all run in one process of xdist."""
_BY_RELEASE = re.compile(r"(tests/runs/test_released_documents.py)::\w+(\[\w+)-")
"""This file is too slow for one process, so its cases are grouped by release."""


class Row(NamedTuple):
    stage: str
    seconds: float | None


class Result(NamedTuple):
    outcome: str
    seconds: float
    why_skipped: str


def scope_of(case):
    """Return the name of the group of tests that run in the same xdist process as `case`."""
    if found := _BY_RELEASE.match(case):
        return "".join(found.groups())
    return SHARED_JOBS if case.startswith(SHARED_JOBS) else case.partition("::")[0]


def read():
    """Return the rows of durations.txt, keyed by test ID."""
    lines = FILE.read_text(encoding="utf-8").splitlines()[1:]
    fields = (line.split(" ", 2) for line in lines)
    return {case: Row(stage, None if time == "?" else float(time)) for stage, time, case in fields}


def expected(cases):
    """Return the expected duration of each slow test, with a high estimate for untimed tests."""
    timed = {case: row.seconds for case, row in read().items() if row.seconds is not None}
    guesses = defaultdict(lambda: UNTIMED_SECONDS)
    for case, seconds in timed.items():
        test = case.partition("[")[0]
        guesses[test] = max(guesses[test], seconds)
    return {case: timed.get(case, guesses[case.partition("[")[0]]) for case in cases}


def by_scope(seconds):
    """Return the total duration of each group of tests that share an xdist process."""
    sums = defaultdict(float)
    for case, its in seconds.items():
        sums[scope_of(case)] += its
    return sums


def wall_seconds(seconds, jobs):
    """Estimate the wall-clock time of the tests on `jobs` processes, longest groups first."""
    ends = [0.0] * jobs
    for its in sorted(by_scope(seconds).values(), reverse=True):
        ends[ends.index(min(ends))] += its
    return max(ends)


def results_in(report):
    """Parse a `pytest --junitxml` report and return the results, keyed by test ID."""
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
    """Update durations.txt with new results, keeping the times of other tests that still exist.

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
