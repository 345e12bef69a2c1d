"""Cache the mapping from a replica's tensors to their optimizer parameter groups."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
from torch import Tensor
from torch.optim import SGD, Optimizer

_NORMALIZING = re.compile("Ada(?!pt)|Muon|Lion|Lamb|LAMB|RMS|SOAP|Shampoo")


def is_normalizing(optimizer: Optimizer) -> bool:
    """Return whether the optimizer normalizes its updates like Adam, judging by its class names."""
    return any(_NORMALIZING.search(kind.__name__) for kind in type(optimizer).__mro__)


def _is_adam(optimizer: Optimizer) -> bool:
    return any("Adam" in kind.__name__ for kind in type(optimizer).__mro__)


class Groups:
    """Maps each of a replica's tensors to the optimizer parameter group that updates it.

    Args:
        parameters: the replica's tensors, as they appear in the optimizers' parameter groups.
        listed: all optimizers of the replica, including wrappers and trackers such as an EMA.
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
        """The index of the last group that contains each tensor, or `len(groups)` if none does."""
        self.indexes = np.array(self.numbers, int)
        self.without_group = [i for i, n in enumerate(self.numbers) if n == len(self.groups)]
        own = set(map(id, parameters))
        self.others = [p for group in self.groups for p in group["params"] if id(p) not in own]
        """The groups' remaining parameters, which are frozen or belong to other modules."""

        self.normalizes_steps = all(map(is_normalizing, optimizers))
        self._are_of_adam = list(map(_is_adam, self.owners))
        unknown = [one for one in optimizers if not (is_normalizing(one) or isinstance(one, SGD))]
        self.unknown_beside_adam = ""
        """The name of an optimizer that is neither like Adam nor SGD, if another is like Adam."""
        if unknown and any(map(is_normalizing, optimizers)):
            self.unknown_beside_adam = type(unknown[0]).__name__
        # Keep these objects alive, so that other objects cannot reuse their ids.
        self._contents = self.contents(listed, parameters)
        self.ids = list(map(id, self._contents))

    def noise_left(self) -> npt.NDArray[np.float64]:
        """Return a gradient noise factor per tensor: 1 - beta_1 for Adam, and 1 otherwise.

        For Adam, this is the fraction of the gradient's variance that remains after momentum, times
        1 + beta_1. Muon and Lion get 1, because they normalize after applying momentum.
        """
        left = np.ones(len(self.groups) + 1)
        for number, group in enumerate(self.groups):
            # A schedule may change the betas in any step.
            betas = group.get("betas") if self._are_of_adam[number] else None
            if betas is not None and 0 < (beta := float(betas[0] or 0)) < 1:
                left[number] -= beta
        of_tensors: npt.NDArray[np.float64] = left[self.indexes]
        return of_tensors

    def contents(self, listed: Sequence[Optimizer], parameters: Iterable[Tensor]) -> list[Any]:
        """List the current parameters, optimizers and groups, for detecting changes to them."""
        contents: list[Any] = list(parameters)
        for optimizer in dict.fromkeys([*listed, *self.optimizers]):
            contents.append(optimizer)
            for group in optimizer.param_groups:
                contents += group, *group["params"]
        return contents
