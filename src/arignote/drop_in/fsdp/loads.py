"""A record of an FSDP script's weight loads, written by `loading.py` and read before forward."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass
class Loads:
    """Tracks when weights were loaded into this process's sharded models."""

    common: int = 0
    """How often all workers have loaded something together."""
    has_broadcast: bool = False
    """Whether a broadcast or scatter, possibly for a load, has run since the last forward pass."""
    scattered_at: set[float] = field(default_factory=set)
    """The steps in which `distribute_tensor` has overwritten the other hosts' values."""


loads = Loads()
