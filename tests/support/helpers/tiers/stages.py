"""The stages of `make test-all`, and the shards of `make test-release`."""

from pathlib import Path
from typing import NamedTuple

from tiers import durations

ROOT = Path(__file__).parents[4]
SELECTIONS = {
    "test": "not slow and not extended",
    "test-rest": "not slow and extended",
    "test-quiet": "slow and quiet",
    "test-slow": "slow and not quiet",
}
"""The marks by which the Makefile divides the cases of `.venv`."""
SLOW_JOBS = 3
MOST_SECONDS = 30 * 60
"""No shard should take longer."""
_PLANNED_SECONDS = 15 * 60
"""Untimed cases and a noisy machine need the rest of that limit."""
_WHEEL_PYTHONS = ("3.10", "3.11", "3.12", "3.13")


class Stage(NamedTuple):
    name: str
    words: tuple[str, ...]
    """The arguments of make."""
    paths: tuple[str, ...] = ("tests",)
    """The files and folders that have its tests."""


def _target(name, *paths):
    return Stage(name, (name,), paths or ("tests",))


def _of_ci_and_quiet():
    main_cases = Stage("test-cuda", ("test-cuda", "CASES=not slow"))
    return [
        _target("test"),
        _target("test-rest"),
        main_cases,
        _target("test-quiet"),
    ]


def of_all(rotation):
    """Return the stages of `make test-all`."""
    return [*_of_ci_and_quiet(), Stage("test-slow", ("test-slow", f"ROTATION={rotation}"))]


def slow_files():
    """Return lists of test files that together are all but Slurm's, each for one shard."""
    seconds = durations.by_scope(durations.expected("test-slow"))
    files = sorted(path.relative_to(ROOT).as_posix() for path in ROOT.glob("tests/**/test_*.py"))
    shards, planned = [[]], 0.0
    for scope in dict.fromkeys(map(durations.scope_of, files)):
        # pytest would collect a file of these folders if it were named.
        if scope.startswith(("tests/cluster/", "tests/cuda/")):
            continue
        if planned and planned + seconds[scope] > SLOW_JOBS * _PLANNED_SECONDS:
            shards.append([])
            planned = 0.0
        shards[-1].append(scope)
        planned += seconds[scope]
    return shards


def of_release():
    """Return the shards of `make test-release`."""
    shards = _of_ci_and_quiet()
    for number, files in enumerate(slow_files(), start=1):
        words = "test-slow", f"FILES={' '.join(files)}"
        shards.append(Stage(f"test-slow-{number}", words, tuple(files)))
    shards.append(_target("test-slurm", "tests/cluster"))
    # Each file on emulated hosts takes minutes.
    on_hosts = sorted((ROOT / "tests/cuda/hosts").glob("test_*.py"))
    halves = [[path.relative_to(ROOT).as_posix() for path in on_hosts[n::2]] for n in range(2)]
    for number, files in enumerate(halves, start=1):
        words = "test-cuda", "CASES=slow", f"TESTS={' '.join(files)}"
        shards.append(Stage(f"test-cuda-slow-{number}", words, tuple(files)))
    words = "test-cuda", "CASES=slow", "WITHOUT=tests/cuda/hosts"
    shards.append(Stage("test-cuda-slow-3", words))
    for wanted in sorted(ROOT.glob("tests/support/programs/requirements/*.txt")):
        words = "test-programs", f"PROGRAMS={wanted.stem}"
        paths = ("tests/netlab/test_programs.py",)
        shards.append(Stage(f"test-programs-{wanted.stem}", words, paths))
    shards += [_target("test-lowest"), _target("test-newest")]
    for version in _WHEEL_PYTHONS:
        shards.append(Stage(f"test-wheels-{version}", ("test-wheels", f"VERSIONS={version}"), ()))
    return shards
