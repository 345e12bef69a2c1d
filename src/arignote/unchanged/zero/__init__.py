"""The entry point for DeepSpeed scripts: ZeRO stays within each host, and a rule joins the hosts.

    g = sum over the hosts of round(the host's mean of its partition / the number of hosts)

Worker i of each host holds the same partition. These workers are *peers*. Their gradients cross the
link once in a step, before DeepSpeed looks for an overflow and clips. So all hosts make the same
update. Only ZeRO gets the group of the host, and all else still counts all workers.

    zero.Init, an engine     get the group of the host                    engines.py, hosts.py
    what we do not serve     stays plain DeepSpeed, until it trains       known.py
    a broadcast of weights   reaches the hosts whose checksums differ     weights.py
    the optimizer's step     first averages the gradients, in pieces      mean.py, pieces.py
    some of these steps      compare the hosts' weights                   drift.py
    a checkpoint             is that of the first host                    engines.py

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
    """Prepare this process for DeepSpeed, if `ddp.install` has found a rule."""
    if of_process.needs_wrapper:
        for method, wrapper in _FUNCTIONS.items():
            deepspeed.replace(method, partial(_call, wrapper))


def _call(name: str, /, *arguments: Any, **options: Any) -> Any:
    return getattr(import_module(f"{__name__}.engines"), name)(*arguments, **options)
