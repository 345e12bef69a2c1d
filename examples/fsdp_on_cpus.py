"""Import this module to make Accelerate and the Trainer use FSDP on CPUs instead of DDP."""

import os
from typing import Any

from accelerate.state import AcceleratorState, DistributedType

os.environ["ACCELERATE_USE_CPU"] = "true"
_construct = AcceleratorState.__init__


def _construct_with_fsdp(state: Any, *arguments: Any, **options: Any) -> None:
    # All instances share their attributes, and each new one sets the type again.
    plugin = options.get("fsdp_plugin") or state._shared_state.get("fsdp_plugin")
    _construct(state, *arguments, **options)
    if plugin is not None:
        vars(state).update(fsdp_plugin=plugin, distributed_type=DistributedType.FSDP)


AcceleratorState.__init__ = _construct_with_fsdp
