"""Print where the tests spent their time: `slowest.py REPORT...`.

Each report comes from `pytest --junitxml`. A test's time includes its setup and teardown. Tests run
in parallel, so their times add up to more than the duration of the run.
"""

import sys
from collections import Counter
from collections.abc import Iterable
from xml.etree import ElementTree

COUNT = 20


def summary(reports: Iterable[str]) -> str:
    """Return tables of the slowest directories and the slowest tests."""
    directories: Counter[str] = Counter()
    tests: Counter[str] = Counter()
    for report in reports:
        for case in ElementTree.parse(report).iter("testcase"):
            file, seconds = case.get("file", ""), float(case.get("time", 0))
            directories["/".join(file.split("/")[:2])] += seconds
            tests[f"{file}::{case.get('name')}"] += seconds
    lines = []
    for title, times in (("directories", directories), ("tests", tests)):
        lines += ["", f"The {COUNT} slowest {title} (seconds)"]
        lines += [f"{seconds:6.0f}  {name}" for name, seconds in times.most_common(COUNT)]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    sys.stdout.write(summary(sys.argv[1:]))
