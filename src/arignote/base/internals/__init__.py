"""Patches of torch and other libraries, and wrappers around their private APIs.

`registry.py` lists the patches. A new torch version should break only this package, so `works`
tests each assumption once. If a test fails, the caller uses a slower fallback or raises an error.

The launcher also imports this package, so torch is imported lazily. Modules that need torch at
import time, such as `backend.py` and `layers.py`, are not re-exported here.
"""

from __future__ import annotations

from arignote.base.internals.assumptions import assumption, holds, require, works
from arignote.base.internals.autograd import (
    at_end_of_pass,
    frame_of_main_thread,
    function_of,
    has_later_hooks,
    has_tensor_hooks,
    is_for_chosen_inputs,
    is_in_backward,
    unprofiled,
    will_run,
)
from arignote.base.internals.compiler import COMPILER_MODULE, not_compiled, untraced
from arignote.base.internals.optimizers import (
    has_step_hooks,
    mark_as_stepped,
    patch_of_skipped_steps,
)
from arignote.base.internals.patches import (
    Change,
    Holder,
    Patch,
    patch_of_backward,
    patch_of_excepthook,
    patch_of_exit,
    patch_of_immediate_exit,
    stderr_of_script,
)
from arignote.base.internals.tensors import (
    ALL_GATHER_METHOD,
    PERSISTENT_ITERATOR,
    REDUCE_SCATTER_METHOD,
    all_materialized,
    cast_operator,
    changes_of,
    collectives_so_far,
    concatenated,
    copy_parts,
    for_each,
    gpus_in_use,
    is_persistent,
    is_wrapper,
    materialized,
    open_gpu_memory,
    own_buffers,
    plain_parts,
    share_gpu_memory,
    sparse_parts,
    tensor_without_memory,
    tree_flatten,
    tree_leaves,
    tree_map,
    tree_map_only,
    tree_unflatten,
    users_of,
)

__all__ = [
    "ALL_GATHER_METHOD",
    "COMPILER_MODULE",
    "PERSISTENT_ITERATOR",
    "REDUCE_SCATTER_METHOD",
    "Change",
    "Holder",
    "Patch",
    "all_materialized",
    "assumption",
    "at_end_of_pass",
    "cast_operator",
    "changes_of",
    "collectives_so_far",
    "concatenated",
    "copy_parts",
    "for_each",
    "frame_of_main_thread",
    "function_of",
    "gpus_in_use",
    "has_later_hooks",
    "has_step_hooks",
    "has_tensor_hooks",
    "holds",
    "is_for_chosen_inputs",
    "is_in_backward",
    "is_persistent",
    "is_wrapper",
    "mark_as_stepped",
    "materialized",
    "not_compiled",
    "open_gpu_memory",
    "own_buffers",
    "patch_of_backward",
    "patch_of_excepthook",
    "patch_of_exit",
    "patch_of_immediate_exit",
    "patch_of_skipped_steps",
    "plain_parts",
    "require",
    "share_gpu_memory",
    "sparse_parts",
    "stderr_of_script",
    "tensor_without_memory",
    "tree_flatten",
    "tree_leaves",
    "tree_map",
    "tree_map_only",
    "tree_unflatten",
    "unprofiled",
    "untraced",
    "users_of",
    "will_run",
    "works",
]
