"""Run every test that needs no GPU, in stages: `stages.py FOLDER [STAGE...]`.

Without stage names, this runs the stages that have not passed on the current commit, so the same
command resumes an interrupted run. FOLDER keeps each stage's latest result and pytest's report.
"""

import json
import os
import shlex
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from xml.etree import ElementTree

ROOT = Path(__file__).parents[3]
_PROGRAMS = sorted(file.stem for file in ROOT.glob("tests/support/programs/requirements/*.txt"))
STAGES = {
    "test": "test",
    "extended": "test-cpu MARKS='extended and not slow'",
    "slow-netlab": "test-cpu MARKS=slow TESTS=tests/netlab",
    "slow-drop-in": "test-cpu MARKS=slow TESTS=tests/drop_in",
    "slow-others": "test-cpu MARKS=slow TESTS='--ignore=tests/netlab --ignore=tests/drop_in'",
    "quiet": "test-quiet",
    "cuda": "test-cuda MARKS='not slow'",
    "cuda-slow-hosts": "test-cuda MARKS=slow TESTS=tests/cuda/hosts",
    "cuda-slow-others": "test-cuda MARKS=slow TESTS=--ignore=tests/cuda/hosts",
    "programs-trl": "test-programs PROGRAMS=trl",
    "programs-others": f"test-programs PROGRAMS='{' '.join(sorted({*_PROGRAMS} - {'trl'}))}'",
    "slurm": "test-slurm",
    # The stages above run each test once. `patches` repeats some of those tests.
    "patches": "test-patches",
    "wheels": "wheels",
}
"""The arguments of make for each stage. .github/workflows/weekly.yml lists the same names."""
_NARROWING = ("PYTEST_ADDOPTS", "MAKEFLAGS", "MFLAGS", "MAKELEVEL")
"""If one of these environment variables reached a stage, it could silently omit tests."""
_COLUMNS = ("result", "passed", "failed", "skipped", "min:s", "commit")


def say(text):
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def current_commit(root):
    command = "git", "describe", "--always", "--dirty", "--abbrev=8", "--exclude=*"
    return subprocess.check_output(command, cwd=root, text=True).strip()


def count_outcomes(report):
    """Count the passed, failed and skipped cases in a `pytest --junitxml` report."""
    outcomes = {}
    for case in ElementTree.parse(report).iter("testcase"):
        tags = {child.tag for child in case}
        outcome = "skipped" if "skipped" in tags else "passed"
        # A case that also fails in its teardown has two entries.
        name = case.get("classname"), case.get("name")
        outcomes[name] = "failed" if tags & {"failure", "error"} else outcome
    return Counter(outcomes.values())


def run_stage(name, folder, root):
    """Run one stage and return its row of the summary."""
    report = folder / f"{name}.xml"
    report.unlink(missing_ok=True)
    variables = {key: value for key, value in os.environ.items() if key not in _NARROWING}
    variables["TESTS_FORBID_SKIPS"] = "1"
    commit, begun = current_commit(root), time.monotonic()
    command = ["make", *shlex.split(STAGES[name]), f"REPORT={report}"]
    with subprocess.Popen(command, cwd=root, env=variables, start_new_session=True) as make:
        try:
            code = make.wait()
        except KeyboardInterrupt:
            # Stop all of the stage's processes, which would otherwise outlive this command.
            with suppress(ProcessLookupError):
                os.killpg(make.pid, signal.SIGINT)
            make.wait()
            raise
    duration = "{}:{:02}".format(*divmod(round(time.monotonic() - begun), 60))
    row = {"result": "FAILED" if code else "passed", "min:s": duration, "commit": commit}
    if report.exists():
        counts = count_outcomes(report)
        row |= {outcome: counts[outcome] for outcome in ("passed", "failed", "skipped")}
    return row


def stored_row(name, folder):
    file = folder / f"{name}.json"
    return json.loads(file.read_text()) if file.exists() else {"result": "not run"}


def has_passed(row, commit):
    # Uncommitted changes may have changed since the stage ran.
    return (row["result"], row.get("commit")) == ("passed", commit) and "dirty" not in commit


def print_summary(folder):
    rows = [("stage", *_COLUMNS)]
    for name in STAGES:
        row = stored_row(name, folder)
        rows.append((name, *(row.get(column, "") for column in _COLUMNS)))
    for row in rows:
        say("{:17} {:8} {:>6} {:>6} {:>7} {:>6}  {}".format(*row).rstrip())


def main(folder, *names, root=ROOT):
    """Run the stages, print the latest result of every stage, and return the exit code."""
    if unknown := [name for name in names if name not in STAGES]:
        say(f"error: there is no stage {unknown[0]}. Choose from: {' '.join(STAGES)}")
        return 2
    folder = Path(folder).expanduser().absolute()
    folder.mkdir(parents=True, exist_ok=True)
    commit = current_commit(root)
    names = names or [name for name in STAGES if not has_passed(stored_row(name, folder), commit)]
    try:
        for number, name in enumerate(names, start=1):
            say(f"== {name} ({number} of {len(names)}): make {STAGES[name]}")
            (result := folder / f"{name}.json").unlink(missing_ok=True)
            result.write_text(json.dumps(run_stage(name, folder, root)))
    except KeyboardInterrupt:
        say(f"Interrupted. To resume, pass STAGES='{' '.join(names[number - 1 :])}'.")
        return 130
    finally:
        print_summary(folder)
    return int(any(stored_row(name, folder)["result"] != "passed" for name in names))


if __name__ == "__main__":
    for stop in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(stop, signal.default_int_handler)
    sys.exit(main(*sys.argv[1:]))
