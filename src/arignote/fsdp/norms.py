"""Notice a script that sums the squares of its gradient's shards over all workers.

Each host has the whole gradient, so that sum is too large. We know it by its value: in the first
steps, worker 0 compares what the script gives to `all_reduce` with the squares of its own shards.
"""

from __future__ import annotations

from collections.abc import Sequence
from weakref import WeakKeyDictionary

import torch

from arignote.base.internals.fsdp import local_tensor
from arignote.ddp import collectives
from arignote.fsdp import hosts
from arignote.fsdp.shards import Shard
from arignote.replica.views import gradient_of

# No measurement set these two. `norm_by_hand` in tests/fsdp must be named, and no logged loss.
_CALLS = 32
"""So many calls are compared, since each waits for the GPU and reads all gradients."""
_TOLERANCE = 3e-4


class NormWatch:
    """Compares the script's first sums over all workers that follow a backward pass."""

    def __init__(self) -> None:
        self._shards: WeakKeyDictionary[Shard, None] = WeakKeyDictionary()
        self._calls_left = _CALLS

    def after_pass(self, shards: Sequence[Shard]) -> None:
        """These shards have got gradients."""
        if self._calls_left and hosts.grid().everyone.rank == 0:
            self._shards = WeakKeyDictionary(dict.fromkeys(shards))

    def before_all_reduce(self, tensor: torch.Tensor) -> None:
        """The script is about to reduce `tensor` over all workers."""
        if not self._calls_left or tensor.numel() > len(self._shards):
            return
        gradients = [gradient_of(shard.parameter()) for shard in self._shards]
        found = [gradient for gradient in gradients if gradient is not None]
        if not (found and tensor.is_floating_point()):
            return
        self._calls_left -= 1
        squares = [float(one.float().square().sum()) for one in found]
        tolerance = max(_TOLERANCE, torch.finfo(found[0].dtype).eps)
        values = local_tensor(tensor).flatten().tolist()
        # The script may reduce the total, or each parameter's term.
        terms = (sum(squares), next(filter(None, squares), 0.0))
        if any(abs(value - term) < tolerance * term for value in values for term in terms):
            self._calls_left = 0
            hosts.say(
                f"{collectives.place_of('all_reduce')} sums the gradient's squared norm over all "
                f"workers, which makes it {hosts.grid().peers.size} times too large, because each "
                "host has the whole gradient: use torch.nn.utils.clip_grad_norm_, or reduce over "
                "parameter.device_mesh.get_group()"
            )


watch = NormWatch()
