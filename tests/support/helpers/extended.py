"""Which tests `make test` leaves to `make test-rest`, so that it ends in five minutes on two cores.

They get the mark `extended` from here, so a new test needs none. A path in these lists names a
folder, a file, a test or one of its cases.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

import pytest

MAIN_USES = {
    "arignote train": "tests/runs/test_train.py::test_main_job[openmpi]",
    "recovery": "tests/runs/test_snapshots.py::test_it_is_killed_within_two_epochs[2-accumulates]",
    "attach, and DDP under trickle": (
        "tests/ddp/test_trickle.py::test_a_script_under_torchrun_has_the_bits_of_attach"
    ),
    "DDP under qsgd": "tests/qsgd/test_scripts.py::test_fixed_bits_repeat_and_get_one_line",
    "FSDP": "tests/fsdp/test_cases.py::test_the_start_and_one_drawn_script",
    "a framework": "tests/runs/test_accelerate.py::test_each_worker_learns_from_the_other",
}
"""The only whole runs of `make test`."""
WHOLE_RUNS = {"cli", "mpi_cli", "gpus", "simulated", "netlab_anywhere", "train", "unpacked"}
"""The fixtures by which a test makes whole runs."""
COSTLY = (
    *("tests/netlab", "tests/cluster", "tests/gpu", "tests/habits", "tests/data/loading"),
    # These start processes through functions of their own.
    *("tests/comm/test_shared_memory.py", "tests/launch/test_supervise.py"),
    *("tests/repository/test_warm_start.py", "tests/runs/test_spawn.py"),
    # These interpret Triton, trace models or try hundreds of commands.
    *("tests/qsgd/test_kernels.py", "tests/tools/inference/test_export.py"),
    "tests/cli/test_fuzz.py",
)
TRAINING = (
    *("tests/common", "tests/exchange", "tests/rules", "tests/replica", "tests/models"),
    *("tests/session", "tests/script", "tests/trainer"),
)
"""Most cases in these folders train on several threads, so `make test` runs only `FIRST_CASES`."""
FIRST_CASES = 3


def is_in(item: pytest.Item, paths: Iterable[str]) -> bool:
    ends = "/", "::", "["
    return any(f"{item.nodeid}/".startswith(path + end) for path in paths for end in ends)


def _starts_processes(item: pytest.Function) -> bool:
    return "subprocess" in item.function.__code__.co_names


def among(items: Iterable[pytest.Function]) -> Iterator[pytest.Function]:
    """Yield the extended tests. A slow test is none, because both commands leave it out."""
    cases: Counter[str] = Counter()
    for item in items:
        if item.get_closest_marker("slow") or is_in(item, MAIN_USES.values()):
            continue
        test = item.nodeid.partition("[")[0]
        cases[test] += 1
        if (
            WHOLE_RUNS.intersection(item.fixturenames)
            or _starts_processes(item)
            or is_in(item, COSTLY)
            or (is_in(item, TRAINING) and cases[test] > FIRST_CASES)
        ):
            yield item
