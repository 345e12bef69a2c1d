"""Run the CPU tests from PyTorch's installed `distributed_test.py` on the given backends.

    arignote run -n 3 torch_suite.py FOLDER BACKEND[,BACKEND] [PATTERN]

Worker 0 writes the outcome of each test to FOLDER/BACKEND.json. Torch starts new processes for
each test; here the workers stay, and only the process group is new. The file is imported as for
gloo, so that every backend gets the tests that gloo gets. The second backend is the control: it
only runs the tests that the first has not passed.
"""

from __future__ import annotations

import contextlib
import faulthandler
import io
import json
import os
import re
import sys
import time
import traceback
import unittest
import warnings
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

import arignote

WAIT_SECONDS = 280.0
RANK, SIZE = arignote.rank(), arignote.size()
FOLDER = Path(sys.argv[1]).resolve()
os.environ |= {"BACKEND": "gloo", "WORLD_SIZE": str(SIZE), "TEMP_DIR": str(FOLDER)}
os.environ["INIT_METHOD"] = "file://"

from torch.testing._internal import common_distributed, common_utils  # noqa: E402

# Torch skips its tests of subgroups with fewer than 8 workers, although they need only 3.
common_distributed.skip_if_small_worldsize = lambda test: test

from torch.testing._internal.distributed import distributed_test as suite  # noqa: E402


class Case(suite.DistributedTest._DistTestBase, common_utils.TestCase):
    """A test case from PyTorch's distributed suite, with the attributes that its runner sets."""

    rank, world_size = RANK, str(SIZE)
    folder: Path
    barriers = 0

    @property
    def file_name(self) -> str:
        return str(self.folder / "store")

    @property
    def init_method(self) -> str:
        return f"file://{self.file_name}"

    def _barrier(self, wait_for: int = SIZE, timeout: float = 10) -> None:
        """Wait at a file-based barrier that polls faster than PyTorch's 0.1 s version."""
        self.barriers += 1
        (self.folder / f"barrier.{self.barriers}.{RANK}").touch()
        deadline = time.monotonic() + WAIT_SECONDS
        while len(list(self.folder.glob(f"barrier.{self.barriers}.*"))) < wait_for:
            if (self.folder / "failed").exists() or time.monotonic() > deadline:
                raise RuntimeError("another worker did not reach the barrier")
            time.sleep(0.002)


class LikeGloo(str):
    """A backend name that also equals "gloo", since some tests only build a model for gloo."""

    __hash__ = str.__hash__

    def __eq__(self, other: object) -> bool:
        return other in (str(self), "gloo")

    def __ne__(self, other: object) -> bool:
        return not self == other


def run(backend: str, name: str) -> str:
    """Run one PyTorch test and return "passed", "skipped" or this worker's error."""
    case = Case(name)
    case.folder = FOLDER / backend / name
    case.folder.mkdir(parents=True, exist_ok=True)
    suite.INIT_METHOD = f"{case.init_method}-again"
    common_utils.set_rng_seed(1234)
    timeout = timedelta(seconds=suite.CUSTOM_PG_TIMEOUT.get(name, WAIT_SECONDS))
    environment = dict(os.environ)
    dist.init_process_group(backend, case.init_method, timeout, SIZE, RANK)
    try:
        case._barrier()
        with contextlib.redirect_stdout(io.StringIO()), warnings.catch_warnings():
            getattr(case, name)()
    except unittest.SkipTest, SystemExit:
        return "skipped"
    except Exception:
        (case.folder / "failed").touch()
        return traceback.format_exc(limit=-3)
    finally:
        os.environ.clear()
        os.environ.update(environment)
    return "passed"


def main(backends: str, pattern: str = "") -> None:
    names = [name for name in dir(Case) if name.startswith("test_") and re.search(pattern, name)]
    for backend in backends.split(","):
        suite.BACKEND, os.environ["BACKEND"] = LikeGloo(backend), backend
        outcomes = {}
        for name in names:
            if getattr(getattr(Case, name), "__unittest_skip__", False):
                outcomes[name] = "skipped"
                continue
            faulthandler.dump_traceback_later(2 * WAIT_SECONDS, exit=True)
            begun = time.monotonic()
            everyone = arignote.allgather_object(run(backend, name))
            if dist.is_initialized():
                dist.destroy_process_group()
            errors = [one for one in everyone if one not in ("passed", "skipped")]
            outcomes[name] = "\n".join(errors) or max(everyone)
            word = "failed" if errors else outcomes[name]
            arignote.print(
                f"{backend} {name}: {word}, {time.monotonic() - begun:.1f} s", flush=True
            )
        if RANK == 0:
            (FOLDER / f"{backend}.json").write_text(json.dumps(outcomes, indent=1))
        names = [name for name in names if outcomes[name] != "passed"]
    faulthandler.cancel_dump_traceback_later()


(FOLDER / "test_dir").mkdir(exist_ok=True)
torch.set_num_threads(1)
warnings.simplefilter("ignore")
main(*sys.argv[2:])
