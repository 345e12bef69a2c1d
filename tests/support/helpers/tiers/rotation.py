"""Split the slow tests into shards of limited duration. Each release runs one of the shards.

Files are kept whole where possible, because their tests share fixtures whose setup time is recorded
for only one test. The backward compatibility tests (`PROMISES`) are not in any of these shards,
because every release runs all of them.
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
"""The directories and files that test the backward compatibility guarantees."""
JOBS = 3
BUDGET_SECONDS = 10 * 60
"""The maximum expected duration of a shard on `JOBS` processes."""


def is_promise(case):
    """Return whether a test ID belongs to the backward compatibility tests in `PROMISES`."""
    return any(case.startswith((f"{path}/", f"{path}::")) for path in PROMISES)


def _pieces(seconds):
    """Group the tests by xdist scope, splitting any group that exceeds the time budget."""
    by_scope = defaultdict(lambda: [{}])
    for case, its in sorted(seconds.items()):
        pieces = by_scope[durations.scope_of(case)]
        if pieces[-1] and sum(pieces[-1].values()) + its > BUDGET_SECONDS:
            pieces.append({})
        pieces[-1][case] = its
    return [piece for pieces in by_scope.values() for piece in pieces]


def _deal(pieces, number):
    """Assign each group of tests to the shortest shard, preferring shards without its scope."""
    parts, sums, scopes = [{} for _ in range(number)], [0.0] * number, defaultdict(set)
    for piece in pieces:
        taken = scopes[durations.scope_of(next(iter(piece)))]
        _, _, index = min((index in taken, sums[index], index) for index in range(number))
        parts[index] |= piece
        sums[index] += sum(piece.values())
        taken.add(index)
    return parts


def parts(cases):
    """Split test IDs into shards, each of which maps its tests to their expected durations."""
    seconds = durations.expected(case for case in cases if not is_promise(case))
    pieces = sorted(_pieces(seconds), key=lambda piece: -sum(piece.values()))
    # A single case that is longer than the budget cannot be divided.
    most = max([BUDGET_SECONDS, *(sum(piece.values()) for piece in pieces)])
    dealt = (_deal(pieces, number) for number in count(1))
    return next(
        found for found in dealt if all(durations.wall_seconds(one, JOBS) <= most for one in found)
    )


def choose(cases, number):
    """Return the test IDs in shard `number`, counting from 1 and wrapping around."""
    found = parts(cases)
    return set(found[(number - 1) % len(found)])
