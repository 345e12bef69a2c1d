"""Check if a model's frozen FSDP shards diverge between the hosts under `trickle`."""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING

from torch import Tensor

from arignote.base.internals.fsdp import local_tensor
from arignote.drop_in.checks.weight_check import FrozenCheck, mail
from arignote.drop_in.fsdp import hosts

if TYPE_CHECKING:
    from arignote.drop_in.fsdp.model import Model


class FrozenShards(FrozenCheck):
    """Compares this worker's shards of the parameters that no session synchronizes."""

    def __init__(self, model: Model) -> None:
        module = model.module()
        assert module is not None
        names = [shard.name for shard in model.shards if shard.view is None]
        ranks = [peer.rank for peer in hosts.grid().peers.peers]
        super().__init__(f"FSDP({model.name})", module, names, ranks, mail())
        self._model = weakref.ref(model)

    def _parameters(self) -> dict[str, Tensor]:
        model = self._model()
        shards = () if model is None else model.shards
        # A layer that the script unfreezes gets a session, and then differs by design.
        self._names.intersection_update(shard.name for shard in shards if shard.view is None)
        return {shard.name: local_tensor(shard.parameter()) for shard in shards}
