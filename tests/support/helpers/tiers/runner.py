"""Run stages one after the other: `python -m tiers.runner all|release|durations FOLDER`.

FOLDER keeps pytest's reports and the stamps. A stage that fails does not hide the later ones.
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

from tiers import durations, rotation, stages, stamps

_NARROWING = ("ROTATION", "FILES", "TESTS", "CASES", "WITHOUT", "PROGRAMS", "VERSIONS", "WHICH")
"""With one of these variables left in the user's shell, a stage would silently omit cases."""
_ALSO_UNSET = ("PYTEST_ADDOPTS", "MAKEFLAGS", "MFLAGS", "MAKELEVEL", "RESULTS")
_INTERRUPTED = 130


class Row(NamedTuple):
    result: str = "not run"
    seconds: float | None = None
    passed: int | str = ""
    failed: int | str = ""
    skipped: int | str = ""
    reasons: Sequence[str] = ()
    """Why each of those cases was skipped."""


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


def _make_once(stage, folder, root):
    file, today = folder / f"{stage.name}.json", stamps.digest(root, stage)
    if stored := stamps.read(file, today):
        return Row(*stored)._replace(result="passed before")
    row = _make(stage, folder, root)
    if row.result != "passed":
        return row
    if stamps.digest(root, stage) != today:
        return row._replace(result="FILES CHANGED")
    stamps.write(file, today, row)
    return row


def _table(rows):
    lines = [("stage", "result", "min:s", "passed", "failed", "skipped")]
    lines += [(name, row.result, _time(row.seconds), *row[2:5]) for name, row in rows.items()]
    lines += [("total", "", _time(sum(row.seconds or 0 for row in rows.values())), "", "", "")]
    layout = f"{{:{max(len(line[0]) for line in lines)}}}  {{:13}} {{:>7}} {{:>7}} {{:>7}} {{:>7}}"
    return "\n".join(layout.format(*line).rstrip() for line in lines)


def run(chosen, folder, *, has_stamps, root=stages.ROOT):
    """Run the stages, print their table, and return the exit code."""
    folder.mkdir(parents=True, exist_ok=True)
    rows, code = dict.fromkeys((stage.name for stage in chosen), Row()), 0
    try:
        for number, stage in enumerate(chosen, start=1):
            say(f"== {stage.name} ({number} of {len(chosen)})")
            rows[stage.name] = Row("interrupted")
            rows[stage.name] = row = (_make_once if has_stamps else _make)(stage, folder, root)
            say(f"== {stage.name}: {row.result}, {_time(row.seconds)}")
            code = code or int(not row.result.startswith("passed"))
    except KeyboardInterrupt:
        code = _INTERRUPTED
    say("")
    for reason, count in Counter(r for row in rows.values() for r in row.reasons).most_common():
        say(f"skipped {count}: {reason}")
    for name, row in rows.items():
        if has_stamps and (row.seconds or 0) > stages.MOST_SECONDS:
            say(f"warning: {name} is too long for a shard: run `make durations`, or divide it")
    for stage in (stage for stage in chosen if rows[stage.name].result == "FAILED"):
        say(f"{shlex.join(['make', *stage.words])} repeats {stage.name}; its report is in {folder}")
    if code and has_stamps:
        say("Repeat the command to go on with the shards that have not passed.")
    say(_table(rows))
    return code


def _rotation():
    given = os.environ.get("ROTATION", "")
    if given and not given.isdecimal():
        say(f"error: ROTATION is {given!r}: expected a whole number, such as 7")
        sys.exit(2)
    command = ["git", "rev-list", "--count", "HEAD"]
    return int(given or subprocess.run(command, capture_output=True, check=False).stdout or 0)


def _store_durations(folder):
    cases, results = {}, {}
    for stage, marks in stages.SELECTIONS.items():
        command = [sys.executable, "-m", "pytest", "--collect-only", "-m", marks]
        listed = subprocess.check_output([*command, "--ignore=tests/cluster"], text=True)
        cases |= {line: stage for line in listed.splitlines() if line.startswith("tests/")}
    reports = [*folder.glob("test.xml"), *folder.glob("test-[rq]*.xml"), *folder.glob("test-slow*")]
    for report in sorted(reports, key=os.path.getmtime):
        results |= durations.results_in(report) if report.suffix == ".xml" else {}
    durations.store(cases, results)
    seconds = durations.expected("test-slow")

    def expected(chosen):
        return durations.wall_seconds({case: seconds[case] for case in chosen}, stages.SLOW_JOBS)

    choices = [expected(rotation.choose(seconds, n)) for n in range(6 * rotation.PARTS)]
    say(f"expected for the slow stage of test-all: {_time(min(choices))} to {_time(max(choices))}")
    for number, files in enumerate(stages.slow_files(), start=1):
        its = expected(case for case in seconds if durations.scope_of(case) in files)
        say(f"expected for test-slow-{number}: {_time(its)}")


def main(command, folder):
    """Return the exit code."""
    os.chdir(stages.ROOT)
    folder = Path(folder).expanduser().absolute()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    if command == "durations":
        _store_durations(folder)
        return 0
    if command == "release":
        # A machine that cannot emulate hosts must not pass by skipping their tests.
        os.environ["TESTS_NEED_HOSTS"] = "1"
        return run(stages.of_release(), folder, has_stamps=True)
    number = _rotation()
    say(hint := f"`make test-all ROTATION={number}` repeats this choice of slow tests.")
    code = run(stages.of_all(number), folder, has_stamps=False)
    say(hint)
    return code


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
