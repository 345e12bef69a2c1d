"""Which parameter group updates each tensor of a replica, found once and not in every step."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from numbers import Real
from typing import Any

import numpy as np
import numpy.typing as npt
from torch import Tensor
from torch.optim import SGD, Optimizer

_NORMALIZING = re.compile("Ada(?!pt)|Muon|Lion|Lamb|LAMB|RMS|SOAP|Shampoo")


def is_normalizing(optimizer: Optimizer) -> bool:
    """Return whether its class, or a base of that, is known to normalize its steps."""
    return any(_NORMALIZING.search(kind.__name__) for kind in type(optimizer).__mro__)


def _is_adam(optimizer: Optimizer) -> bool:
    return any("Adam" in kind.__name__ for kind in type(optimizer).__mro__)


class Groups:
    """The parameter groups of the `optimizers` that make a replica's steps.

    Args:
        parameters: those by which the optimizers know the replica's tensors.
        listed: all of its optimizers, also those that only wrap or follow the others.
    """

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        parameters: Sequence[Tensor],
        listed: Sequence[Optimizer] = (),
    ) -> None:
        self.optimizers = optimizers
        self.parameters = parameters
        self.listed = list(listed)
        self.groups = [group for one in optimizers for group in one.param_groups]
        self.owners = [one for one in optimizers for _ in one.param_groups]
        """The optimizer of each group."""
        number_of = {id(p): n for n, group in enumerate(self.groups) for p in group["params"]}
        self.numbers = [number_of.get(id(one), len(self.groups)) for one in parameters]
        """The last group that has each tensor; without one, the number after those of all."""
        self.indexes = np.array(self.numbers, int)
        self.without_group = [i for i, n in enumerate(self.numbers) if n == len(self.groups)]
        own = set(map(id, parameters))
        self.others = [p for group in self.groups for p in group["params"] if id(p) not in own]
        """What the groups have besides: frozen parameters, or those of other modules."""

        self.normalizes_steps = all(map(is_normalizing, optimizers))
        self._are_of_adam = list(map(_is_adam, self.owners))
        unknown = [one for one in optimizers if not (is_normalizing(one) or isinstance(one, SGD))]
        self.unknown_beside_adam = ""
        """The name of an optimizer that is neither like Adam nor SGD, if another is like Adam."""
        if unknown and any(map(is_normalizing, optimizers)):
            self.unknown_beside_adam = type(unknown[0]).__name__
        # This list keeps its objects alive, so no others can get their ids.
        self._contents = self.contents(listed, parameters)
        self.ids = list(map(id, self._contents))

    def momenta(self) -> npt.NDArray[np.float64]:
        """Return two rows with an item for each tensor: beta, and the noise that is left.

        beta is Adam's beta_1, or a group's `momentum`, or 0. The second row has the part of the
        gradient's variance that Adam's momentum leaves, times 1 + beta_1. It is 1 for other
        optimizers, since Muon and Lion normalize what their momentum has left.
        """
        rows = np.zeros((2, len(self.groups) + 1))
        rows[1] = 1
        for number, group in enumerate(self.groups):
            # A schedule may change the betas in any step.
            betas = group.get("betas") if self._are_of_adam[number] else None
            beta = group.get("momentum") if betas is None else betas[0]
            if isinstance(beta, Real | Tensor) and 0 < (beta := float(beta)) < 1:
                rows[:, number] = beta, 1.0 if betas is None else 1 - beta
        of_tensors: npt.NDArray[np.float64] = rows[:, self.indexes]
        return of_tensors

    def contents(self, listed: Sequence[Optimizer], parameters: Iterable[Tensor]) -> list[Any]:
        """Return the present optimizers, groups and parameters, whose ids should be `ids`."""
        contents: list[Any] = list(parameters)
        for optimizer in dict.fromkeys([*listed, *self.optimizers]):
            contents.append(optimizer)
            for group in optimizer.param_groups:
                contents += group, *group["params"]
        return contents
