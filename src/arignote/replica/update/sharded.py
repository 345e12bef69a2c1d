"""A sharded optimizer: each worker updates its slice of the flat parameter vectors.

An elementwise optimizer treats every element alike, so it can also update slices of parameters. We
create another instance of the user's optimizer class, with the same parameter groups, for this
worker's part of each parameter. The parts are split into pieces that fit into the cache. This
divides the optimizer's memory and time by the number of workers. The result is bitwise identical to
that without sharding, unless gradients are clipped: their norm is then rounded differently. For the
most common optimizers, `one_pass` runs instead of torch's update.

This is stage 1 of ZeRO (Rajbhandari et al. 2020, arXiv 1910.02054), with two differences: the
slices are those of the exchange's reduce-scatter, and checkpoints contain the whole state, so that
a run can resume with any number of workers.
"""

from __future__ import annotations

import copy
import inspect
import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn

from arignote.base import internals
from arignote.base.errors import UserError
from arignote.replica.base import Place, Shards
from arignote.replica.update import one_pass

PIECE = 1 << 16
"""The number of elements in a piece. Its update should fit into a core's private cache."""

ELEMENTWISE = (
    "SGD",
    "Adam",
    "AdamW",
    "RMSprop",
    "Adagrad",
    "Adadelta",
    "Adamax",
    "NAdam",
    "RAdam",
    "ASGD",
    "Rprop",
)
"""Optimizers of torch.optim whose update of an element depends on that element alone."""
_SCALARS = ("step", "eta", "mu", "mu_product")
"""Optimizer state that is a single number per parameter."""


