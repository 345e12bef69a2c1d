"""The entry point for scripts that use DistributedDataParallel (DDP) and never name Arignote.

`import torch` calls `install`. With ARIGNOTE_RULE or ARIGNOTE_EXCHANGE, it patches these places:

    init_process_group      joins the run                                 process_group.py
    DDP's constructor       gets our reducer, which starts a session      reducer.py
    new optimizers          are offered to the reducers                   optimizers.py
    collectives             are counted and timed                         collectives.py
    DataLoaders             are divided, if there are shares              loaders.py
    collectives, messages   have their sizes compared, with shares        sizes.py
    TCPStore's constructor  says whom it waits for, also in torchrun      comm/waiting.py

If the workers' weights differ, so can the decisions of their scripts. `progress.py` names
what follows, and `buffers.py` replaces DDP's broadcast. What we do for a framework is in
`trainer.py`, `accelerate.py` and `lightning.py`.

All this runs within `import torch`, so the engine is only imported when the script gets that far.
"""

from __future__ import annotations

import os
from typing import Any

import torch
from torch.nn.modules.module import register_module_module_registration_hook

from arignote.base.control import EXCHANGE_VARIABLE, RULE_VARIABLE, SHARES_VARIABLE
from arignote.base.internals import ddp as internals
from arignote.base.internals.sizes import patches_of_calls
from arignote.comm.waiting import store_notices
from arignote.ddp import accelerate, collectives, hint, optimizers, process_group, unused
from arignote.ddp.refusals import refuse, refuse_shares_without_rule


def install() -> None:
    """Prepare this process for the rule that its variables name, or mention that there is one."""
    if os.environ.get(SHARES_VARIABLE):
        from arignote.ddp import sizes

        # They come first, so that they run within the patches that keep the workers in step.
        for patch in patches_of_calls(sizes.checked):
            patch.hold()
    if not (os.environ.get(RULE_VARIABLE) or os.environ.get(EXCHANGE_VARIABLE)):
        if os.environ.get(SHARES_VARIABLE):
            register_module_module_registration_hook(refuse_shares_without_rule)
        hint.mention_rule_at_first_wrapper()
        return
    accelerate.prepare()
    unused.watch()
    optimizers.watch()
    patches = internals.patches_of_process_group(process_group.init_process_group)
    patches += internals.patches_of_collectives(collectives.call)
    patches.append(store_notices)
    if internals.can_replace_reducer():
        patches += internals.patches_of_ddp(_new_reducer, _after_backward)
    for patch in patches:
        patch.hold()
    register_module_module_registration_hook(_refuse_fsdp)


def _new_reducer(ddp: Any) -> Any:
    from arignote.ddp.reducer import Reducer

    return Reducer(ddp)


def _after_backward() -> None:
    for reducer in list(optimizers.reducers):
        reducer.after_backward()


def _refuse_fsdp(parent: torch.nn.Module, name: str, child: object) -> None:
    if type(parent).__name__ == "FullyShardedDataParallel":
        refuse("FSDP")
