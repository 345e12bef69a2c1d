"""Validate the model, optimizers and rule before a training session starts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import nn

from arignote.base.checksums import checksum_of
from arignote.base.errors import UserError
from arignote.base.internals import plain_parts
from arignote.base.log import session_logger
from arignote.comm.base import Communicator
from arignote.replica.buffers import buffers_of
from arignote.replica.module_replica import fingerprint, layout_of
from arignote.rules.base import Rule
from arignote.rules.bsp.options import BSPOptions
from arignote.rules.first_values import broadcast_differing_


def check_same_model(module: nn.Module, comm: Communicator, what: str) -> None:
    """Raise a UserError if the workers built different models. All ranks must call this."""
    fingerprints = comm.allgather_object(fingerprint(module), what)
    if len(set(fingerprints)) == 1:
        return
    layouts = comm.allgather_object(layout_of(module), what)
    for rank, layout in enumerate(layouts):
        for first, other in zip(layouts[0], layout, strict=False):
            if first != other:
                raise UserError(
                    f"the workers built different models: worker 0 has {_described(first)}, but "
                    f"worker {rank} has {_described(other)}"
                )
    # The shorter layouts are prefixes of the longer ones, so only the lengths differ.
    counts = ", ".join(str(len(layout)) for layout in layouts)
    raise UserError(
        "the workers built different models: their numbers of trainable parameter tensors are "
        f"{counts}"
    )


def _described(parameter: list[Any]) -> str:
    name, shape, dtype = parameter
    return f"{name} of shape {tuple(shape)} in {dtype.removeprefix('torch.')}"


def check_optimizers(optimizers: Sequence[torch.optim.Optimizer], rule: Rule, name: str) -> None:
    """Raise a UserError if the rule cannot work with these optimizers."""
    if not rule.exchanges_weights:
        return
    if not optimizers:
        raise UserError(
            f"rule={name!r} synchronizes the weights during optimizer.step(), so it needs the "
            "optimizer. Pass the optimizer to arignote.attach, or use rule='bsp'."
        )
    if any(isinstance(optimizer, torch.optim.LBFGS) for optimizer in optimizers):
        raise UserError(
            f"LBFGS requires identical weights on all workers, but rule={name!r} lets them "
            "diverge. Use rule='bsp' instead."
        )


def refuse_delay(rule: Rule) -> None:
    """Raise a UserError for `bsp:delay`, under which a custom loop would lose its last gradient."""
    if isinstance(rule.options, BSPOptions) and rule.options.delay:
        raise UserError(
            "bsp:delay=1 is only supported by `arignote train`, because it applies each gradient "
            "one step late, and a custom training loop would end before the last gradient is "
            "applied. Remove the delay option."
        )


def _kind_of(tensor: torch.Tensor) -> list[object]:
    return [*tensor.shape, "float" if tensor.is_floating_point() else str(tensor.dtype)]


def _are_seeded_alike(module: nn.Module, comm: Communicator, what: str) -> bool:
    """Return whether same-dtype parameters are equal across workers. All ranks must call this."""
    own = [[str(one.dtype), checksum_of([one])] for one in module.parameters()]
    for by_worker in zip(*comm.allgather_object(own, what), strict=False):
        dtypes, checksums = zip(*by_worker, strict=True)
        if len(set(checksums)) > len(set(dtypes)):
            return False
    return True


def share_random_buffers(module: nn.Module, comm: Communicator) -> None:
    """Broadcast worker 0's non-persistent buffers if the workers used different random seeds.

    Such buffers normally stay local. But a random projection, for example, is as much a part of the
    model as the weights, which are about to be copied from worker 0. All ranks must call this.
    """
    local = buffers_of(module, persistent=False)
    what = "the buffers of the model"
    own = {}
    for name, buffer in local.items():
        kind = [_kind_of(part) for part in plain_parts(buffer)]
        own[name] = [kind, checksum_of([buffer])]
    everyone = comm.allgather_object(own, what)
    differing = []
    for name, (kind, contents) in everyone[0].items():
        # A broadcast needs the same kind of tensor on all workers.
        can_copy = all(name in theirs and theirs[name][0] == kind for theirs in everyone)
        if can_copy and any(theirs[name][1] != contents for theirs in everyone):
            differing.append(name)
    if not differing:
        return
    if _are_seeded_alike(module, comm, what):
        # The workers used the same seed, so their buffers differ on purpose.
        return
    parts = [part for name in differing for part in plain_parts(local[name])]
    broadcast_differing_(parts, comm, what)
    if comm.rank == 0:
        session_logger.warning(
            "the workers initialized the model with different weights, so Arignote copied the "
            "weights from worker 0 to all workers. It also copied the non-persistent buffer "
            f"{differing[0]}."
        )
