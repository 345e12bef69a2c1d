"""What the script has loaded so far. `loading.py` writes it, and a forward pass reads it."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass
class Loads:
    """The loads of all sharded models of this process."""

    common: int = 0
    """How often all workers have loaded something together."""
    has_broadcast: bool = False
    """Whether they have made a broadcast since the last forward pass. It may belong to a load."""
    scattered_at: set[float] = field(default_factory=set)
    """The steps in which `distribute_tensor` has overwritten the other hosts' values."""


loads = Loads()
