"""Support for DeepSpeed scripts: run ZeRO within each host, and synchronize across hosts.

    g = sum over the hosts of round(the host's mean of its partition / the number of hosts)

Worker i of each host holds the same partition. These workers are called *peers*. With `qsgd`, they
average their gradients once per step, before DeepSpeed checks for overflow and clips, so all hosts
make the same update. Only ZeRO uses the per-host group; everything else sees all workers.

    zero.Init, an engine     get a per-host process group                 engines.py, hosts.py
    unsupported features     use plain DeepSpeed, and fail if trained     compatibility.py
    a broadcast of weights   reaches the hosts whose checksums differ     weights.py
    the optimizer's step     first averages the gradients, in pieces      mean.py, pieces.py
    some of these steps      compare the hosts' weights                   drift.py
    a checkpoint             is written by the first host                 engines.py

With `trickle`, each host makes its own update instead, and the peers exchange sparse changes to the
master weights (`with_trickle.py`, `masters.py`). `switch.py` has the checks that `auto` makes
before it switches.

`import torch` calls `install`, so the other files are only imported when the script gets that far.
"""

from __future__ import annotations

from functools import partial
from importlib import import_module
from typing import Any

from arignote.base.internals import deepspeed
from arignote.session.record import of_process

_FUNCTIONS = {
    "DeepSpeedEngine.__init__": "build",
    "DeepSpeedEngine.backward": "train",
    "DeepSpeedEngine.step": "train",
    "PipelineEngine.train_batch": "train",
    "Init.__init__": "begin_init",
}
"""The DeepSpeed methods that are patched under every rule, with their wrappers in `engines.py`."""


def install() -> None:
    """Patch DeepSpeed's engine and `zero.Init` if a synchronization rule is selected."""
    if of_process.needs_wrapper:
        for method, wrapper in _FUNCTIONS.items():
            deepspeed.replace(method, partial(_call, wrapper))


def _call(name: str, /, *arguments: Any, **options: Any) -> Any:
    return getattr(import_module(f"{__name__}.engines"), name)(*arguments, **options)
