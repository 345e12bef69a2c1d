"""Decide which layers are in training mode and which stay in eval mode during training.

Layers that `build` leaves in eval mode, such as a frozen backbone's batch norm, stay in eval mode.
The exception is a block that is entirely in eval mode but has trainable parameters, as returned by
`from_pretrained`: all but its frozen parts are put in training mode. The modes are checkpointed.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from torch import nn


def _is_frozen(module: nn.Module) -> bool:
    trained = [parameter.requires_grad for parameter in module.parameters()]
    return bool(trained) and not any(trained)


def _frozen_parts(block: nn.Module) -> Iterator[nn.Module]:
    for child in block.children():
        yield from child.modules() if _is_frozen(child) else _frozen_parts(child)


def _staying_in_eval(module: nn.Module, *, is_root: bool) -> Iterator[nn.Module]:
    is_block = is_root or next(module.children(), None) is not None
    is_trained = any(parameter.requires_grad for parameter in module.parameters())
    if is_block and is_trained and not any(layer.training for layer in module.modules()):
        yield from _frozen_parts(module)
        return
    if not (module.training or is_root):
        yield module
    for child in module.children():
        yield from _staying_in_eval(child, is_root=False)


def in_eval_mode(module: nn.Module) -> list[str]:
    """Return the names of the layers that are in eval mode now."""
    return [name for name, layer in module.named_modules() if not layer.training]


def set_modes(module: nn.Module, in_eval: Collection[str]) -> None:
    """Put the layers with these names into eval mode, and all others into training mode."""
    names = set(in_eval)
    module.train()
    # Parents are visited first. Call `train` instead of setting the flag, as it may be overridden.
    for name, layer in module.named_modules():
        if layer.training == (name in names):
            layer.train(name not in names)


def begin_training(module: nn.Module) -> None:
    """Put `module` in training mode, except for layers deliberately left in eval mode."""
    staying = set(_staying_in_eval(module, is_root=True))
    # A module's own `train` may keep further layers in eval mode.
    module.train()
    staying.update(layer for layer in module.modules() if not layer.training)
    set_modes(module, [name for name, layer in module.named_modules() if layer in staying])


def in_frozen_parts(module: nn.Module, trained_before: Collection[str]) -> list[str]:
    """Return the names of the layers in submodules that were trainable but are now fully frozen."""
    before = {id(module.get_parameter(name)) for name in trained_before}
    parts = (part for part in module.modules() if _is_frozen(part))
    changed = (part for part in parts if any(id(p) in before for p in part.parameters()))
    layers = {layer for part in changed for layer in part.modules()}
    return [name for name, layer in module.named_modules() if layer in layers]
