"""The entry point for scripts that use FSDP2: it shards within each host, and a rule joins those.

Worker i of each host holds the same shard. These workers are *peers*, and have a session on plain
views of their shards. All else is as for a DDP script, so this folder builds on `ddp/`.
Under the README's command, a script passes through `sharding.py`, `training.py` and `with_qsgd.py`.

    fully_shard             gets the mesh of the host                     sharding.py, meshes.py
    a forward pass          the first one takes the first host's shards   training.py, first_use.py
    FSDP's reduce-scatter   shows that the backward pass synchronizes     model.py
    the end of that pass    starts a session, and averages under bsp      training.py, steps.py
    bsp                     sends new gradients, and mends a drift        gradients.py, drift.py
    qsgd, auto              need no session, and round each unit          with_qsgd.py, link.py
    shards by hand          get one line, and `from_local` is made right  own_use.py, wrapping.py
    calls by some workers   agree without a collective                    answers.py
    loads                   reach all hosts                               loading.py, loads.py
    saves                   take the first host's pieces                  this file, saving.py
    what cannot work        stays plain FSDP, until it is to be trained   refusals.py

`import torch` calls `install`, so the other files are only imported when the script gets that far.
"""

from __future__ import annotations

from functools import partial
from importlib import import_module
from typing import Any

from arignote.base.internals import fsdp as internals
from arignote.session.record import of_process

_FILES = {
    "fully_shard": "sharding",
    "context_parallel": "refusals",
    "distribute_tensor": "loading",
    "load": "loading",
}
"""For each function of torch that we replace, the file that has ours."""


def install() -> None:
    """Prepare this process for `fully_shard`, if `ddp.install` has found a rule that serves it."""
    if not of_process.needs_wrapper:
        return
    internals.replace_function("dedup_save_plans", _prefer_first_host)
    for name in _FILES:
        internals.replace_function(name, partial(_call, name))


def _call(name: str, /, *arguments: Any, **options: Any) -> Any:
    return getattr(import_module(f"{__name__}.{_FILES[name]}"), name)(*arguments, **options)


def _prefer_first_host(original: Any, all_plans: Any, *_: Any, **__: Any) -> Any:
    """Torch takes the pieces of peers for equal, and would save some from each host."""
    return original(all_plans, save_to_lowest_rank=True)
