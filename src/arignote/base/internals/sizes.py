"""Extract the tensor sizes from torch.distributed calls, to detect mismatches between workers."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from arignote.base.internals.patches import Patch
from arignote.base.lazy import torch

_EQUAL = {
    "_all_gather_base": "input_tensor",
    "_reduce_scatter_base": "input",
    "all_gather": "tensor",
    "all_gather_coalesced": "input_tensor_list",
    "all_gather_into_tensor": "input_tensor",
    "all_gather_single": "input_tensor",
    "all_reduce": "tensor",
    "all_reduce_coalesced": "tensors",
    "broadcast": "tensor",
    "gather": "tensor",
    "gather_into_tensor": "tensor",
    "gather_single": "tensor",
    "reduce": "tensor",
    "reduce_scatter": "input_list",
    "reduce_scatter_single": "input",
    "reduce_scatter_tensor": "input",
    "scatter": "tensor",
}
"""For each of these collectives, the argument that has the same size on all workers."""
SENDS = ("isend", "send")
RECEIVES = ("irecv", "recv")
"""`batch_isend_irecv` calls these functions too."""
_OF_OBJECTS = (
    "all_gather_object",
    "broadcast_object_list",
    "gather_object",
    "recv_object_list",
    "scatter_object_list",
    "send_object_list",
)
"""Object collectives exchange their own sizes, so their nested calls need no check."""


class Size(NamedTuple):
    """The shape and byte count of the data that a worker sends or expects to receive."""

    shape: Sequence[int]
    nbytes: int


class Call(NamedTuple):
    """An intercepted torch.distributed call, with its arguments by name."""

    name: str
    given: dict[str, Any]

    @property
    def group(self) -> Any:
        """The call's process group, or None if this worker is not a member."""
        group = self.given.get("group") or torch.distributed.group.WORLD
        return group if isinstance(group, torch.distributed.ProcessGroup) else None

    def sizes(self) -> dict[str, Size | None]:
        """Return the sizes of the data that this call transfers, keyed by channel.

        A channel is either the whole group ("all") or a sender and receiver ("0>1"). Its n-th size
        must match on all of its workers. A receive from any source has None for each channel.
        """
        if self.group is None or self.name in _OF_OBJECTS:
            return {}
        if self.name in _EQUAL:
            return {"all": _size(self.given[_EQUAL[self.name]])}
        if self.name in SENDS + RECEIVES:
            return self._of_message()
        rank = self.group.rank()
        sizes: dict[str, Size | None] = {}
        parts = zip(self._parts("input"), self._parts("output"), strict=False)
        for other, (sent, expected) in enumerate(parts):
            if other != rank:
                sizes[f"{rank}>{other}"] = sent
                sizes[f"{other}>{rank}"] = expected
        return sizes

    def _parts(self, side: str) -> list[Size]:
        """Return the size of each worker's chunk of an all-to-all's input or output."""
        if self.name == "all_to_all":
            return [_size(tensor) for tensor in self.given[f"{side}_tensor_list"]]
        tensor = self.given[side]
        rows = self.given.get(f"{side}_split_sizes")
        if rows is None or len(rows) == 0:
            rows = [len(tensor) // self.group.size()] * self.group.size()
        return [_size(tensor[: int(count)]) for count in rows]

    def _of_message(self) -> dict[str, Size | None]:
        rank = self.group.rank()
        tensor = self.given["tensor"]
        # NCCL ignores tags.
        tag = int(self.given.get("tag", 0)) if tensor.is_cpu else 0
        peer = "dst" if self.name in SENDS else "src"
        if self.given.get(f"group_{peer}") is not None:
            others = [int(self.given[f"group_{peer}"])]
        elif self.given.get(peer) is not None:
            others = [torch.distributed.get_group_rank(self.group, int(self.given[peer]))]
        else:
            others = [other for other in range(self.group.size()) if other != rank]
        size = _size(tensor) if len(others) == 1 else None
        if self.name in SENDS:
            return {f"{rank}>{other}/{tag}": size for other in others if other != rank}
        return {f"{other}>{rank}/{tag}": size for other in others if other != rank}


def _size(given: Any) -> Size:
    tensors = [given] if torch.is_tensor(given) else given
    shape = max((tuple(tensor.shape) for tensor in tensors), default=())
    return Size(shape, sum(tensor.numel() * tensor.element_size() for tensor in tensors))


def store_of(group: Any) -> Any:
    """Return the store of a process group, or None if torch did not create the group."""
    c10d: Any = torch.distributed.distributed_c10d
    return c10d._world.pg_map.get(group, (None, None))[1]


def device_for_objects() -> str:
    """Return the type of device on which torch's object collectives use the default group."""
    c10d: Any = torch.distributed.distributed_c10d
    return str(c10d._get_object_coll_device())


def patches_of_calls(around: Callable[[Call, Callable[[], Any]], Any]) -> list[Patch]:
    """Return patches that route collectives, sends and receives through `around(call, run)`."""
    dist: Any = torch.distributed
    patches = []
    for name in (*_EQUAL, *SENDS, *RECEIVES, *_OF_OBJECTS, "all_to_all", "all_to_all_single"):
        if name in vars(dist):
            # P2POp and the compiler compare functions by identity, so both modules share one
            # wrapper.
            wrap = functools.cache(functools.partial(_wrap, around, name))
            patches.append(Patch(lambda: dist, name, wrap))
            patches.append(Patch(lambda: dist.distributed_c10d, name, wrap))
    return patches


def _wrap(around: Callable[..., Any], name: str, original: Any) -> Any:
    signature = inspect.signature(original)

    @functools.wraps(original)
    def call(*arguments: Any, **options: Any) -> Any:
        if torch.compiler.is_compiling():
            return original(*arguments, **options)
        given = signature.bind(*arguments, **options).arguments
        return around(Call(name, given), functools.partial(original, *arguments, **options))

    return call
