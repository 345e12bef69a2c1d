"""Warn once that shards are replicated across hosts when a script first accesses one directly.

Any manual use of shards starts by reading a DTensor's local tensor or mesh, so we monitor only
those accesses and do not analyze what the script computes.
"""

from __future__ import annotations

import ast
import functools
import linecache
import sys
import sysconfig
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any

from arignote.base.internals import dtensor
from arignote.drop_in.fsdp import hosts, saving, store_agreement
from arignote.drop_in.tracking import collectives

_MESH = "device_mesh"
_NAMES = (_MESH, "to_local", dtensor.LOCAL_TENSOR, "item", "__float__")
"""The monitored attributes. `item` and `__float__` return only this worker's part of a norm or sum,
unless the script reduces it first.
"""
_KNOWN_RIGHT = (
    "accelerate.",
    "arignote.",
    "copy.",
    "copyreg.",
    "lightning.",
    "peft.tuners.tuners_utils.",
    "peft.utils.",
    "torch.",
    "transformers.",
)
"""Packages that are known to handle shards correctly, because they use the DTensor's own mesh."""
_FIRST_STEPS = 8
"""A library that accesses shards in every step does so within this many steps (an estimate)."""


class ShardAccessWatcher:
    """Detects when the script accesses the local shard or mesh of a DTensor on a per-host mesh."""

    def __init__(self) -> None:
        self.has_happened = False
        self._names: tuple[str, ...] = _NAMES
        self._steps = 0
        self._ignored: set[Any] = {None}
        self._undo: Callable[[], None] | None = None

    def watch(self) -> None:
        """Start monitoring DTensor accesses, unless the warning has already been printed."""
        if self._undo is None and not self.has_happened:
            self._undo = dtensor.watch_reads(self._names, self._ignored, self._see)

    def note_step(self) -> None:
        """Count an optimizer step, and stop monitoring `_local_tensor` after the first few steps.

        Monitoring is costly, because PyTorch reads that attribute about 20 times per tensor and
        step. It continues if the script's source mentions the attribute.
        """
        self._steps += 1
        if self._steps != _FIRST_STEPS or self._undo is None or _is_named(dtensor.LOCAL_TENSOR):
            return
        self._undo()
        self._undo = None
        self._names = tuple(name for name in _NAMES if name != dtensor.LOCAL_TENSOR)
        self.watch()

    def _see(self, tensor: Any, name: str, frame: FrameType) -> None:
        module = frame.f_globals["__name__"]
        if f"{module}.".startswith(_KNOWN_RIGHT) and not dtensor.is_traced(name, frame):
            self._ignored.add(module)
            return
        if not _is_direct_access(tensor, name, frame):
            return
        undo, self._undo = self._undo, None
        if undo is not None:
            undo()
            self.has_happened = True
            saving.install()
            store_agreement.warn_on_one_worker("own use", _line(name))


def _is_named(name: str) -> bool:
    """Return whether `name` occurs in the script's source files, excluding installed packages."""
    installed = tuple(map(sysconfig.get_path, ("stdlib", "purelib", "platlib")))
    for path, module in list(sys.modules.items()):
        file = str(getattr(module, "__dict__", {}).get("__file__"))
        is_own = not (file.startswith(installed) or f"{path}.".startswith(_KNOWN_RIGHT))
        with suppress(OSError):
            if is_own and file.endswith(".py") and name.encode() in Path(file).read_bytes():
                return True
    return False


def _is_direct_access(tensor: Any, name: str, frame: FrameType) -> bool:
    if dtensor.mesh_of(tensor) not in hosts.substitutes.values():
        return False
    file = frame.f_code.co_filename
    # Torch's C++ code reads these two as well, on behalf of whichever line calls an operation.
    text = linecache.getline(file, frame.f_lineno) or frame.f_code.co_names
    if name in (_MESH, dtensor.LOCAL_TENSOR) and name not in text:
        return False
    if name == _MESH:
        return frame.f_lineno not in _lines_that_only_load(file)
    return not all(placement.is_replicate() for placement in tensor.placements)


@functools.cache
def _lines_that_only_load(file: str) -> set[int]:
    """Return the line numbers that read `device_mesh` only to pass it to `distribute_tensor`."""
    try:
        nodes = list(ast.walk(ast.parse("".join(linecache.getlines(file)))))
    except SyntaxError, ValueError:
        return set()
    handed = {
        argument
        for node in nodes
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("distribute_tensor")
        for argument in (*node.args, *(keyword.value for keyword in node.keywords))
    }
    reads = {node for node in nodes if isinstance(node, ast.Attribute) and node.attr == _MESH}
    lines = [{node.end_lineno or 0 for node in some} for some in (reads & handed, reads - handed)]
    return lines[0] - lines[1]


def _line(name: str) -> str:
    place = collectives.place_of("float" if name == "__float__" else name)
    used = "a parameter's device mesh" if name == _MESH else "a parameter's local shard"
    return (
        f"{place} accesses {used} directly. Each of the {hosts.grid().peers.size} hosts holds a "
        "full set of shards, so a parameter's mesh contains only this host's workers, and a sum "
        "over all workers counts every shard once per host (see docs/fsdp.md#shards-by-hand)."
    )


shard_access = ShardAccessWatcher()
