"""Replicas that expose a PyTorch module's weights and gradients as flat vectors.

In our own trainer (`TorchReplica`), parameters are views of flat vectors too, so an exchange
needs no copies. The module and the optimizer keep their parameter objects.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import nn

from arignote.base import internals
from arignote.base.errors import CheckpointError, UserError
from arignote.replica import buffers
from arignote.replica.base import (
    Allocate,
    FlatCopies,
    GradientListener,
    Place,
    Replica,
    Shards,
    by_dtype,
    lay_out,
    shapes_of,
)
from arignote.replica.gradients.factors import DenseFactors, Passes, layers_of
from arignote.replica.gradients.flat import FlatGradients
from arignote.replica.gradients.passes import OwnPasses
from arignote.replica.groups import Groups
from arignote.replica.update import one_pass
from arignote.replica.update.sharded import ELEMENTWISE, ShardedOptimizer, is_elementwise


def trained_parameters(
    module: nn.Module, optimizers: Iterable[torch.optim.Optimizer]
) -> list[nn.Parameter]:
    """Return the parameters of `module` that require a gradient.

    Raises:
        UserError: there is nothing to train, or an optimizer has tensors of another module.
    """
    tensors = [*module.parameters(), *module.buffers()]
    if any(nn.parameter.is_lazy(tensor) for tensor in tensors):
        raise UserError(
            "the module has a lazy layer whose weights are not initialized yet. Run one batch "
            "through the module first to initialize them."
        )
    trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
    if not trained:
        raise UserError(
            "the module has no parameters with requires_grad=True, so there is nothing to train"
        )
    own = {id(parameter) for parameter in module.parameters()}
    for optimizer in optimizers:
        for parameter in _optimized(optimizer):
            if id(parameter) not in own:
                raise UserError(
                    f"the optimizer updates a tensor of shape {tuple(parameter.shape)} that is "
                    "not a parameter of the module. Register the tensor as a parameter, or "
                    "create the optimizer from module.parameters()."
                )
    return trained


def refuse_shared_memory(parameters: Iterable[torch.Tensor]) -> None:
    """Raise a UserError if two distinct parameters start at the same memory address."""
    memory = [parameter.data_ptr() for parameter in parameters if parameter.numel()]
    if len(set(memory)) < len(memory):
        raise UserError(
            "two distinct parameters share the same memory, and training would untie them. To "
            "tie weights, assign the parameter itself, as in decoder.weight = encoder.weight"
        )


def plain_vector(elements: int, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Allocate an ordinary zeroed vector, rather than a communication buffer."""
    return torch.zeros(elements, dtype=dtype, device=device)


