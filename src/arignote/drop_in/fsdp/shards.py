"""Expose this worker's FSDP shards as plain parameters, so that a rule can synchronize them."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from arignote.base.internals import is_wrapper
from arignote.base.internals.dtensor import mesh_of
from arignote.base.internals.fsdp import local_tensor, local_tensors, sharded_parameter
from arignote.drop_in.fsdp import hosts
from arignote.drop_in.unsupported import refuse
from arignote.replica import views


class Shard:
    """This worker's shard of one FSDP parameter.

    Attributes:
        holder: FSDP's internal object for the parameter.
        parameter: returns the DTensor, also while the module holds the gathered parameter.
        number, name: the parameter's index and name in its model.
        view: a plain parameter that shares the shard's memory, or None until a session starts.
        is_new: whether it has a gradient that bsp is yet to average.
        wire_dtype: see `gradients.wire_dtype`.
        has_mean: whether bsp has averaged its gradient since the last step.
        earlier: the previously averaged gradient, held here while FSDP reduces a new gradient.
    """

    def __init__(self, holder: Any) -> None:
        self.holder = holder
        self.parameter: Callable[[], Tensor] = functools.partial(sharded_parameter, holder)
        self.number = 0
        self.name = "a parameter"
        self.view: nn.Parameter | None = None
        self.is_new = False
        self.wire_dtype: torch.dtype | None = None
        self.has_mean = False
        self.earlier: Tensor | None = None

    def current_view(self) -> nn.Parameter:
        """Return a plain parameter that views the shard, updating it if FSDP moved the storage."""
        parameter = self.parameter()
        values = local_tensor(parameter)
        if self.view is None:
            self.refuse_subclass()
            # An empty shard keeps this element, so that no worker is left without a session.
            self.view = nn.Parameter(values.new_zeros(1))
        if values.numel() and self.view.data_ptr() != values.data_ptr():
            self.view.data = values.detach()
        if views.optimized(self.view) is not parameter:
            views.bind(self.view, parameter)
        return self.view

    def refuse_subclass(self) -> None:
        """Stop with an error if the local shard is an unsupported tensor subclass."""
        values = local_tensor(self.parameter())
        if is_wrapper(values):
            feature = f"FSDP with trainable weights of the tensor subclass {type(values).__name__}"
            refuse(
                feature,
                "Keep the weights as plain tensors, for example by disabling float8 all-gather.",
            )

    def is_on_substitute(self) -> bool:
        """Return whether the parameter is on a per-host mesh that replaced the script's mesh."""
        return mesh_of(self.parameter()) in hosts.substitutes.values()

    def set_earlier_aside(self) -> None:
        """Move an already averaged gradient out of `.grad`, so that it is not rounded twice."""
        parameter = self.parameter()
        if self.has_mean and self.wire_dtype not in (None, parameter.dtype):
            self.earlier, parameter.grad = parameter.grad, None

    def add_earlier(self) -> None:
        """Restore the gradient that `set_earlier_aside` saved, and add the new gradient to it."""
        if self.earlier is None:
            return
        parameter = self.parameter()
        if parameter.grad is not None:
            local_tensor(self.earlier).add_(local_tensor(parameter.grad))
        parameter.grad, self.earlier = self.earlier, None


class Places:
    """Cheaply detects whether any shard's parameter was replaced or its storage moved."""

    def __init__(self, shards: Sequence[Shard]) -> None:
        self._holders = [shard.holder for shard in shards]
        self._parameters: list[Tensor] = []
        """Holding the parameters prevents other objects from reusing their ids."""
        self._places: list[int] = []

    def have_changed(self) -> bool:
        """Return whether a parameter has been replaced or has moved since the last call."""
        parameters = list(map(sharded_parameter, self._holders))
        places = [*map(id, parameters), *map(Tensor.data_ptr, local_tensors(parameters))]
        before = self._places
        self._parameters = parameters
        self._places = places
        return places != before


class ShardedModel(nn.Module):
    """A module whose parameters are plain views of the shards, under their original names."""

    def __init__(self, shards: Sequence[Shard]) -> None:
        super().__init__()
        self._named = [(shard.name, shard.current_view()) for shard in shards]
        for number, (_, view) in enumerate(self._named):
            self.register_parameter(str(number), view)

    def named_parameters(self, *_: Any, **__: Any) -> Iterator[tuple[str, nn.Parameter]]:
        return iter(self._named)
