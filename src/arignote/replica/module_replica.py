"""The model replica for custom training loops, which leaves the module's tensors in place.

Gradients are copied into flat vectors as backward computes them (`gradients/`). Weights are
copied into flat vectors before an exchange, and back afterwards, but only if the rule exchanges
them.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Sequence, Set
from operator import attrgetter
from typing import Any

import torch
from torch import nn

from arignote.replica import views
from arignote.replica.base import Allocate, FlatCopies, by_dtype, real, shapes_of
from arignote.replica.gradients.flat import FlatGradients
from arignote.replica.groups import Groups
from arignote.replica.optimizers import only_follows, wrapped_optimizers
from arignote.replica.torch_replica import (
    BaseModuleReplica,
    plain_vector,
    refuse_shared_memory,
)

_bytes_of = attrgetter("nbytes")


def layout_of(module: nn.Module) -> list[list[Any]]:
    """Return [name, shape, dtype] for each trained parameter, for comparison across workers."""
    return [
        [name, list(parameter.shape), str(parameter.dtype)]
        for name, parameter in module.named_parameters()
        if parameter.requires_grad
    ]


def fingerprint(module: nn.Module, others: Iterable[torch.Tensor] = ()) -> int:
    """Return a 20-bit checksum of the module's parameter layout and the shapes of `others`."""
    layout = layout_of(module), [tensor.shape for tensor in others]
    # The workers compare it by the sum of its squares, which must be exact in float64.
    return zlib.crc32(repr(layout).encode()) % (1 << 20)


def identity(tensor: torch.Tensor) -> tuple[object, ...]:
    """Return a tensor's id, dtype, device and shape, which determine its flat-vector location."""
    return id(tensor), tensor.dtype, tensor.device, tensor.shape


