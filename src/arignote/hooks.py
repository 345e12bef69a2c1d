"""Codecs as communication hooks of DistributedDataParallel, over the backend "arignote".

model = DistributedDataParallel(model)
model.register_comm_hook(CodecState("onebit"), codec_hook)
"""

# Without postponed annotations: DistributedDataParallel looks at those of its hooks.

from typing import Any

import torch
import torch.distributed as dist

from arignote.comm.group import GroupCommunicator
from arignote.config.exchange_spec import ExchangeSpec
from arignote.errors import UserError
from arignote.exchange.exchange import Exchange, open_exchange


class CodecState:
    """The codec of a model, and what it remembers of each bucket; collective.

    Args:
        codec: as after the colon of `--exchange`: "fp16", "onebit", "topk,k=0.01".
        process_group: that of the model; None: all workers.
        timeout_seconds: how long `backward()` waits for the others.

    Raises:
        UserError: the codec is unknown or cannot be used here, or the group has another backend.
    """

    def __init__(
        self,
        codec: str,
        process_group: dist.ProcessGroup | None = None,
        timeout_seconds: float = 1800.0,
    ) -> None:
        backend = dist.get_backend(process_group)
        if backend != "arignote":
            raise UserError(
                f"codecs need the backend arignote, but the process group has {backend}: use "
                'init_process_group("arignote")'
            )
        if codec.partition(",")[0] == "powersgd":
            raise UserError(
                "powersgd is no codec for DDP's buckets: use powerSGD_hook of "
                "torch.distributed.algorithms.ddp_comm_hooks, which works with this backend"
            )
        self._name = f"asa:{codec}"
        ExchangeSpec(self._name).check()
        group: Any = process_group or dist.group.WORLD
        # MPI would wait forever for a worker that does not create the communicator.
        group.agree("CodecState", codec)
        ranks = dist.get_process_group_ranks(process_group)
        self._comm = GroupCommunicator(ranks, 0, timeout_seconds)
        self._comm.timeout_name = "the timeout_seconds of CodecState"
        self._buckets: dict[int, tuple[list[int], Exchange]] = {}

    def exchange(self, bucket: dist.GradBucket) -> Exchange:  # type: ignore[name-defined]
        """The exchange of a bucket, with its error feedback."""
        parameters = [id(parameter) for parameter in bucket.parameters()]
        known = self._buckets.get(bucket.index())
        # After the first step, DDP sorts the parameters into other buckets.
        if known is None or known[0] != parameters:
            known = parameters, open_exchange(self._name, self._comm)
            known[1].prepare([bucket.buffer()], [])
            self._buckets[bucket.index()] = known
        return known[1]


def codec_hook(state: CodecState, bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:  # type: ignore[name-defined]
    """Replace the gradients of a bucket by their mean over the workers.

    Raises:
        LostWorkerError: a worker did not respond in time.
    """
    gradients = bucket.buffer()
    state.exchange(bucket).mean_(gradients, what="a hook of DistributedDataParallel")
    future: torch.futures.Future[torch.Tensor] = torch.futures.Future()
    future.set_result(gradients)
    return future
