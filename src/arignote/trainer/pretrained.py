"""Load pretrained weights from the `train.weights` file, matching tensors by name and shape.

Only worker 0 reads the file. `Rule.start` then broadcasts its weights to all workers.
"""

from __future__ import annotations

import pickle
import zipfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import safetensors.torch
import torch

from arignote.base.errors import UserError
from arignote.formats.checkpoint import renamed
from arignote.replica.base import Replica

_WRAPPERS = ("state_dict", "model")
"""Keys under which training scripts often save the state dict."""
_PREFIX = "module."
"""Prefix that DistributedDataParallel and DataParallel add to each name."""


def load_pretrained(path: Path, replica: Replica) -> dict[str, list[str]]:
    """Load the tensors in a file that match the model by name and shape, and return a summary.

    Raises:
        UserError: the file cannot be read, or no tensor matches.
    """
    ours = replica.named_tensors()
    theirs = renamed(read_weights(path), ours)
    match = match_tensors(theirs, ours)
    if not match["loaded"]:
        raise UserError(
            f"train.weights {path}: none of the {len(theirs)} tensors in the file matches a model "
            f"tensor by name and shape. The file has {_some(theirs)}, but the model has "
            f"{_some(ours)}."
        )
    replica.load_named_tensors(ours | {name: theirs[name] for name in match["loaded"]})
    replica.publish_parameters()
    return match


def match_tensors(
    theirs: Mapping[str, torch.Tensor], ours: Mapping[str, torch.Tensor]
) -> dict[str, list[str]]:
    """Classify a file's and a model's tensors as loaded, mismatched, missing or unknown."""
    common = [name for name in ours if name in theirs]
    fitting = [name for name in common if theirs[name].shape == ours[name].shape]
    return {
        "loaded": fitting,
        "other_shape": [
            f"{name} {tuple(theirs[name].shape)} in the file, {tuple(ours[name].shape)} here"
            for name in common
            if name not in fitting
        ],
        "missing": [name for name in ours if name not in theirs],
        "unknown": [name for name in theirs if name not in ours],
    }


def read_weights(path: Path) -> dict[str, torch.Tensor]:
    """Read the named tensors of a .safetensors file, or of a file written by torch.save.

    A torch.save file is loaded with `weights_only=True`, so it cannot run code. The state dict may
    be nested under the key "state_dict" or "model". If all names start with `module.`, that prefix
    is removed.

    Raises:
        UserError: the file cannot be read, or has no named tensors.
    """
    try:
        if path.suffix == ".safetensors":
            content: Any = safetensors.torch.load_file(path)
        else:
            content = torch.load(path, map_location="cpu", weights_only=True)
    except pickle.UnpicklingError:
        if not zipfile.is_zipfile(path):
            raise UserError(
                f"cannot read train.weights {path} (it is not in the zip format of torch.save). "
                "Download or copy the file again. If it has the format from before PyTorch 1.6 and "
                "you trust it, load it with torch.load(path, weights_only=False) and save it again."
            ) from None
        raise UserError(
            f"train.weights {path} contains objects other than tensors and plain containers, which "
            "Arignote does not unpickle. Save only the model's state_dict()."
        ) from None
    except Exception as error:
        # For a corrupted file, torch raises various exception types, with long or empty messages.
        reason = str(error).partition("\n")[0].partition(". ")[0] or type(error).__name__
        raise UserError(
            f"cannot read train.weights {path} ({reason}). Download or copy the file again."
        ) from None
    for key in _WRAPPERS:
        if isinstance(content, Mapping) and isinstance(content.get(key), Mapping):
            content = content[key]
    items = content.items() if isinstance(content, Mapping) else ()
    tensors = {k: v for k, v in items if isinstance(k, str) and isinstance(v, torch.Tensor)}
    if not tensors:
        raise UserError(
            f"train.weights {path} contains no named tensors. Save the model's state_dict() to "
            "this file."
        )
    if all(name.startswith(_PREFIX) for name in tensors):
        tensors = {name.removeprefix(_PREFIX): tensor for name, tensor in tensors.items()}
    return tensors


def _some(tensors: Mapping[str, torch.Tensor]) -> str:
    shown = [f"{name} {tuple(tensor.shape)}" for name, tensor in list(tensors.items())[:2]]
    return ", ".join(shown) + (", ..." if len(tensors) > len(shown) else "")