class BaseModuleReplica(Replica):
    """Base class for replicas of PyTorch modules.

    Args:
        module: the model; parameters without requires_grad are excluded from all exchanges.
        optimizers: the optimizers that update it.

    Raises:
        UserError: nothing to train, or an optimizer updates tensors that are not the module's.
    """

    flat_weights: FlatCopies | None = None
    """Flat copies of the weights, used when the parameters are not views of flat vectors."""
    flat_gradients: FlatGradients | None = None
    _known_groups: Groups | None = None

    def __init__(self, module: nn.Module, optimizers: Iterable[torch.optim.Optimizer]) -> None:
        self.module = module
        self.trained = trained_parameters(module, optimizers)
        self.shapes = shapes_of(self.trained)
        self.constants = tuple(p for p in module.parameters() if not p.requires_grad)
        self._flat_buffers: FlatCopies | None = None
        self.passes: Callable[[], Passes | None] = lambda: None
        """A weak reference to the object that tracks the backward passes."""

    @property
    def buffers(self) -> tuple[torch.Tensor, ...]:  # type: ignore[override]
        """Flat copies of the buffers, which `publish_parameters` copies back."""
        if self._flat_buffers is None:
            self._flat_buffers = FlatCopies(self.named_buffers().values(), plain_vector)
        return self._flat_buffers.vectors

    @property
    def has_synchronized_layers(self) -> bool:
        return any(isinstance(layer, nn.SyncBatchNorm) for layer in self.module.modules())

    @property
    def counters(self) -> tuple[torch.Tensor, ...]:  # type: ignore[override]
        """The persistent buffers that are not averaged, such as `num_batches_tracked`."""
        found = buffers.buffers_of(self.module, persistent=True).values()
        return tuple(buffer for buffer in found if not buffers.is_averaged(buffer))

    def named_buffers(self) -> dict[str, torch.Tensor]:
        found = buffers.buffers_of(self.module, persistent=True).items()
        return {name: buffer for name, buffer in found if buffers.is_averaged(buffer)}

    def buffer_state(self) -> dict[str, torch.Tensor]:
        return {name: buffer.detach() for name, buffer in buffers.buffers_of(self.module).items()}

    def load_buffer_state(self, state: Mapping[str, torch.Tensor] | Sequence[torch.Tensor]) -> None:
        if not isinstance(state, Mapping):
            state = buffers.from_vectors(self.module, state)
        buffers.load_buffers(self.module, state)
        self._flat_buffers = None

    def fit_buffers(self, tensors: Mapping[str, torch.Tensor]) -> None:
        buffers.fit_buffers(self.module, tensors)

    def collect_gradients(self) -> None:
        if self.flat_gradients is not None:
            self.flat_gradients.collect()

    def listen(self, listener: GradientListener | None) -> None:
        if self.flat_gradients is not None:
            self.flat_gradients.listener = listener

    def layer_places(self, *, by_class: bool = False) -> tuple[list[Place], list[Place]]:
        places = self.flat_gradients.places if self.flat_gradients else {}
        return layers_of(self.module, places.values(), by_class=by_class)

    def record_factors(self, weight: torch.Tensor, most_rows: float) -> DenseFactors:
        assert self.flat_gradients is not None
        # The rule outlives a model that the script drops, and must not keep all of it alive.
        this = weakref.ref(self)

        def passes() -> Passes | None:
            replica = this()
            return replica.passes() if replica else None

        factors = DenseFactors(weight, most_rows, passes)
        self.flat_gradients.factors[id(weight)] = factors
        return factors

    def collect_parameters(self) -> None:
        """Mark the flat copies of weights and buffers as stale, to refresh them on next use."""
        self._flat_buffers = None
        if self.flat_weights is not None:
            self.flat_weights.is_current = False

    def publish_parameters(self) -> None:
        flat = self._flat_buffers
        self._flat_buffers = None
        if flat is not None:
            flat.publish()
        if self.flat_weights is not None and self.flat_weights.is_current:
            self.flat_weights.publish()

    def load_named_tensors(self, tensors: dict[str, torch.Tensor]) -> None:
        """Load a state dict into the module's existing tensors, in place."""
        self.fit_buffers(tensors)
        self.module.load_state_dict(tensors)
        self.collect_parameters()

    def named_tensors(self) -> dict[str, torch.Tensor]:
        """Return the module's state dict."""
        return {name: tensor.detach() for name, tensor in self.module.state_dict().items()}


