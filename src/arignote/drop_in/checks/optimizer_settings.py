"""Describe an optimizer's hyperparameters and step count, and find where the workers differ.

Two workers' parameter groups are compared only if they hold the same synchronized parameters, and
only in the settings that both have. So sharded optimizers pass, and so does a host that uses
another implementation of the optimizer.
"""

from __future__ import annotations

import math
import zlib
from collections import Counter
from collections.abc import Mapping, Sequence
from numbers import Integral, Real
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import Optimizer

STEP_COUNT = "the step count"
_HAS_STATE = "has state"
_STANDARD = {"lr", "initial_lr", "betas", "eps", "weight_decay", "momentum", "dampening"}
_STANDARD |= {"nesterov", "amsgrad", "maximize"}
"""Other integers and flags may describe a worker's shard or hardware, as `rank` and `fused` do."""
_ROUNDING = 1e-4
_LOOSELY = 0.01
"""Learning rates count as equal within 1 % once training has begun, as in `desync.py`."""
_SKIPPED_STEPS = 0.1
"""With local steps, each worker's GradScaler may have skipped other steps before a checkpoint."""


class Group(NamedTuple):
    """The settings of one parameter group. Workers send it to each other as JSON.

    Attributes:
        key: identifies the group's synchronized parameters on all workers.
    """

    key: int
    optimizer: str
    number: int
    settings: dict[str, list[float]]


def groups_of(optimizer: Optimizer, names: Mapping[int, str], *, is_first: bool) -> list[Group]:
    """Describe the parameter groups that hold synchronized parameters.

    Args:
        names: maps the id of each synchronized parameter to its name.
        is_first: whether the optimizer is about to take its first step of this run.
    """
    held = [
        [parameter for parameter in group["params"] if id(parameter) in names]
        for group in optimizer.param_groups
    ]
    found = (optimizer.state.get(parameter) for parameters in held for parameter in parameters)
    states = [state for state in found if isinstance(state, Mapping) and state]
    progress = _progress(optimizer, states) if is_first else {}
    return [
        Group(
            zlib.crc32(repr(sorted(names[id(parameter)] for parameter in parameters)).encode()),
            type(optimizer).__name__,
            number,
            progress | settings_of(group, is_new=is_first and not states),
        )
        for number, (group, parameters) in enumerate(zip(optimizer.param_groups, held, strict=True))
        if parameters
    ]


def settings_of(group: Mapping[str, Any], *, is_new: bool) -> dict[str, list[float]]:
    """Return the numeric hyperparameters of a parameter group.

    Args:
        is_new: whether the optimizer has never stepped. Afterward, a nonstandard value may be a
            statistic that depends on rounding, such as Prodigy's `d`.
    """
    settings = {}
    for name, value in group.items():
        is_standard = name in _STANDARD or (is_new and name == "step")
        numbers = _numbers(value) if is_standard or (is_new and name != "params") else []
        if numbers and (is_standard or not any(isinstance(one, Integral) for one in numbers)):
            settings[str(name)] = list(map(float, numbers))
    return settings


def has_learning_rate(optimizer: Optimizer) -> bool:
    """Return whether the optimizer is past any first steps in which all learning rates are 0."""
    return any(_numbers(group.get("lr")) != [0] for group in optimizer.param_groups)


def _numbers(value: Any) -> list[Any]:
    """Return the numbers in a scalar or in a sequence of scalars, or else an empty list."""
    numbers = [
        one.item() if isinstance(one, Tensor) and one.numel() == 1 and not one.is_meta else one
        for one in (value if isinstance(value, tuple | list) else [value])
    ]
    return numbers if all(isinstance(one, Real) for one in numbers) else []


def _progress(optimizer: Optimizer, states: Sequence[Mapping[str, Any]]) -> dict[str, list[float]]:
    """Describe how far the optimizer has already trained, which shows whether it has resumed."""
    is_of_torch = type(optimizer).__module__.startswith("torch.optim.")
    if not is_of_torch and 0 < len(states) <= len(optimizer.param_groups):
        return {}  # A sharded optimizer with so little state may have none on another worker.
    steps = [float(step) for state in states for step in _numbers(state.get("step"))]
    # SGD does not count its steps, and other optimizers count them in their parameter groups.
    count = {STEP_COUNT: [max(steps, default=0.0)]} if steps or not states else {}
    return count | {_HAS_STATE: [float(bool(states))]}


class Difference(NamedTuple):
    """A setting that differs between two workers, with its value on each of them."""

    ranks: tuple[int, int]
    subject: str
    values: tuple[str, str]


def difference(by_rank: Mapping[int, Sequence[Group]], *, is_loose: bool) -> Difference | None:
    """Return the first setting that differs between the workers by more than rounding, if any.

    Args:
        is_loose: whether the workers may have trained with different weights.
    """
    firsts: dict[tuple[int, int, str], tuple[int, Group]] = {}
    for rank, groups in sorted(by_rank.items()):
        # Several optimizers may hold the same parameters.
        seen = Counter[int]()
        for group in groups:
            seen[group.key] += 1
            for name, values in group.settings.items():
                first_rank, first = firsts.setdefault(
                    (group.key, seen[group.key], name), (rank, group)
                )
                if name == _HAS_STATE and first.optimizer != group.optimizer:
                    continue  # Some implementations create their state in the constructor.
                if not _are_close(name, first.settings[name], values, is_loose=is_loose):
                    texts = _text(name, first.settings[name]), _text(name, values)
                    return Difference((first_rank, rank), _subject(name, first), texts)
    return None


def _are_close(name: str, some: list[float], others: list[float], *, is_loose: bool) -> bool:
    if name in (STEP_COUNT, "step"):
        tolerance = _SKIPPED_STEPS if is_loose else 0.0
    else:
        tolerance = _LOOSELY if is_loose else _ROUNDING
    # The absolute tolerance is for a schedule that reaches zero on only one kind of processor.
    return all(
        math.isclose(one, other, rel_tol=tolerance, abs_tol=1e-15) or str(one) == str(other)
        for one, other in zip(some, others, strict=False)
    )


def _subject(name: str, group: Group) -> str:
    if name in (STEP_COUNT, _HAS_STATE):
        return f"{'the state' if name == _HAS_STATE else name} of {group.optimizer}"
    return f"{name} in parameter group {group.number} of {group.optimizer}"


def _text(name: str, values: list[float]) -> str:
    if name == _HAS_STATE:
        return "initialized" if values[0] else "empty"
    text = ", ".join(f"{value:.0f}" if value.is_integer() else f"{value:g}" for value in values)
    return text if len(values) == 1 else f"({text})"
