"""Device-dependent training defaults, and clearer out-of-memory and determinism errors.

| setting | CPU | GPU |
|---|---|---|
| `train.precision = "auto"` | fp32 | bf16 from compute capability 8 on, else fp32 |
| the same, for a model with `nn.LSTM`, `nn.GRU` or `nn.RNN` | fp32 | fp32 |
| `train.channels_last` unset | on for models with 2-D convolutions | the same |
| `optimizer.fused` unset | on, except for bsp on several workers | on, unless it is sharded |
| `train.validation_batch_size = 0` | 256 | the batch size, at most 256 |

A fused update needs one pass over the weights instead of several, but rounds the last elements of a
tensor differently. Where bsp may shard the update over several workers, the result must stay
bitwise identical, so fusing is off there.

Under autocast, cuDNN's recurrent layers compute in float16 even if bfloat16 is asked for. Without a
loss scale, small gradients then become 0.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

import torch
from torch import nn

from arignote.base import accelerator
from arignote.base.errors import UserError
from arignote.comm.location import Location, sharers
from arignote.config.settings import Settings

_FUSED = ("sgd", "adam", "adamw")
_VALIDATION = 256
_GIB = 2.0**30
_ADVICE = (
    "Reduce --batch-size (and train.validation_batch_size, if set), use a smaller model, run fewer "
    "workers on this GPU, choose another device, or stop other processes that are using it (see "
    "nvidia-smi)."
)


def with_device_defaults(
    settings: Settings, device: torch.device, workers: int, module: nn.Module | None = None
) -> Settings:
    """Return `settings` with automatic values, such as the precision, resolved for `device`."""
    train, optimizer = settings.train, settings.optimizer
    if train.precision == "auto":
        fast = accelerator.is_gpu(device) and accelerator.computes_bf16(device)
        fast = fast and not (module is not None and recurrent_layers(module))
        train = train.model_copy(update={"precision": "bf16" if fast else "fp32"})
    if not train.validation_batch_size:
        # A batch size that fits in GPU memory during training also fits during validation.
        size = min(train.batch_size, _VALIDATION) if accelerator.is_gpu(device) else _VALIDATION
        train = train.model_copy(update={"validation_batch_size": size})
    if optimizer.fused is None:
        shared = workers > 1 and settings.run.rule.name == "bsp"
        if accelerator.is_gpu(device):
            shared = shared and getattr(settings.run.rule.options, "sharded", "") == "on"
        # With fp16, torch would pass the loss scale to a fused update, but we unscale before it.
        fused = optimizer.name in _FUSED and not shared and train.precision != "fp16"
        optimizer = optimizer.model_copy(update={"fused": fused})
    return settings.model_copy(update={"train": train, "optimizer": optimizer})


def recurrent_layers(module: nn.Module) -> list[nn.RNNBase]:
    """Return the RNN, LSTM and GRU layers of `module`, which use cuDNN kernels on a GPU."""
    return [layer for layer in module.modules() if isinstance(layer, nn.RNNBase)]


def wants_channels_last(settings: Settings, module: nn.Module) -> bool:
    """Return whether to pass images to `module` in the `torch.channels_last` memory format."""
    if settings.train.channels_last is not None:
        return settings.train.channels_last
    return any(isinstance(layer, nn.Conv2d) for layer in module.modules())


def explain_nondeterminism(error: BaseException) -> BaseException:
    """Convert torch's nondeterministic-op error to a `UserError`. Return other errors as is."""
    found = re.match(r"(.+?) does not have a deterministic implementation", str(error))
    if found is None or not isinstance(error, RuntimeError):
        return error
    return UserError(
        f"PyTorch has no deterministic implementation of {found[1]} on this device, but "
        "train.deterministic and --logical-workers require one. Use a different layer, or train "
        "without these options."
    )


def explain_out_of_memory(
    error: BaseException, where: Sequence[Location], rank: int
) -> BaseException:
    """Convert an out-of-memory error to a short `UserError`. Return other errors unchanged."""
    # Servers have no location, nor do workers that have not joined the run yet.
    if rank >= len(where) or not where[rank].name or not accelerator.is_out_of_memory(error):
        return error
    own, workers = where[rank], len(sharers(where, rank))
    asked = re.search(r"Tried to allocate ([\d.]+ \w+)", str(error))
    wanted = f" while allocating {asked[1]}" if asked else ""
    try:
        free, total = accelerator.memory_bytes(torch.device(own.device).index)
        left = f" ({free / _GIB:.2f} of {total / _GIB:.2f} GiB free)"
    except RuntimeError:
        left = ""
    shared = f", which is shared by {workers} workers," if workers > 1 else ""
    device = f"{own.device} on host {own.host} ({own.name})"
    return UserError(f"worker {rank}: {device}{shared} ran out of memory{wanted}{left}. {_ADVICE}")
