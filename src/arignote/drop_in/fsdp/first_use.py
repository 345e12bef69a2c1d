"""Give all hosts the same initial weights when an FSDP model is first used."""

from __future__ import annotations

import functools
import zlib

from arignote.drop_in.fsdp import hosts
from arignote.drop_in.fsdp.loads import loads
from arignote.drop_in.fsdp.model import Model
from arignote.drop_in.fsdp.traffic import traffic
from arignote.drop_in.unsupported import stop


def agree(model: Model) -> None:
    """Copy the first host's shards, including frozen ones, to all hosts on a model's first use.

    All ranks must make the first call. Later calls do nothing.
    """
    if model.is_agreed:
        return
    model.is_agreed = True
    model.loads_seen = loads.common
    hosts.before_collective("the first use of a sharded model")
    parameters = [shard.parameter() for shard in model.shards]
    layout = zlib.crc32(repr([parameter.shape for parameter in parameters]).encode())
    if len(set(hosts.grid().peers.allgather_object(layout, "the comparison of the models"))) > 1:
        stop(
            f"the parameters of {model.name} differ in shape or order between hosts. Build the "
            "same model on all hosts."
        )
    differed = traffic.take_first_host(parameters, "the broadcast of the initial weights")
    if differed:
        _mention_copies()


@functools.cache
def _mention_copies() -> None:
    hosts.say(
        "the initial weights differed between hosts and were replaced with the first host's "
        "weights. Any copies that the script made earlier, such as EMA or master weights, still "
        "differ. To avoid this, use the same random seed on all hosts when building the model."
    )
