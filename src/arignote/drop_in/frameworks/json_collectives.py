"""Exchange JSON values over the script's default process group.

PyTorch's object collectives unpickle what they receive, which lets anyone who can reach a worker's
port run code. Our framework integrations must not add that risk to a script that does not have it.

Over ssh, an object collective also waits for files from the other hosts. These functions begin with
a barrier, so that they do the same.
"""

from __future__ import annotations

import json
from typing import Any

import torch
import torch.distributed as dist

from arignote.base import accelerator
from arignote.base.internals.sizes import device_for_objects


def all_gather_json(value: Any) -> list[Any]:
    """Return every worker's JSON-serializable `value`, in rank order. All ranks must call this."""
    device = _begin()
    text = json.dumps(value).encode()
    longest = max(map(int, _all_gather(torch.tensor([len(text)], device=device))))
    # JSON ignores trailing spaces.
    return list(map(_value_in, _all_gather(_tensor_of(text.ljust(longest), device))))


def broadcast_json(value: Any) -> Any:
    """Return worker 0's JSON-serializable `value` on every worker. All ranks must call this."""
    device = _begin()
    text = json.dumps(value).encode() if dist.get_rank() == 0 else b""
    length = torch.tensor([len(text)], device=device)
    dist.broadcast(length, 0)
    data = _tensor_of(text.ljust(int(length)), device)
    dist.broadcast(data, 0)
    return _value_in(data)


def _begin() -> torch.device:
    """Wait for the other workers and their files, and return the device for the exchange."""
    device = torch.device(device_for_objects())
    # Without `device_ids`, PyTorch warns that it has to guess the GPU.
    dist.barrier(device_ids=[accelerator.current_index()] if accelerator.is_gpu(device) else None)
    return device


def _all_gather(own: torch.Tensor) -> list[torch.Tensor]:
    parts = [torch.empty_like(own) for _ in range(dist.get_world_size())]
    dist.all_gather(parts, own)
    return parts


def _tensor_of(text: bytes, device: torch.device) -> torch.Tensor:
    return torch.frombuffer(bytearray(text), dtype=torch.uint8).to(device)


def _value_in(data: torch.Tensor) -> Any:
    return json.loads(data.cpu().numpy().tobytes())