class TorchReplica(BaseModuleReplica):
    """The built-in trainer's model and optimizer, with parameters stored in flat vectors.

    Args:
        module: the model; parameters without requires_grad are excluded from all exchanges.
        optimizer: any torch optimizer over (some of) the module's parameters.
        allocate: allocates flat vectors (a route's `allocate`).
        clip_norm: clip the averaged gradient to this 2-norm; 0: off.
        scaler: loss scaling for fp16, if any.

    Raises:
        UserError: nothing to train, or the optimizer updates tensors that are not the module's.
    """

    flat_gradients: FlatGradients
    was_rebuilt = False
    """Whether this replica replaced an earlier one because layers were frozen or unfrozen."""
    _views: tuple[tuple[torch.Tensor, ...], list[torch.Tensor]] | None = None
    """The flat vectors and the cached result of `_tensors` for them."""

    def __init__(
        self,
        module: nn.Module,
        optimizer: torch.optim.Optimizer,
        *,
        allocate: Allocate,
        clip_norm: float = 0.0,
        scaler: torch.amp.GradScaler | None = None,
    ) -> None:
        super().__init__(module, [optimizer])
        for parameter in self.trained:
            if not parameter.is_floating_point():
                raise UserError(
                    f"a parameter has dtype {parameter.dtype}, but only real floating-point "
                    "dtypes are supported here. To train complex parameters, use arignote.attach "
                    "in your own training loop."
                )
        if isinstance(optimizer, torch.optim.LBFGS):
            raise UserError(
                "LBFGS is not supported, because it evaluates the loss several times per step. "
                "Use a different optimizer."
            )
        refuse_shared_memory(self.trained)
        self.optimizer = optimizer
        self.scaler = scaler
        self.clip_norm = clip_norm
        # cuDNN needs the weights of a recurrent layer in a block of memory with its own layout.
        is_recurrent = any(isinstance(layer, nn.RNNBase) for layer in module.modules())
        self._vectors: tuple[torch.Tensor, ...] = ()
        if is_recurrent and not all(parameter.is_cpu for parameter in self.trained):
            self.flat_weights = FlatCopies(self.trained, allocate)
        else:
            self._vectors = flatten(self.trained, allocate)
        self.flat_gradients = FlatGradients(self.trained, allocate, as_in_torch=False)
        self.gradients = self.flat_gradients.vectors
        self.own_passes = OwnPasses(self.flat_gradients)
        self.passes = weakref.ref(self.own_passes)
        self._shard: ShardedOptimizer | None = None

    @property
    def parameters(self) -> tuple[torch.Tensor, ...]:  # type: ignore[override]
        """The flat vectors that back the parameters, or flat copies for RNNs on a GPU."""
        if self.flat_weights is None:
            return self._vectors
        return self.flat_weights.vectors

    @property
    def learning_rate(self) -> float:
        return float(self.optimizer.param_groups[0]["lr"])

    def _groups(self, *, is_in_step: bool = False) -> Groups:
        known = self._known_groups
        if is_in_step and known is not None and known.optimizers[0] is self.optimizer:
            return known
        contents = known.contents([self.optimizer], known.parameters) if known else []
        if known is None or list(map(id, contents)) != known.ids:
            parameters = [tensor for group in by_dtype(self.trained) for tensor in group]
            known = self._known_groups = Groups([self.optimizer], parameters)
        return known

    def _tensors(self) -> list[torch.Tensor]:
        vectors = self.parameters
        if self._views is None or self._views[0] is not vectors:
            self._views = vectors, super()._tensors()
        return self._views[1]

    def backward(self, loss: torch.Tensor, samples: float) -> None:
        """Run the backward pass for a batch of `samples` samples, with loss scaling if enabled."""
        if self.scaler is not None:
            loss = self.scaler.scale(loss)
        self.own_passes.backward(loss, samples)

    def collect_gradients(self) -> None:
        self.own_passes.end()

    def zero_grad(self) -> None:
        """Set all gradients to None, so that the next backward overwrites them.

        Raises:
            UserError: a layer was frozen or unfrozen since the replica was built.
        """
        has_unfrozen = any(parameter.requires_grad for parameter in self.constants)
        has_frozen = not all(parameter.requires_grad for parameter in self.trained)
        if has_unfrozen or has_frozen:
            raise UserError(
                "a layer was frozen or unfrozen in the middle of an epoch, which is not supported. "
                "Freeze or unfreeze layers in build() or on_epoch_end(), or use arignote.attach in "
                "your own training loop."
            )
        self.flat_gradients.zero()

    @torch.no_grad()
    def take_replaced(self) -> None:
        """Move parameters whose `.data` was reassigned back into the flat vectors."""
        self.collect_parameters()
        # This also refreshes copies, into which a rule may write after a validation.
        starts = [vector.data_ptr() for vector in self.parameters]
        if self.flat_weights is not None:
            return
        for tensor, _, vector, start in self.flat_gradients.places.values():
            if tensor.data_ptr() != starts[vector] + start * tensor.element_size():
                part = self.parameters[vector][start : start + tensor.numel()].view(tensor.shape)
                tensor.data = part.copy_(tensor)

    def disable_flat_gradients(self) -> None:
        self.own_passes.close()

    def update(self) -> None:
        """Unscale and clip the gradients, then run the (possibly sharded) optimizer step."""
        if self._shard is not None:
            factor = 1.0
            if self.clip_norm:
                factor = self._shard.clipping_factor(self.clip_norm)
            self._shard.step(average=self.update_averages, factor=factor)
            return
        if self.scaler is not None:
            self.scaler.unscale_(self.optimizer)
        if self.clip_norm:
            torch.nn.utils.clip_grad_norm_(self.trained, self.clip_norm)
        if self.scaler is not None:
            self.scaler.step(self.optimizer)
            self.scaler.update()
        elif internals.has_step_hooks(self.optimizer):
            # The fused update in `one_pass` would not call the hooks.
            self.optimizer.step()
        else:
            one_pass.step(self.optimizer)
        if self.flat_weights is not None:
            self.flat_weights.is_current = False

    @property
    def update_averages(self) -> bool:
        # Clipping needs the norm of the mean before the update.
        return self._shard is not None and self._shard.can_average and not self.clip_norm

    def reason_not_to_shard(self) -> str:
        if self.scaler is not None:
            return "fp16 loss scaling must check the full gradient for overflow"
        if self.flat_weights is not None:
            return "cuDNN keeps the weights of recurrent layers in its own buffer"
        if self.was_rebuilt:
            return "layers were frozen or unfrozen, so their optimizer step counts differ"
        if internals.has_step_hooks(self.optimizer):
            return "the optimizer has step hooks, which expect to see all parameters"
        if not is_elementwise(self.optimizer):
            return (
                f"{type(self.optimizer).__name__} is not known to update each element "
                "independently (only PyTorch's built-in, non-fused optimizers qualify, because "
                "fused optimizers round the last elements of a tensor differently)"
            )
        return ""

    def shard(self, shards: Shards) -> None:
        places = self.flat_gradients.places
        if shards.common:
            # The workers of this host share one copy of the weights, so the parameters move there.
            self._vectors = tuple(one.private_view for one in shards.common)
            for tensor, view, vector, start in places.values():
                part = self.parameters[vector][start : start + tensor.numel()]
                tensor.data = part.view(view.shape)
        self._shard = ShardedOptimizer(
            self.optimizer, places, self.parameters, self.gradients, shards
        )

    def optimizer_state(self) -> dict[str, Any]:
        """Return the optimizer and grad scaler state. If sharded, all ranks must call this."""
        scaler = {}
        if self.scaler is not None:
            scaler = self.scaler.state_dict()
        kind = type(self.optimizer).__name__
        whole = (self._shard or self.optimizer).state_dict()
        return {"optimizer": whole, "kind": kind, "scaler": scaler}

    def take_over(self, old: TorchReplica, state: dict[str, Any]) -> None:
        """Carry over the optimizer state from an `old` replica that trained other parameters."""
        # A state dict numbers its parameters, and the two optimizers number them differently.
        saved = state["optimizer"]["state"]
        before = {
            id(parameter): saved[index]
            for index, parameter in enumerate(_optimized(old.optimizer))
            if index in saved
        }
        now = self.optimizer.state_dict()
        for index, parameter in enumerate(_optimized(self.optimizer)):
            if id(parameter) in before and parameter.requires_grad:
                now["state"][index] = before[id(parameter)]
        self.optimizer.load_state_dict(now)
        if type(self.optimizer) is torch.optim.SGD:
            _fill_momentum_buffers(self.optimizer)
        self.scaler = old.scaler
        self.was_rebuilt = True
        for parameter in self.constants:
            # A frozen parameter must not keep the old flat vectors alive or use a stale gradient.
            parameter.grad = None
            parameter.data = parameter.data.clone()

    def load_optimizer_state(self, state: dict[str, Any]) -> None:
        """Load the optimizer's per-parameter state, keeping its current hyperparameters.

        Raises:
            CheckpointError: the state belongs to a different optimizer or other parameter groups.
        """
        before = state["optimizer"]
        now = self.optimizer.state_dict()
        kind = type(self.optimizer).__name__
        saved_sizes = [len(group["params"]) for group in before["param_groups"]]
        sizes = [len(group["params"]) for group in now["param_groups"]]
        if state["kind"] != kind or saved_sizes != sizes:
            raise CheckpointError(
                f"the checkpoint was saved with the optimizer {state['kind']} and parameter "
                f"groups of sizes {saved_sizes}, but the current optimizer is {kind} with sizes "
                f"{sizes}. Resume with the original optimizer settings."
            )
        # Only these optimizers are known to keep state in the shape of the parameter.
        if kind in ELEMENTWISE:
            _check_shapes(before["state"], self.optimizer)
        if self._shard is not None:
            self._shard.load_state_dict(before)
        else:
            self.optimizer.load_state_dict({**before, "param_groups": now["param_groups"]})
        if self.scaler is not None and state["scaler"]:
            self.scaler.load_state_dict(state["scaler"])


