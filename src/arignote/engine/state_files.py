"""Serialize training state to and from a single safetensors file, with checksums.

A state is nested dicts, lists, tuples, plain values and tensors. The tensors are stored as
safetensors, and the structure around them as JSON in the file's metadata. The metadata also has a
checksum, because in-memory snapshots have no manifest. Nothing is pickled.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import IO, Any

import safetensors
import safetensors.torch
import torch
import xxhash
from torch.utils.dlpack import from_dlpack

from arignote.base.errors import CheckpointError
from arignote.base.internals import is_wrapper

_STRUCTURE = "structure"
_CHECKSUM = "xxh3"


def weights_sha256(tensors: Mapping[str, torch.Tensor]) -> str:
    """Return a SHA-256 digest of the tensors, for checking that weights are bitwise identical.

    It covers name, dtype, shape and row-major content of each tensor, sorted by name.
    """
    return _digest(tensors, hashlib.sha256())


def state_checksum(tensors: Mapping[str, torch.Tensor], structure: str) -> str:
    """Return a fast xxHash checksum of a packed state's tensors and structure."""
    return _digest(tensors, xxhash.xxh3_64(structure.encode()))


def _digest(tensors: Mapping[str, torch.Tensor], digest: Any) -> str:
    for name in sorted(tensors):
        tensor = tensors[name].detach().cpu().contiguous()
        digest.update(f"{name} {tensor.dtype} {tuple(tensor.shape)}\n".encode())
        digest.update(tensor.flatten().view(torch.uint8).numpy())
    return str(digest.hexdigest())


def pack(state: Any) -> tuple[dict[str, torch.Tensor], str]:
    """Split a nested state into a flat dict of tensors and a JSON description of its structure.

    Arrays of NumPy, JAX and others become tensors.

    Raises:
        TypeError: the state holds anything other than containers, plain values and tensors.
    """
    tensors: dict[str, torch.Tensor] = {}
    return tensors, json.dumps(_pack(state, tensors))


def _pack(value: Any, tensors: dict[str, torch.Tensor]) -> Any:
    # This is not a closure, because a recursive one is a reference cycle that keeps the tensors
    # alive.
    if hasattr(value, "__dlpack__") and not isinstance(value, torch.Tensor):
        value = from_dlpack(value)
    if isinstance(value, torch.Tensor):
        if is_wrapper(value):
            raise TypeError(
                f"cannot save the tensor subclass {type(value).__name__} in a checkpoint. Save "
                "only the trainable layers, and leave out the layers that use this subclass."
            )
        key = str(len(tensors))
        tensors[key] = value.detach().cpu().contiguous()
        return {"tensor": key}
    if isinstance(value, dict):
        # A dict is stored as pairs, because JSON would turn an optimizer's integer keys into text.
        return {"dict": [[_pack(part, tensors) for part in pair] for pair in value.items()]}
    if isinstance(value, (list, tuple)):
        kind = "tuple" if isinstance(value, tuple) else "list"
        return {kind: [_pack(item, tensors) for item in value]}
    if value is None or isinstance(value, (bool, int, float, str)):
        return value
    raise TypeError(
        f"cannot save a value of type {type(value).__name__} in a checkpoint: {value!r}"
    )


def _unpack(value: Any, tensors: Mapping[str, torch.Tensor]) -> Any:
    """Rebuild a nested state from the parsed JSON and the tensors that `pack` produced."""
    if not isinstance(value, dict):
        return value
    ((kind, content),) = value.items()
    if kind == "tensor":
        return tensors[content]
    if kind == "dict":
        return {_unpack(key, tensors): _unpack(item, tensors) for key, item in content}
    items = [_unpack(item, tensors) for item in content]
    return tuple(items) if kind == "tuple" else items


def save_state(path: Path, state: Any) -> None:
    """Write `state` to `path`, as a safetensors file.

    Raises:
        OSError: the file cannot be written.
    """
    with path.open("wb", buffering=0) as file:
        write_state(file, state)


def write_state(file: IO[bytes], state: Any) -> None:
    """Write `state` to an open file, without the extra copy that safetensors' writer makes."""
    tensors, structure = pack(state)
    metadata = {_STRUCTURE: structure, _CHECKSUM: state_checksum(tensors, structure)}
    header: dict[str, Any] = {"__metadata__": metadata}
    end = 0
    for key, tensor in tensors.items():
        begin = end
        end += tensor.nbytes
        dtype = _dtype_name(tensor.dtype)
        shape = list(tensor.shape)
        header[key] = {"dtype": dtype, "shape": shape, "data_offsets": [begin, end]}
    text = json.dumps(header).encode()
    # The header is padded to a multiple of 8 bytes, so that the data after it is aligned.
    text += b" " * (-len(text) % 8)
    file.write(len(text).to_bytes(8, "little") + text)
    for tensor in tensors.values():
        content = tensor.flatten().view(torch.uint8).numpy().data
        # An unbuffered file may take only a part of the bytes in one call.
        while content:
            written = file.write(content)
            content = content[written:]


@cache
def _dtype_name(dtype: torch.dtype) -> str:
    """Return the name of a data type in safetensors files."""
    # We read it from the header of an empty file, which begins after 8 bytes for its length.
    file = safetensors.torch.save({"it": torch.empty(0, dtype=dtype, device="cpu")})
    return str(json.loads(file[8:])["it"]["dtype"])


def load_state(path: Path) -> Any:
    """Load a state from a file written by `save_state`, and verify its checksum.

    Raises:
        CheckpointError: the file is damaged, or holds something else.
    """
    try:
        with safetensors.safe_open(path, framework="pt") as file:
            # The tensors are copied, because they are mapped from a file that may be deleted.
            tensors = {key: file.get_tensor(key).clone() for key in file.keys()}  # noqa: SIM118
            metadata = file.metadata()
        structure = metadata[_STRUCTURE]
        if _CHECKSUM in metadata and metadata[_CHECKSUM] != state_checksum(tensors, structure):
            raise CheckpointError(f"{path} is corrupted: its checksum does not match")
        return _unpack(json.loads(structure), tensors)
    except (safetensors.SafetensorError, ValueError, KeyError, TypeError, RecursionError) as error:
        raise CheckpointError(
            f"{path} is not a valid Arignote checkpoint file ({error!r})"
        ) from None