class ModuleReplica(BaseModuleReplica):
    """A replica that exposes a module from a custom training loop as flat vectors.

    Args:
        module: the model; parameters without requires_grad are excluded from all exchanges.
        optimizers: the optimizers that update it.
        allocate: allocates the flat vectors (a route's `allocate`).
        gradients: whether the rule exchanges gradients.
        weights: whether the rule exchanges weights.
        in_place: whether the rule edits weights through `_tensors`, and rarely needs flat copies.
        follows_optimizers: whether to also train tensors that are added to the optimizers later,
            even if they do not belong to the module.

    Raises:
        UserError: nothing to train, or an optimizer updates tensors that are not the module's.
    """

    def __init__(
        self,
        module: nn.Module,
        optimizers: Sequence[torch.optim.Optimizer],
        *,
        allocate: Allocate,
        gradients: bool,
        weights: bool,
        in_place: bool = False,
        follows_optimizers: bool = True,
    ) -> None:
        super().__init__(module, optimizers)
        self.optimizers = list(optimizers)
        self._follows_optimizers = follows_optimizers
        self.averaged_in_backward = gradients
        self.run_update: Callable[[], None] = lambda: None
        """Runs the optimizer's original step; set before a rule calls `update`."""
        self.left_to_others: Set[int] = frozenset()
        """The ids of parameters whose gradients are averaged by a module attached later."""
        self._allocate = allocate
        self._seen: tuple[Groups, list[bool], list[int]] | None = None
        # Complex numbers come first in their vector, where they are aligned.
        self.trained.sort(key=lambda parameter: not parameter.is_complex())
        self._is_in_place = in_place
        if in_place:
            refuse_shared_memory(self.trained)
        self.flat_weights = None
        if weights:
            # A rule that edits the weights in place needs no copies in the route's memory.
            for_weights = plain_vector if in_place else allocate
            self.flat_weights = FlatCopies(self.trained, for_weights)
            self.free_copies()
        self._lay_out()

    def _lay_out(self) -> None:
        if self.averaged_in_backward:
            self.flat_gradients = FlatGradients(self.trained, self._allocate, as_in_torch=True)
            self.gradients = self.flat_gradients.vectors
        self.shapes = shapes_of(self.trained)
        self._in_order = [tensor for group in by_dtype(self.trained) for tensor in group]
        self._has_views = any(views.optimized(tensor) is not tensor for tensor in self.trained)
        self._has_complex = any(tensor.is_complex() for tensor in self.trained)
        self._laid_out = set(map(identity, self.trained))

    @property
    def parameters(self) -> tuple[torch.Tensor, ...]:  # type: ignore[override]
        """The flat weight vectors if the rule exchanges weights, or else the trained parameters."""
        if self.flat_weights is None:
            return tuple(parameter.detach() for parameter in self.trained)
        return self.flat_weights.vectors

    def _tensors(self) -> list[torch.Tensor]:
        if not self._is_in_place or self.flat_weights is None:
            return super()._tensors()
        self.flat_weights.is_current = False
        return list(map(real, self._in_order)) if self._has_complex else self._in_order

    def free_copies(self) -> None:
        if self._is_in_place and self.flat_weights is not None:
            self.flat_weights.free()

    def _groups(self, *, is_in_step: bool = False) -> Groups:
        known = self._known_groups
        if is_in_step and known is not None and known.listed == self.optimizers:
            return known
        parameters = views.all_optimized(self._in_order) if self._has_views else self._in_order
        if known is None or list(map(id, known.contents(self.optimizers, parameters))) != known.ids:
            leading = (one for one in self.optimizers if not self.is_follower(one))
            updating = {id(inner): inner for one in leading for inner in wrapped_optimizers(one)}
            known = Groups(list(updating.values()), parameters, self.optimizers)
            self._known_groups = known
        return known

    def is_follower(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether `optimizer` only tracks weights trained by others, as an EMA does."""
        # In a DDP script, a tracker only comes last if it steps in place of the other optimizers.
        if optimizer is self.optimizers[-1] and not self._follows_optimizers:
            return False
        return only_follows(optimizer, self.optimizers, self.trained)

    @property
    def learning_rate(self) -> float:
        """The learning rate of the last optimizer's first parameter group."""
        if not self.optimizers:
            return float("nan")
        rate = self.optimizers[-1].param_groups[0].get("lr")
        if rate is None:
            return float("nan")
        return float(rate)

    def optimized(self) -> list[nn.Parameter]:
        """Return the tensors that the optimizers update."""
        groups = (group for optimizer in self.optimizers for group in optimizer.param_groups)
        return [parameter for group in groups for parameter in group["params"]]

    def _candidates(self) -> Iterable[nn.Parameter]:
        others = self.optimized() if self._follows_optimizers else []
        # Most tensors are both the module's and an optimizer's, and must be listed only once.
        found = {id(p): p for p in (*self.module.parameters(), *others)}
        return (p for key, p in found.items() if key not in self.left_to_others)

    def missing(self) -> list[nn.Parameter]:
        """Return the parameters that require gradients but are not in the flat vectors yet.

        Frozen parameters keep their places, since they may be trained again in the next step, as
        in GANs.
        """
        laid_out = self._laid_out
        return [p for p in self._candidates() if p.requires_grad and identity(p) not in laid_out]

    def may_miss_more(self) -> bool:
        """Return whether the optimizers' parameters have changed, so `missing` needs rechecking.

        This is cheap enough for every step, because it does not walk the modules. It does not
        notice new layers that are not in any optimizer.
        """
        groups = self._groups()
        places = [*map(torch.Tensor.data_ptr, self.trained), *map(_bytes_of, self.trained)]
        seen = groups, list(map(attrgetter("requires_grad"), groups.others)), places
        has_changed = seen != self._seen
        self._seen = seen
        return has_changed

    def to_train(self) -> list[nn.Parameter]:
        """Return the parameters that the flat vectors will hold after `rebuild_layout`."""
        known = {id(parameter) for parameter in self.trained}
        found = [p for p in self._candidates() if p.requires_grad or id(p) in known]
        return sorted(found, key=lambda parameter: not parameter.is_complex())

    def rebuild_layout(self) -> None:
        """Rebuild the flat vectors after parameters were unfrozen, added or moved.

        All ranks must call this.
        """
        self.trained = self.to_train()
        self._lay_out()

    def disable_flat_gradients(self) -> None:
        self.flat_gradients = None
        self.gradients = ()

    def reason_not_to_shard(self) -> str:
        return "each worker keeps the full optimizer state in a custom training loop"

    def update(self) -> None:
        self.run_update()

    def optimizer_state(self) -> dict[str, Any]:
        return {"optimizers": [optimizer.state_dict() for optimizer in self.optimizers]}

    def load_optimizer_state(self, state: dict[str, Any]) -> None:
        for optimizer, saved in zip(self.optimizers, state["optimizers"], strict=True):
            optimizer.load_state_dict(saved)
