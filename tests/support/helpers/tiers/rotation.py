"""The parts of the slow cases: a release runs one of them, and each is a shard.

A part has whole files where it can, because the cases of a file share fixtures, whose time is
stored with only one of them. The tests of the two promises are in no part: a release runs them all.
"""

from collections import defaultdict
from itertools import count

from tiers import durations

PROMISES = (
    *("tests/compat", "tests/formats", "tests/surface"),
    "tests/runs/test_old_loops.py",
    "tests/runs/test_released_documents.py",
    "tests/runs/test_stored.py",
    "tests/runs/test_stored_ddp_script.py",
    "tests/runs/test_stored_loops.py",
    "tests/ssh/sync/test_siblings.py",
    "tests/ssh/test_released_mirror.py",
)
"""The folders and files that test the two promises."""
JOBS = 3
BUDGET_SECONDS = 10 * 60
"""What the stored durations may add up to for a part, in `JOBS` processes."""


def is_promise(case):
    """Return whether this id of pytest is in `PROMISES`."""
    return any(case.startswith((f"{path}/", f"{path}::")) for path in PROMISES)


def _pieces(seconds):
    """Return each scope's cases with their seconds, cut where they would exceed the budget."""
    by_scope = defaultdict(lambda: [{}])
    for case, its in sorted(seconds.items()):
        pieces = by_scope[durations.scope_of(case)]
        if pieces[-1] and sum(pieces[-1].values()) + its > BUDGET_SECONDS:
            pieces.append({})
        pieces[-1][case] = its
    return [piece for pieces in by_scope.values() for piece in pieces]


def _deal(pieces, number):
    """Give each piece to the shortest of so many parts, if possible to one without its scope."""
    parts, sums, scopes = [{} for _ in range(number)], [0.0] * number, defaultdict(set)
    for piece in pieces:
        taken = scopes[durations.scope_of(next(iter(piece)))]
        _, _, index = min((index in taken, sums[index], index) for index in range(number))
        parts[index] |= piece
        sums[index] += sum(piece.values())
        taken.add(index)
    return parts


def parts(cases):
    """Divide these ids of pytest, and return the expected seconds of each part's cases."""
    seconds = durations.expected(case for case in cases if not is_promise(case))
    pieces = sorted(_pieces(seconds), key=lambda piece: -sum(piece.values()))
    # A single case that is longer than the budget cannot be divided.
    most = max([BUDGET_SECONDS, *(sum(piece.values()) for piece in pieces)])
    dealt = (_deal(pieces, number) for number in count(1))
    return next(
        found for found in dealt if all(durations.wall_seconds(one, JOBS) <= most for one in found)
    )


def choose(cases, number):
    """Return one part of these ids. Consecutive numbers take the parts in turn, from 1 on."""
    found = parts(cases)
    return set(found[(number - 1) % len(found)])
