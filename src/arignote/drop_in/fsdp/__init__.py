"""Support for FSDP2 scripts: shard the model within each host, and synchronize across hosts.

Worker i of each host holds the same shard. These workers are called *peers*. A synchronization rule
runs among them, in a session that sees their shards as plain tensors. Everything else works as for
a DDP script, so this package builds on `ddp/`. With `--rule auto`, the main path is `sharding.py`,
`training.py` and `with_qsgd.py`.

    fully_shard             gets a per-host mesh                          sharding.py, meshes.py
    a forward pass          the first one copies the first host's shards  training.py, first_use.py
    FSDP's reduce-scatter   shows that the backward pass synchronizes     model.py
    the end of that pass    starts a session, and averages under bsp      training.py, steps.py
    bsp                     sends new gradients, and corrects drift       gradients.py, drift.py
    qsgd, auto              quantize each unit, without a session         with_qsgd.py, link.py
    trickle                 compares the hosts' frozen shards             frozen.py
    direct use of shards    warns once, and corrects `from_local`         shard_access.py,
                                                                          dtensor_from_local.py
    calls by some workers   agree without a collective                    store_agreement.py
    loads                   reach all hosts                               loading.py, loads.py
    saves                   use the first host's shards                   this file, saving.py
    unsupported features    use plain FSDP, and fail only if trained      refusals.py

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
"""Maps each patched PyTorch function to the module that contains its replacement."""


def install() -> None:
    """Patch `fully_shard` and related PyTorch functions if a synchronization rule is selected."""
    if not of_process.needs_wrapper:
        return
    internals.replace_function("dedup_save_plans", _prefer_first_host)
    for name in _FILES:
        internals.replace_function(name, partial(_call, name))


def _call(name: str, /, *arguments: Any, **options: Any) -> Any:
    return getattr(import_module(f"{__name__}.{_FILES[name]}"), name)(*arguments, **options)


def _prefer_first_host(original: Any, all_plans: Any, *_: Any, **__: Any) -> Any:
    """Save each shard from the first host, because the hosts' copies may not be identical."""
    return original(all_plans, save_to_lowest_rank=True)
