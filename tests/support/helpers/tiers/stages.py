"""Define the stages of `make test-release` and the shards that make up the full test suite."""

from pathlib import Path
from typing import NamedTuple

from tiers import rotation

ROOT = Path(__file__).parents[4]
SELECTIONS = {
    "test": "not slow and not extended",
    "test-rest": "not slow and extended",
    "test-quiet": "slow and quiet",
    "test-slow": "slow and not quiet",
}
"""The pytest marker expression that each Makefile target selects."""
_CUDA_HOSTS = "tests/cuda/hosts"
_WHEEL_PYTHONS = ("3.10", "3.11", "3.12", "3.13")
_MAIN_PROGRAMS = "PROGRAMS=trl hydra", "KEYWORDS=different_samples and not torchrun"
"""One run of the Trainer, and one of Lightning."""
_FURTHER_HOSTS = [
    f"tests/drop_in/qsgd/test_scripts.py::{test}"
    for test in ("test_drawn", "test_habits_keep_their_meaning[abab]", "test_habits_through")
]
"""A release skips these tests on the newest torch, because they would all run in one process."""


class Stage(NamedTuple):
    name: str
    words: tuple[str, ...]
    """The arguments of make."""


def _target(name, *variables):
    return Stage(name, (name, *variables))


def _of_ci_and_promises():
    return [
        _target("test"),
        _target("test-rest"),
        _target("test-cuda", "CASES=not slow"),
        # The stages above have run their other cases.
        Stage("test-promises", ("test-slow", f"FILES={' '.join(rotation.PROMISES)}")),
    ]


def of_release(number):
    """Return the stages of `make test-release`, including shard `number` of the slow tests."""
    return [
        *_of_ci_and_promises(),
        _target("test-newest", f"WITHOUT={' '.join(_FURTHER_HOSTS)}"),
        _target("test-wheels"),
        _target("test-programs", *_MAIN_PROGRAMS),
        _target("test-slow", f"ROTATION={number}"),
    ]


def shards(parts):
    """Return all shards of the test suite, with the slow tests split into `parts` shards."""
    found = [_target("test-patches"), _target("test-newest"), *_of_ci_and_promises()]
    found += [Stage(f"test-slow-{n}", ("test-slow", f"ROTATION={n}")) for n in range(1, parts + 1)]
    found += [_target("test-quiet"), _target("test-slurm"), _target("test-lowest")]
    # Each file on emulated hosts takes minutes.
    on_hosts = sorted(path.relative_to(ROOT) for path in (ROOT / _CUDA_HOSTS).glob("test_*.py"))
    choices = [f"TESTS={' '.join(map(str, on_hosts[n::2]))}" for n in range(2)]
    for number, choice in enumerate([*choices, f"WITHOUT={_CUDA_HOSTS}"], start=1):
        found.append(Stage(f"test-cuda-slow-{number}", ("test-cuda", "CASES=slow", choice)))
    for wanted in sorted(ROOT.glob("tests/support/programs/requirements/*.txt")):
        words = "test-programs", f"PROGRAMS={wanted.stem}"
        found.append(Stage(f"test-programs-{wanted.stem}", words))
    for version in _WHEEL_PYTHONS:
        found.append(Stage(f"test-wheels-{version}", ("test-wheels", f"VERSIONS={version}")))
    return found