def _optimized(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _fill_momentum_buffers(optimizer: torch.optim.SGD) -> None:
    """Add the missing momentum buffers, because fused SGD fails if only some exist."""
    for group in optimizer.param_groups:
        if group["fused"] and group["momentum"]:
            for parameter in group["params"]:
                state = optimizer.state[parameter]
                state.setdefault("momentum_buffer", torch.zeros_like(parameter))


def _check_shapes(state: dict[int, dict[str, Any]], optimizer: torch.optim.Optimizer) -> None:
    """Raise a CheckpointError if the saved optimizer state does not match the parameter shapes."""
    for index, parameter in enumerate(_optimized(optimizer)):
        for value in state.get(index, {}).values():
            if torch.is_tensor(value) and value.ndim and value.shape != parameter.shape:
                raise CheckpointError(
                    f"parameter {index} of the optimizer has shape {tuple(parameter.shape)}, but "
                    f"its state in the checkpoint has shape {tuple(value.shape)}. Pass the "
                    "parameters to the optimizer in the same order as in the original run."
                )


def flatten(tensors: Iterable[torch.Tensor], allocate: Allocate) -> tuple[torch.Tensor, ...]:
    """Copy `tensors` into one vector per dtype, and turn them into views of these vectors."""
    vectors, places = lay_out(tensors, allocate)
    with torch.no_grad():
        for place in places:
            place.view.copy_(place.tensor)
            place.tensor.data = place.view
    return vectors