def is_elementwise(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether `optimizer` is a built-in PyTorch optimizer that updates elementwise.

    Subclasses are excluded. So are fused optimizers, which round the last elements of a tensor
    differently, so slicing would change the result.
    """
    kind = type(optimizer)
    known = kind.__name__ in ELEMENTWISE and getattr(torch.optim, kind.__name__) is kind
    return known and not any(group.get("fused") for group in optimizer.param_groups)


class _Piece(NamedTuple):
    """A part of a parameter that this worker updates."""

    tensor: nn.Parameter
    """The part as a parameter, whose `grad` is a view of the flat gradient vector."""
    owner: torch.Tensor
    """The whole parameter."""
    part: slice
    """The elements of `owner` that this piece covers."""
    vector: int | None
    """The index of the flat vector in which the piece begins at `start`, or None for a dummy."""
    start: int


class ShardedOptimizer:
    """Runs `optimizer` on this worker's slices of its parameters.

    Args:
        optimizer: the user's optimizer, whose groups still determine the learning rates.
        places: where each parameter is in the vectors, by its id.
        vectors, gradients: the flat vectors of parameters and gradients.
        shards: this worker's slices of the vectors, and the collectives to reach other workers.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        places: Mapping[int, Place],
        vectors: Sequence[torch.Tensor],
        gradients: Sequence[torch.Tensor],
        shards: Shards,
    ) -> None:
        self.optimizer = optimizer
        self._vectors = [one.common for one in shards.common] or vectors
        self._gradients = gradients
        self._places = places
        self._shards = shards
        self._groups = [self._cut(group["params"]) for group in optimizer.param_groups]
        own_groups = [
            {**_hyperparameters(group), "params": [piece.tensor for piece in pieces]}
            for group, pieces in zip(optimizer.param_groups, self._groups, strict=True)
        ]
        # `defaults` may have keys that the constructor does not take.
        known = inspect.signature(type(optimizer).__init__).parameters
        defaults = {key: value for key, value in optimizer.defaults.items() if key in known}
        self._own = type(optimizer)(own_groups, **defaults)
        # The optimizer may already have state: from a checkpoint, or, for Adagrad, initially.
        self._take_state(optimizer)
        optimizer.register_load_state_dict_post_hook(self._take_state)

    def _take_state(self, optimizer: torch.optim.Optimizer) -> None:
        """Take this worker's shard of the user's optimizer state, and free the full state."""
        self.load_state_dict(optimizer.state_dict())
        optimizer.state.clear()

    def _cut(self, group: Sequence[torch.Tensor]) -> list[_Piece]:
        """Split this worker's shard of a parameter group into cache-sized pieces.

        The first piece is a one-element dummy with a zero gradient. It shows which state the
        optimizer keeps for this group, even on a worker whose shard has no part of the group.
        """
        pieces: list[_Piece] = []
        for parameter in group:
            if id(parameter) not in self._places:
                continue
            if not pieces:
                dummy = nn.Parameter(parameter.detach().reshape(-1)[:1].clone())
                dummy.grad = torch.zeros_like(dummy)
                pieces.append(_Piece(dummy, parameter, slice(0, 1), None, 0))
            _, _, number, start = self._places[id(parameter)]
            own = self._shards.slices[number]
            # This range is empty if the parameter lies outside of this worker's slice.
            low = max(start, own.start)
            high = min(start + parameter.numel(), own.stop)
            for begin in range(low, high, PIECE):
                end = min(begin + PIECE, high)
                tensor = nn.Parameter(self._vectors[number][begin:end].detach())
                tensor.grad = self._gradients[number][begin:end]
                part = slice(begin - start, end - start)
                pieces.append(_Piece(tensor, parameter, part, number, begin))
        return pieces

    @property
    def _in_one_pass(self) -> bool:
        on_cpu = self._gradients[0].device.type == "cpu"
        return on_cpu and one_pass.supports(self.optimizer)

    @property
    def can_average(self) -> bool:
        """Whether `step` can average the gradients of all workers itself."""
        return bool(self._shards.rows) and self._in_one_pass

    def step(self, *, average: bool = False, factor: float = 1.0) -> None:
        """Update this worker's slices once, with the current hyperparameters.

        Args:
            average: whether the gradients still have to be averaged.
            factor: a scale for gradient clipping, which requires already averaged gradients.
        """
        # The user's optimizer never steps, and a scheduler would warn about that.
        internals.mark_as_stepped(self.optimizer)
        if len(self.optimizer.param_groups) != len(self._groups):
            raise UserError(
                "a parameter group was added to the optimizer after training started. Add all "
                "parameter groups in the model's optimizer() method."
            )
        for own, group in zip(self._own.param_groups, self.optimizer.param_groups, strict=True):
            own.update(_hyperparameters(group))
        for common, own_slice in zip(self._shards.common, self._shards.slices, strict=False):
            common.publish(own_slice)
        if self._in_one_pass:
            self._update_in_one_pass(average, factor)
            return
        if factor != 1:
            for part in self._own_gradients():
                part.mul_(factor)
        self._own.step()

    def _update_in_one_pass(self, average: bool, factor: float) -> None:
        for group, pieces in zip(self.optimizer.param_groups, self._groups, strict=True):
            for tensor, _, _, vector, start in pieces:
                if average and vector is not None:
                    rows = self._shards.rows[vector]
                else:
                    # The mean of a single row is that row, so the same loop applies.
                    assert tensor.grad is not None
                    rows = tensor.grad.numpy()[None]
                    start = 0
                state = self._own.state[tensor]
                one_pass.update(type(self.optimizer), group, tensor, state, rows, start, factor)

    def _own_gradients(self) -> list[torch.Tensor]:
        return [v[part] for v, part in zip(self._gradients, self._shards.slices, strict=True)]

    def clipping_factor(self, max_norm: float) -> float:
        """Return the gradient scale that `clip_grad_norm_` would apply, using a float64 norm.

        All ranks must call this.
        """
        own = self._own_gradients()
        norms = [float(torch.linalg.vector_norm(part, dtype=torch.float64)) for part in own]
        norm = math.sqrt(self._shards.allreduce(math.fsum(n**2 for n in norms)))
        # This order of arguments keeps NaN.
        return min(max_norm / (norm + 1e-6), 1.0)

    def state_dict(self) -> dict[str, Any]:
        """Gather the full optimizer state dict from all shards. All ranks must call this.

        This overwrites the gradient vectors, which are used as buffers.
        """
        # The dummy of each group shows which keys the state of its parameters has.
        dummies: list[dict[str, Any]] = [
            self._own.state.get(pieces[0].tensor, {}) if pieces else {} for pieces in self._groups
        ]
        keys = {key for dummy in dummies for key in dummy if key not in _SCALARS}
        # Each key takes a collective call, so all workers must use the same order.
        flat = {key: self._flat(key) for key in sorted(keys)}
        state: dict[int, dict[str, Any]] = {}
        index = 0
        for group, dummy in zip(self.optimizer.param_groups, dummies, strict=True):
            for parameter in group["params"]:
                if dummy and id(parameter) in self._places:
                    _, _, number, start = self._places[id(parameter)]
                    part = slice(start, start + parameter.numel())
                    state[index] = {}
                    for key, value in dummy.items():
                        if key in _SCALARS:
                            state[index][key] = copy.deepcopy(value)
                        else:
                            state[index][key] = flat[key][number][part].view(parameter.shape)
                index += 1
        return {**self.optimizer.state_dict(), "state": state}

    def _flat(self, key: str) -> list[torch.Tensor]:
        """All-gather the optimizer state `key` into flat vectors (undefined where absent)."""
        for pieces in self._groups:
            for piece in pieces[1:]:
                state = self._own.state.get(piece.tensor, {})
                if key in state and piece.tensor.grad is not None:
                    piece.tensor.grad.copy_(state[key])
        for gradient in self._gradients:
            self._shards.gather(gradient)
        return [gradient.clone() for gradient in self._gradients]

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load this worker's shard from a full optimizer state dict."""
        owners = [p for group in self.optimizer.param_groups for p in group["params"]]
        whole = {id(owner): state["state"].get(i, {}) for i, owner in enumerate(owners)}
        # Check all parameters, so that every worker raises the same error.
        for index, owner in enumerate(owners):
            if id(owner) in self._places:
                _check_sizes(whole[id(owner)], owner, index)
        self._own.state.clear()
        for pieces in self._groups:
            for piece in pieces:
                if saved := whole[id(piece.owner)]:
                    self._own.state[piece.tensor] = _state_of_piece(saved, piece)


def _check_sizes(whole: Mapping[str, Any], parameter: torch.Tensor, index: int) -> None:
    """Raise a UserError if loaded state has the wrong size.

    PyTorch does not check this, and the fused update would access memory out of bounds.
    """
    for key, value in whole.items():
        if key not in _SCALARS and value.numel() != parameter.numel():
            raise UserError(
                f"parameter {index} of the optimizer has shape {tuple(parameter.shape)}, but the "
                f"loaded state {key!r} has shape {tuple(value.shape)}. Load state that was saved "
                "for the same parameters, in the same order."
            )


def _state_of_piece(whole: Mapping[str, Any], piece: _Piece) -> dict[str, Any]:
    """Return a copy of the part of a parameter's optimizer state that belongs to `piece`."""
    state = {}
    for key, value in whole.items():
        if key in _SCALARS:
            state[key] = copy.deepcopy(value)
        else:
            state[key] = value.reshape(-1)[piece.part].to(piece.tensor.device, copy=True)
    return state


def _hyperparameters(group: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in group.items() if key != "params"}
