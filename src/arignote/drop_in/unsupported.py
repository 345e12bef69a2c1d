"""Detect script features that the selected rule does not support, and stop with a clear error."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any, NamedTuple, NoReturn

from torch.nn import SyncBatchNorm

from arignote.base.env_vars import SHARES_VARIABLE
from arignote.base.errors import UserError
from arignote.base.rule_names import rule_option


class Obstacle(NamedTuple):
    """An unsupported feature, and advice on what to do instead."""

    feature: str
    advice: str


_OVER_A_PART = "DDP on a subset of the workers"
ONLY_FSDP = (
    "The script can run without a rule. To use a rule, shard the model only with fully_shard, on a "
    "device mesh that spans all workers. The model must then fit on one host."
)
OTHER_SHARDING = Obstacle(
    "tensor parallelism, expert parallelism or other custom DTensors", ONLY_FSDP
)


def equal_weights_rule() -> str:
    """Return the option that selects qsgd, which keeps the weights identical on all workers."""
    return rule_option("qsgd")


def refuse_fsdp1() -> NoReturn:
    """Stop the run, because no rule supports FullyShardedDataParallel."""
    refuse(
        "FSDP1 (FullyShardedDataParallel)",
        f"The script can run without {rule_option()}. To use a rule, the model must fit on one "
        "host, and you must switch to FSDP2: fully_shard in PyTorch, fsdp_version: 2 in "
        'Accelerate, fsdp_config={"version": 2} in the Trainer, or ModelParallelStrategy in '
        "Lightning.",
    )


def refuse_without_reducer(feature: str) -> NoReturn:
    """Stop the run, because `feature` needs torch's reducer, which only qsgd keeps."""
    refuse(*_needs_reducer(feature))


def _needs_reducer(feature: str) -> Obstacle:
    # `shares/weighted_gradients.py` rejects these features.
    lacks_shares = feature in ("join()", _OVER_A_PART, "a delayed or compiled all_reduce")
    shares = " and remove --shares" if lacks_shares and os.environ.get(SHARES_VARIABLE) else ""
    return Obstacle(feature, f"Use {rule_option('qsgd')} instead{shares}.")


def refuse(feature: str, advice: str = "") -> NoReturn:
    """Stop the run with an error saying that the rule does not support `feature`."""
    advice = advice or f"Run the script without {rule_option()} instead."
    stop(f"{rule_option()} does not support scripts that use {feature}. {advice}")


def stop(line: str) -> NoReturn:
    """Stop the run by raising a UserError with the given message."""
    from arignote.session.process import process

    # Join the run first, so that the error is reported briefly and the other workers are stopped.
    with suppress(UserError):
        process()
    raise UserError(line)


def is_sharded(parameter: Any) -> bool:
    """Return whether `parameter` is a DTensor."""
    return type(parameter).__name__ == "DTensor"


class Sharding:
    """Tracks which device meshes are supported for training DTensors. Filled in by `fsdp/`."""

    def __init__(self) -> None:
        self.meshes: set[Any] = set()
        self.obstacle: Obstacle | None = None
        self.hosts_differ = False

    def is_foreign(self, parameter: Any) -> bool:
        """Return whether `parameter` is a DTensor on an unsupported device mesh."""
        return is_sharded(parameter) and parameter.device_mesh not in self.meshes


sharding = Sharding()


def check_wrapper(ddp: Any, workers: int) -> None:
    """Raise a UserError if the DDP wrapper uses a feature that prevents replacing its reducer."""
    if obstacle := obstacle_of_wrapper(ddp, workers):
        refuse(*obstacle)


def obstacle_of_wrapper(ddp: Any, workers: int) -> Obstacle | None:
    """Return the DDP feature that prevents replacing this wrapper's reducer, or None."""
    module = ddp.module
    if ddp.process_group.size() != workers:
        return _needs_reducer(_OVER_A_PART)
    trained = {name for name, parameter in module.named_parameters() if parameter.requires_grad}
    if trained & ddp.parameters_to_ignore:
        return _needs_reducer("trainable parameters that DDP is configured to ignore")
    if any(map(is_sharded, module.parameters())):
        return Obstacle("DDP on a model with sharded parameters", ONLY_FSDP)
    for layer in module.modules():
        group = layer.process_group if isinstance(layer, SyncBatchNorm) else None
        if group is not None and group.size() != workers:
            return _needs_reducer("SyncBatchNorm on a subset of the workers")
    return None
