"""Patch Transformers' `generate` so that its check for finished workers stays within each host.

The check runs after every token, because each forward pass needs all workers that share a model.
"""

from __future__ import annotations

from typing import Any

import torch

from arignote.base.internals.fsdp import replace_question_of_generate
from arignote.comm.rendezvous import dist
from arignote.drop_in.fsdp import hosts
from arignote.drop_in.fsdp.model import unit_of
from arignote.drop_in.unsupported import sharding


def install() -> None:
    """Permanently patch Transformers' `generate` when the script imports it."""
    replace_question_of_generate(_goes_on)


def _goes_on(
    original: Any, model: Any, this_peer_finished: Any, synced_gpus: bool, device: torch.device
) -> Any:
    # A model that we have not sharded, or only in part, may span the hosts.
    if not synced_gpus or sharding.obstacle is not None or not any(map(unit_of, model.modules())):
        return original(model, this_peer_finished, synced_gpus, device)
    unfinished = torch.tensor(0.0 if this_peer_finished else 1.0, device=device)
    dist.all_reduce(unfinished, group=list(hosts.meshes.values())[-1].get_group())
    return original(model, not unfinished.item(), False, device)
