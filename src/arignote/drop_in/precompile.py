"""Start compiling the Numba kernels that the run will need, as early as `import torch`.

torchrun imports torch seconds before its workers do, so it usually starts the compiler process.
"""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

import torch

from arignote.base import precompile, rule_names
from arignote.base.devices import VISIBLE
from arignote.base.precompile import Loops
from arignote.comm.waiting import say

QSGD = Loops("qsgd", "arignote.drop_in.qsgd.with_numba", "_decode")
TRICKLE = Loops("trickle", "arignote.rules.trickle.passes.with_numba", "_one_pass")
_GPU_DRIVERS = "/dev/nvidiactl", "/dev/kfd", "/dev/dxg"
"""The device files of NVIDIA, AMD and WSL2."""


def prepare() -> None:
    """Start compiling the rule's CPU kernels in the background, unless a GPU may be used."""
    for loops in (QSGD, TRICKLE):
        precompile.expect(loops, _say_once_per_host)
    if not _may_use_gpu():
        precompile.start(*_loops_of(os.environ.get(rule_names.RULE_VARIABLE, "")))


def _loops_of(rule: str) -> tuple[list[Loops], list[Loops]]:
    """Return the kernels that a rule will use, and those it may use after switching to trickle."""
    if not rule_names.is_qsgd(rule):
        return [TRICKLE] if "trickle" in rule else [], []
    if "bits=32" in rule or not _has_several_hosts():
        return [], []
    return [QSGD], [TRICKLE] if rule_names.is_auto(rule) else []


def _may_use_gpu() -> bool:
    """Guess whether a GPU will be used, without initializing CUDA.

    Initializing CUDA would break later forks and freeze the set of visible devices.
    """
    if not (torch.version.cuda or torch.version.hip) or os.getenv(VISIBLE) in ("", "-1"):
        return False
    return any(Path(driver).exists() for driver in _GPU_DRIVERS)


def _has_several_hosts() -> bool:
    """Return whether this process is a multi-node torchrun launcher or one of its workers."""
    if "LOCAL_WORLD_SIZE" in os.environ:
        return os.environ["LOCAL_WORLD_SIZE"] != os.getenv("WORLD_SIZE")
    return bool(re.search(r"--nnodes[= ](?!1( |$))", " ".join(sys.argv)))


def _say_once_per_host(line: str) -> None:
    if os.getenv("LOCAL_RANK", "0") == "0":
        say(line)
