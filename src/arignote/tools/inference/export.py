"""`arignote export RUN OUT`: write a trained model in a format that other programs can read.

.safetensors files hold only the weights; .pt2 (torch.export) and .onnx also hold the program, for
batches of any size. All three include metadata about the training data.
"""

from __future__ import annotations

import io
import json
import logging
import warnings
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import safetensors.torch
import torch

from arignote.base.errors import UserError
from arignote.tools.inference.load import TrainedModel, load_trained

METADATA_FILE = "arignote.json"
"""The name of the metadata file inside a .pt2 archive."""


def export(run: str, checkpoint: str, out: str, *, force: bool = False) -> dict[str, Any]:
    """Write the model to `out`, whose suffix selects the format.

    Args:
        force: overwrite an existing file.

    Raises:
        CheckpointError: the checkpoint does not exist or does not match the model.
        UserError: the file cannot be written, or torch cannot trace the model.
    """
    target = _checked_target(out, force=force)
    trained = load_trained(run, checkpoint, torch.device("cpu"))
    try:
        # Move the files into place only when they are complete. They need their final names from
        # the start, because a large ONNX model refers to its weights file by name.
        with TemporaryDirectory(prefix=".partial-", dir=target.parent) as folder:
            written = Path(folder, target.name)
            _WRITERS[target.suffix](trained, written)
            beside = [target.with_name(f.name) for f in Path(folder).iterdir() if f != written]
            for file in beside:
                _refuse_existing(file, force=force)
            for file in (*beside, target):
                Path(folder, file.name).replace(file)
    except OSError as error:
        raise UserError(f"cannot write {target}: {error.strerror or error}") from None
    return {
        **trained.checkpoint.origin(),
        "out": str(target),
        "beside": [str(file) for file in beside],
        "bytes": sum(file.stat().st_size for file in (*beside, target)),
        "parameters": sum(p.numel() for p in trained.model.module.parameters()),
        "dtype": str(trained.input_dtype).removeprefix("torch."),
        "sample_shape": list(trained.card.sample_shape),
    }


def _checked_target(out: str, *, force: bool) -> Path:
    target = Path(out)
    if out.endswith("/") or target.is_dir():
        raise UserError(f"{out} is a directory. Pass a file name instead.")
    if target.suffix not in _WRITERS:
        raise UserError(
            f"cannot export to {out}, because the file name must end in one of "
            f"{', '.join(_WRITERS)}"
        )
    _refuse_existing(target, force=force)
    if not target.parent.is_dir():
        raise UserError(
            f"cannot write {target.name}, because the directory {str(target.parent)!r} does not "
            "exist. Create it first."
        )
    if target.suffix == ".onnx" and not (find_spec("onnx") and find_spec("onnxscript")):
        raise UserError(
            "exporting to ONNX requires two additional packages. Install them with `pip install "
            "onnx onnxscript`."
        )
    return target


def _refuse_existing(file: Path, *, force: bool) -> None:
    if file.exists() and not force:
        raise UserError(
            f"{file} already exists. Choose a different name, or add --force to overwrite it."
        )


def _metadata(trained: TrainedModel) -> dict[str, str]:
    """Return the metadata to store with the exported weights, with lists encoded as JSON.

    An input is (pixel value 0..255 - mean) / deviation, channel by channel.
    """
    card, saved = trained.card, trained.checkpoint
    return {
        "model": saved.settings.run.model,
        "checkpoint": saved.name,
        "classes": json.dumps(card.classes),
        "vocabulary": json.dumps(card.vocabulary),
        "sample_shape": json.dumps(card.sample_shape),
        "dtype": str(trained.input_dtype).removeprefix("torch."),
        "mean": json.dumps(card.mean),
        "deviation": json.dumps(card.deviation),
    }


def _write_safetensors(trained: TrainedModel, path: Path) -> None:
    # Copy the tensors, because safetensors rejects tied weights that share memory.
    tensors = {k: v.clone().contiguous() for k, v in trained.model.module.state_dict().items()}
    path.write_bytes(safetensors.torch.save(tensors, metadata=_metadata(trained)))


def _write_pt2(trained: TrainedModel, path: Path) -> None:
    program = _traced(trained, torch.export.export)
    # If torch wrote the file itself, a full disk would kill the process.
    content = io.BytesIO()
    torch.export.save(program, content, extra_files={METADATA_FILE: json.dumps(_metadata(trained))})
    path.write_bytes(content.getbuffer())


def _write_onnx(trained: TrainedModel, path: Path) -> None:
    names: dict[str, Any] = {"input_names": ["inputs"], "output_names": ["outputs"]}
    program = _traced(trained, torch.onnx.export, dynamo=True, verbose=False, **names)
    program.model.metadata_props.update(_metadata(trained))
    # Above 1.5 GiB, torch writes the weights to a second file anyway.
    program.save(path, external_data=False)


def _traced(trained: TrainedModel, trace: Callable[..., Any], **options: Any) -> Any:
    """Trace the model, and return a program for batches of any size."""
    # With a batch of one, torch would treat the batch axis as fixed.
    example = torch.zeros(2, *trained.card.sample_shape, dtype=trained.input_dtype)
    axes = ({0: torch.export.Dim("batch")},)
    # torch warns of its own deprecations and of a missing torchvision. Users cannot fix either.
    before = logging.root.manager.disable
    logging.disable(logging.WARNING)
    try:
        with warnings.catch_warnings(), torch.no_grad():
            warnings.simplefilter("ignore")
            return trace(trained.model.module, (example,), dynamic_shapes=axes, **options)
    except Exception as error:
        # torch raises many kinds of exceptions for code that it cannot trace.
        reason = " ".join(str(error).split("\n", 1)[0].split())
        raise UserError(
            f"PyTorch could not trace the model {trained.checkpoint.settings.run.model} "
            f"({type(error).__name__}: {reason}). You can still export its weights to a "
            ".safetensors file."
        ) from error
    finally:
        logging.disable(before)


_WRITERS: dict[str, Callable[[TrainedModel, Path], None]] = {
    ".safetensors": _write_safetensors,
    ".pt2": _write_pt2,
    ".onnx": _write_onnx,
}
