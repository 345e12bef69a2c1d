"""The entry point for scripts that use DistributedDataParallel (DDP) and never name Arignote.

Under the README's command, a script passes through `process_group.py` and `with_qsgd.py`. `auto.py`
watches its first steps with `plain.py`, and `wrappers.py` replaces the reducers at a hand-over.

`import torch` calls `install`. With ARIGNOTE_RULE or ARIGNOTE_EXCHANGE, it patches these places:

    init_process_group      joins the run                                 process_group.py
    DDP's constructor       gets our reducer, which starts a session      reducer.py
    new optimizers          are offered to the reducers                   optimizers.py
    collectives             are counted and timed                         collectives.py
    DataLoaders             are divided, if there are shares              loaders.py
    collectives, messages   have their sizes compared, with shares        sizes.py
    TCPStore's constructor  starts the relay, also in torchrun            comm/master_port.py

The rule qsgd keeps DDP's reducer, and `with_qsgd.py` has its own patches for it. The rule auto
begins as qsgd. `auto.py` hands over to `trickle`, and `going_back.py` returns for a new wrapper.
`meter.py` and `gain.py` say what a run gains, and `weight_check.py` compares the workers' weights.

If the workers' weights differ, so can the decisions of their scripts. `progress.py` names
what follows, and `buffers.py` replaces DDP's broadcast. What we do for a framework is in
`trainer.py`, `resuming.py`, `accelerate.py` and `lightning*.py`. `unused.py` and `own_groups.py`
notice workers that train alone.

All this runs within `import torch`, so the engine is only imported when the script gets that far.
"""

from __future__ import annotations

import os
from typing import Any

import torch
from torch.nn.modules.module import register_module_module_registration_hook

from arignote.base.control import EXCHANGE_VARIABLE, RULE_VARIABLE, SHARES_VARIABLE, is_qsgd
from arignote.base.internals import ddp as internals
from arignote.base.internals.sizes import patches_of_calls
from arignote.comm.connect_mode import is_forwarding_asked, keep_on_loopback
from arignote.comm.master_port import store_patch
from arignote.session.alone import at_normal_exit
from arignote.session.record import of_process
from arignote.unchanged.ddp import (
    accelerate,
    first_start,
    lightning,
    lightning_sigterm,
    own_groups,
    patches,
    process_group,
    resuming,
    unused,
    with_qsgd,
)
from arignote.unchanged.ddp.refusals import FSDP1, has_our_launcher, refuse, rule_option, stop


def install() -> None:
    """Prepare this process for the rule that its variables name, or mention that there is one."""
    if os.environ.get(SHARES_VARIABLE):
        from arignote.unchanged.ddp import sizes

        # They come first, so that they run within the patches that keep the workers in step.
        for patch in patches_of_calls(sizes.checked):
            patch.hold()
    register_module_module_registration_hook(_on_new_child)
    has_rule = os.environ.get(RULE_VARIABLE) or os.environ.get(EXCHANGE_VARIABLE)
    if has_rule or is_forwarding_asked():
        keep_on_loopback()
        store_patch.hold()
        for patch in internals.patches_of_process_group(process_group.init_process_group):
            patch.hold()
    if has_our_launcher():
        own_groups.prepare()  # Its patch must run before we join the run.
        lightning.prepare()
        resuming.prepare()
    if not has_rule:
        return
    first_start.prepare()
    accelerate.prepare()
    lightning_sigterm.prepare()
    of_process.needs_wrapper = True
    at_normal_exit(unused.at_exit)
    if is_qsgd(os.environ.get(RULE_VARIABLE)):
        with_qsgd.install()
    else:
        patches.watch_script()
        patches.replace_reducers()


def _on_new_child(parent: torch.nn.Module, name: str, child: Any) -> None:
    """See a wrapper get its module."""
    has_rule = of_process.needs_wrapper
    if has_rule and type(parent).__name__ == "FullyShardedDataParallel":
        refuse(*FSDP1)
    if not isinstance(parent, torch.nn.parallel.DistributedDataParallel):
        return
    lightning.note_wrapper()
    if not has_rule:
        if os.environ.get(SHARES_VARIABLE):
            stop(f"a DDP script needs a rule to use shares: add {rule_option('auto')}")
        unused.mention_rules(child)
