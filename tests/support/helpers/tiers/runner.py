"""Run test stages in sequence: `python -m tiers.runner release|shards|list|durations FOLDER`.

FOLDER keeps pytest's reports. A stage that fails does not hide the later ones.
"""

import os
import shlex
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tiers import durations, rotation, stages

_NARROWING = (
    *("ROTATION", "FILES", "TESTS", "CASES", "KEYWORDS"),
    *("WITHOUT", "PROGRAMS", "VERSIONS", "WHICH"),
)
"""With one of these variables left in the user's shell, a stage would silently omit cases."""
_ALSO_UNSET = ("PYTEST_ADDOPTS", "MAKEFLAGS", "MFLAGS", "MAKELEVEL", "RESULTS", "SHARDS")
_INTERRUPTED = 130


class Row(NamedTuple):
    result: str = "not run"
    seconds: float | None = None
    passed: int | str = ""
    failed: int | str = ""
    skipped: int | str = ""
    reasons: Sequence[str] = ()
    """The reason for each skipped test."""


def say(text):
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def _time(seconds):
    return "" if seconds is None else "{}:{:02}".format(*divmod(round(seconds), 60))


def _make(stage, folder, root):
    report = folder / f"{stage.name}.xml"
    report.unlink(missing_ok=True)
    variables = {k: v for k, v in os.environ.items() if k not in (*_NARROWING, *_ALSO_UNSET)}
    begun = time.monotonic()
    command = ["make", *stage.words, f"REPORT={report}"]
    with subprocess.Popen(command, cwd=root, env=variables, start_new_session=True) as make:
        try:
            code = make.wait()
        except KeyboardInterrupt:
            # This is Ctrl-C for the whole stage, which must not go on beside the next command.
            with suppress(ProcessLookupError):
                os.killpg(make.pid, signal.SIGINT)
            make.wait()
            raise
    row = Row("FAILED" if code else "passed", time.monotonic() - begun)
    if not report.exists():
        return row
    results = durations.results_in(report).values()
    counts = Counter(one.outcome for one in results)
    row = row._replace(reasons=[one.why_skipped for one in results if one.why_skipped])
    row = row._replace(**{outcome: counts[outcome] for outcome in ("passed", "failed", "skipped")})
    # All its cases were skipped, so this machine lacks something.
    return row if row.passed else row._replace(result="FAILED")


def _table(rows):
    lines = [("stage", "result", "min:s", "passed", "failed", "skipped")]
    lines += [(name, row.result, _time(row.seconds), *row[2:5]) for name, row in rows.items()]
    lines += [("total", "", _time(sum(row.seconds or 0 for row in rows.values())), "", "", "")]
    layout = f"{{:{max(len(line[0]) for line in lines)}}}  {{:11}} {{:>7}} {{:>7}} {{:>7}} {{:>7}}"
    return "\n".join(layout.format(*line).rstrip() for line in lines)


def run(chosen, folder, root=stages.ROOT):
    """Run the stages, print a summary, and return the exit code and the unsuccessful stages."""
    folder.mkdir(parents=True, exist_ok=True)
    rows, code = dict.fromkeys((stage.name for stage in chosen), Row()), 0
    try:
        for number, stage in enumerate(chosen, start=1):
            say(f"== {stage.name} ({number} of {len(chosen)})")
            rows[stage.name] = Row("interrupted")
            rows[stage.name] = row = _make(stage, folder, root)
            say(f"== {stage.name}: {row.result}, {_time(row.seconds)}")
            code = code or int(row.result != "passed")
    except KeyboardInterrupt:
        code = _INTERRUPTED
    say("")
    for reason, count in Counter(r for row in rows.values() for r in row.reasons).most_common():
        say(f"skipped {count}: {reason}")
    for stage in (stage for stage in chosen if rows[stage.name].result == "FAILED"):
        say(f"{shlex.join(['make', *stage.words])} repeats {stage.name}; its report is in {folder}")
    say(_table(rows))
    return code, [name for name, row in rows.items() if row.result != "passed"]


def _refuse(reason):
    say(f"error: {reason}")
    sys.exit(2)


def collect(marks):
    """Return the IDs of the tests that match a pytest marker expression, except the Slurm tests."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "--ignore=tests/cluster"]
    variables = {k: v for k, v in os.environ.items() if k not in _ALSO_UNSET}
    done = subprocess.run(
        [*command, "-m", marks], cwd=stages.ROOT, env=variables, stdout=subprocess.PIPE, text=True
    )
    if done.returncode:
        _refuse(f"the tests cannot be collected:\n{done.stdout}")
    return [line for line in done.stdout.splitlines() if line.startswith("tests/")]


def _shards():
    return stages.shards(len(rotation.parts(collect(stages.SELECTIONS["test-slow"]))))


def run_shards(shards, folder, root=stages.ROOT):
    """Run the shards listed in $SHARDS (all by default) and return the exit code."""
    by_name = {shard.name: shard for shard in shards}
    names = dict.fromkeys(os.environ.get("SHARDS", "").split() or by_name)
    if unknown := [name for name in names if name not in by_name]:
        _refuse(f"SHARDS has {', '.join(unknown)}: expected some of {' '.join(by_name)}")
    code, left = run([by_name[name] for name in names], folder, root)
    if left:
        say(f"make test-shards SHARDS='{' '.join(left)}' runs those that have not passed.")
    return code


def _run_release(folder):
    given = os.environ.get("ROTATION", "")
    if given and not given.isdecimal():
        _refuse(f"ROTATION is {given!r}: expected a whole number, such as 7")
    command = ["git", "rev-list", "--count", "HEAD"]
    number = int(given or subprocess.run(command, capture_output=True, check=False).stdout or 0)
    say(hint := f"make test-release ROTATION={number} repeats this part of the slow tests.")
    code, _ = run(stages.of_release(number), folder)
    say(hint)
    return code


def _store_durations(folder):
    found = {stage: collect(marks) for stage, marks in stages.SELECTIONS.items()}
    names = [*stages.SELECTIONS, "test-promises", "test-slow-*"]
    reports = [report for name in names for report in folder.glob(f"{name}.xml")]
    results = {}
    for report in sorted(reports, key=os.path.getmtime):
        results |= durations.results_in(report)
    durations.store({case: stage for stage, cases in found.items() for case in cases}, results)
    plan = {"test-promises": durations.expected(filter(rotation.is_promise, found["test-slow"]))}
    for number, part in enumerate(rotation.parts(found["test-slow"]), start=1):
        plan[f"test-slow-{number}"] = part
    for name, seconds in plan.items():
        say(f"calculated for {name}: {_time(durations.wall_seconds(seconds, rotation.JOBS))}")


def main(command, folder):
    """Run a subcommand and return its exit code."""
    os.chdir(stages.ROOT)
    folder = Path(folder).expanduser().absolute()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    # A machine that cannot emulate hosts must not pass by skipping their tests.
    os.environ["TESTS_NEED_HOSTS"] = "1"
    if command == "release":
        return _run_release(folder)
    if command == "shards":
        return run_shards(_shards(), folder)
    if command == "list":
        say("\n".join(shard.name for shard in _shards()))
    else:
        _store_durations(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
