"""Notice a few rows that the script sets between two steps, such as the embeddings of new tokens.

The samples of `replaced.py` may miss them. That does no harm if a rule only averages the weights.
But an outer optimizer takes such a change for a step, and its momentum repeats it several times. So
for such rules we read the first elements of every row.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import nn

from arignote.base.accelerator import Reading
from arignote.replica.base import real
from arignote.rules.replaced import Part, is_clipping

_TABLES = (nn.Embedding, nn.EmbeddingBag)
_COLUMNS = 4
"""So many elements of each row are read. They share a line of the cache."""
_FEW = 1 / 8
"""If a larger fraction of the elements has changed, the samples of `replaced.py` show that."""
_LARGE = 0.25
"""A change is large if it exceeds this fraction of the tensor's root mean square.

Pruning and clipping after each step only take back a part of that step, which is far smaller.
"""


class SetRows:
    """Finds the tensors in which some rows have changed by much since `remember`."""

    def __init__(self, module: nn.Module, tensors: Mapping[Part, torch.Tensor]) -> None:
        self._tensors = tensors
        layers = (one for one in module.modules() if isinstance(one, _TABLES))
        self._renormalized = {id(layer.weight) for layer in layers if layer.max_norm is not None}
        """Each forward pass shrinks some rows of these, which is a part of the step."""
        self.known = self._read()
        """The first elements of all rows, as the last step has left them."""
        self._early: Reading | None = None

    def _read(self) -> torch.Tensor:
        heads = [_head(tensor) for tensor in self._tensors.values()]
        self._lengths = [len(head) for head in heads]
        return torch.cat([head.to(heads[0].device) for head in heads])

    def remember(self) -> None:
        """Take the present weights as those that the script has not touched."""
        self.known = self._read()
        self._early = None

    def before_backward(self) -> None:
        """Compare now, so that `changed` need not wait for the backward pass on a GPU."""
        self._early = Reading((self._read() != self.known).any())

    def changed(self) -> list[Part]:
        """Return the parts whose rows the script has set."""
        if self._early is not None and not self._early.get():
            return []
        now = self._read()
        if torch.equal(now, self.known):
            return []
        parts = []
        olds = self.known.split_with_sizes(self._lengths)
        news = now.split_with_sizes(self._lengths)
        for part, old, new in zip(self._tensors, olds, news, strict=True):
            if id(self._tensors[part]) in self._renormalized:
                continue
            if _are_rows_set(old.float(), new.float()):
                parts.append(part)
        return parts


def _are_rows_set(old: torch.Tensor, new: torch.Tensor) -> bool:
    change = (new - old).abs()
    if change.count_nonzero() > _FEW * len(change):
        return False
    if not change.max() > _LARGE * old.square().mean().sqrt():
        return False
    # The first clipping of the weights may cut far, and still belongs to the step.
    return not is_clipping(old.cpu().numpy(), new.cpu().numpy())


def _head(tensor: torch.Tensor) -> torch.Tensor:
    """Return the first elements of each row, as a vector."""
    head = real(tensor.detach())
    while head.ndim > 2:
        head = head[..., 0]
    if head.ndim == 2:
        head = head[:, :_COLUMNS]
    return head.reshape(-1)
