"""The slow cases that `make test-all` runs; each number gives another choice.

Each slow test of the main command gets one of its cases, and so does one in `PARTS` of the others.
Consecutive numbers take the parts and the cases in turn, so every case comes up.
"""

from collections import defaultdict
from zlib import crc32

MAIN_COMMAND = ("tests/netlab/", "tests/ssh/", "tests/unchanged/")
PARTS = 8


def choose(cases, number):
    """Return the chosen ones among these ids of pytest."""
    by_test = defaultdict(list)
    for case in cases:
        by_test[case.partition("[")[0]].append(case)
    chosen = set()
    for test, its in by_test.items():
        # The offset mixes the tests' first cases, which are often the cheap ones, with the others.
        offset = crc32(test.encode())
        turn, rest = divmod(number + offset, 1 if test.startswith(MAIN_COMMAND) else PARTS)
        if not rest:
            chosen.add(sorted(its)[turn % len(its)])
    return chosen
