"""Tell a DDP script that `arignote run` has started without a rule that there are rules."""

from __future__ import annotations

import os
import sys
from typing import Any

import torch
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parameter import is_lazy


def mention_rule_at_first_wrapper() -> None:
    """Let worker 0 of several print the hint when it wraps a module."""
    pid = os.getpid()
    is_worker = os.environ.get("ARIGNOTE_STARTED") == str(pid)
    if not is_worker or os.environ.get("RANK") != "0" or os.environ.get("WORLD_SIZE", "1") == "1":
        return
    has_mentioned = False

    def mention(parent: torch.nn.Module, name: str, child: object) -> None:
        nonlocal has_mentioned
        is_wrapper = isinstance(parent, torch.nn.parallel.DistributedDataParallel)
        if not is_wrapper or has_mentioned or os.getpid() != pid:
            return
        has_mentioned = True
        sys.stderr.write(
            "arignote: this script uses DistributedDataParallel; with `arignote run --rule "
            "bsp` it gets the same result by Arignote's exchanges\n"
        )
        if os.environ.get("LOCAL_WORLD_SIZE") != os.environ["WORLD_SIZE"]:
            _mention_traffic(child)

    register_module_module_registration_hook(mention)


def _mention_traffic(module: Any) -> None:
    """Say what DDP sends between hosts. We cannot time the script's own backend."""
    trained = (p for p in module.parameters() if p.requires_grad and not is_lazy(p))
    megabytes = sum(p.numel() * p.element_size() for p in trained) / 1e6
    if megabytes >= 1:
        sys.stderr.write(
            f"arignote: DDP averages {megabytes:,.0f} MB of gradients between the hosts in each "
            f"step, which takes {megabytes * 8:,.0f} ms or more at 1 Gbit/s; with `--rule bsp`, "
            "the run says if it mostly waits for the link, and what would help\n"
        )
