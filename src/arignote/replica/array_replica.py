"""Support for Theano-MPI-style models, which update their own parameter arrays.

`params` may hold NumPy arrays, torch tensors, shared variables of PyTensor (anything with
`get_value` and `set_value`), and arrays that cannot be written to, such as JAX's. They are copied
to flat vectors and back. Their gradients are not accessible, so the rule must exchange weights.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import torch
from torch.utils.dlpack import from_dlpack

from arignote.base.errors import UserError
from arignote.replica.base import Allocate, Replica, lay_out, shapes_of


class ArrayReplica(Replica):
    """Exposes the `params` arrays of a Theano-MPI-style model as flat vectors.

    `params` is read again for each exchange, because many frameworks create new arrays in each
    step. Results are written in place into arrays and shared variables. If some arrays are
    immutable, `params` is replaced with a list of new arrays.

    Args:
        model: has a list `params`.

    Raises:
        UserError: `params` is empty, or holds something other than arrays of floats.
    """

    def __init__(self, model: Any, *, allocate: Allocate) -> None:
        self._model = model
        if not isinstance(model.params, (list, tuple)):
            raise UserError(
                "the model's params attribute must be a list of arrays, but it is a "
                f"{type(model.params).__name__}"
            )
        tensors = [_as_tensor(array, index) for index, array in enumerate(model.params)]
        if not tensors:
            raise UserError("the model's params list is empty, so there is nothing to synchronize")
        self.shapes = shapes_of(tensors)
        self._vectors, places = lay_out(tensors, allocate)
        views = {id(place.tensor): place.view for place in places}
        self._views = [views[id(tensor)] for tensor in tensors]
        """The part of `_vectors` for each array, in the order of `params`."""
        self._is_current = False

    def _read(self) -> list[torch.Tensor]:
        """Return the model's current arrays as tensors.

        Raises:
            UserError: their number, a shape or a dtype has changed.
        """
        tensors = [_as_tensor(array, index) for index, array in enumerate(self._model.params)]
        if len(tensors) != len(self._views):
            raise UserError(
                f"the length of the model's params list changed from {len(self._views)} to "
                f"{len(tensors)}. The train_iter method must not add or remove parameters."
            )
        for index, (tensor, view) in enumerate(zip(tensors, self._views, strict=True)):
            if (tensor.dtype, tensor.shape) != (view.dtype, view.shape):
                raise UserError(
                    f"params[{index}] changed from {_describe(view)} to {_describe(tensor)}. The "
                    "train_iter method must not change the shape or dtype of a parameter."
                )
        return tensors

    @property
    def parameters(self) -> tuple[torch.Tensor, ...]:  # type: ignore[override]
        """Flat copies of the model's arrays, with one vector per dtype."""
        if not self._is_current:
            for tensor, view in zip(self._read(), self._views, strict=True):
                view.copy_(tensor)
            self._is_current = True
        return self._vectors

    def collect_parameters(self) -> None:
        self._is_current = False

    def publish_parameters(self) -> None:
        # If the copies were not refreshed after the model's update, they are stale.
        if not self._is_current:
            return
        params = list(self._model.params)
        for index, view in enumerate(self._views):
            array = params[index]
            if hasattr(array, "set_value"):
                array.set_value(view.numpy())
            elif isinstance(array, (torch.Tensor, np.ndarray)):
                _as_tensor(array, index).copy_(view)
            else:
                params[index] = _new_array(view, array)
        if any(new is not old for new, old in zip(params, self._model.params, strict=True)):
            # A tuple must stay a tuple, because JAX treats a list as a different structure.
            self._model.params = type(self._model.params)(params)

    def named_tensors(self) -> dict[str, torch.Tensor]:
        """Return the arrays, named by their index in `params`."""
        return {f"params.{index}": tensor for index, tensor in enumerate(self._read())}

    def load_named_tensors(self, tensors: dict[str, torch.Tensor]) -> None:
        for index, view in enumerate(self._views):
            view.copy_(tensors[f"params.{index}"])
        self._is_current = True
        self.publish_parameters()

    @property
    def learning_rate(self) -> float:
        """The value of the model's `shared_lr`, or NaN if it has none."""
        shared = getattr(self._model, "shared_lr", None)
        if shared is None:
            return math.nan
        return float(shared.get_value())

    def _shared_state(self) -> list[Any]:
        """Return the shared variables that hold a Theano-MPI model's learning rate and momentum."""
        variables = []
        if hasattr(self._model, "shared_lr"):
            variables.append(self._model.shared_lr)
        variables.extend(getattr(self._model, "vels", []))
        return variables

    def optimizer_state(self) -> dict[str, Any]:
        """Return `shared_lr`, `vels` and the result of `state_dict`, if the model has them."""
        state: dict[str, Any] = {"shared": [v.get_value() for v in self._shared_state()]}
        if hasattr(self._model, "state_dict"):
            state["model"] = self._model.state_dict()
        return state

    def load_optimizer_state(self, state: dict[str, Any]) -> None:
        for variable, value in zip(self._shared_state(), state["shared"], strict=True):
            variable.set_value(value.numpy())
        if "model" in state:
            self._model.load_state_dict(state["model"])


def _as_tensor(array: Any, index: int) -> torch.Tensor:
    """Return a tensor that shares the memory of `array`, which is `params[index]`."""
    value = array
    if hasattr(array, "get_value"):
        # Without `borrow`, a shared variable would return a copy.
        value = array.get_value(borrow=True)
    if isinstance(value, torch.Tensor):
        tensor = value.detach()
    elif isinstance(value, np.ndarray) and value.flags.writeable:
        tensor = torch.from_numpy(value)
    elif hasattr(value, "__array_namespace__") and not isinstance(value, (np.ndarray, np.generic)):
        tensor = from_dlpack(value)
    else:
        raise UserError(
            f"params[{index}] must be a writable NumPy array, a PyTorch tensor, a JAX array or a "
            f"PyTensor shared variable, but it is a {type(value).__name__}"
        )
    if not tensor.is_floating_point():
        raise UserError(
            f"params[{index}] is {_describe(tensor)}, but only floating-point arrays can be "
            "averaged across workers. Move other arrays out of params."
        )
    return tensor


def _new_array(values: torch.Tensor, like: Any) -> Any:
    """Convert `values` to an array with the same library and dtype as `like`."""
    # `from_dlpack` would bind the array to a device, and JAX would then compile its functions
    # again. We pass bytes because NumPy has no bfloat16 of its own.
    content = values.cpu().flatten().view(torch.uint8).numpy().view(like.dtype)
    return like.__array_namespace__().asarray(content.reshape(values.shape), copy=True)


def _describe(tensor: torch.Tensor) -> str:
    return f"{str(tensor.dtype).removeprefix('torch.')} {tuple(tensor.shape)}"
