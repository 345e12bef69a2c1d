"""Make a group that uses Arignote's backend look like the group that the script asked for.

Our backend replaces NCCL when the traffic is forwarded (`forwarded_groups.py`), and any backend
under MPI (`mpi_groups.py`). Many scripts accept only "gloo" or "nccl" from `get_backend`, so they
get the name that they asked for. They may then call `split_group`, which torch rejects for our
backend, and which would bypass the forwarding for gloo.
"""

from __future__ import annotations

import codecs
import hashlib
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

from arignote.base.internals import rendezvous as patches
from arignote.base.lazy import LazyModule
from arignote.session.record import of_process

OURS = "arignote"
_dist: Any = LazyModule("torch.distributed")

of_default_group: str | None = None
"""The backend that Arignote's backend replaces in the default group, if any."""
is_forwarded = False
"""Whether the default group's traffic between hosts goes through the gate or the relay."""
of_subgroups: WeakKeyDictionary[Any, str] = WeakKeyDictionary()
"""The backend that Arignote's backend replaces in each of the other groups."""
_splits: WeakKeyDictionary[Any, int] = WeakKeyDictionary()
"""How often each group has been split."""


class RequestedName(str):
    """The backend name that the script asked for. It also equals "arignote", the true name.

    A script can therefore test whether its group is forwarded.
    """

    __slots__ = ()
    __hash__ = str.__hash__

    def __eq__(self, other: object) -> bool:
        return other in (str(self), OURS)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __reduce__(self) -> tuple[Any, ...]:
        # Unpickle as a plain string. A script may save the name in a checkpoint, and `torch.load`
        # allows `codecs.encode` by default, but neither this class nor `str`.
        return codecs.encode, (codecs.encode(str(self), "rot13"), "rot13")


def install() -> None:
    """Patch `get_backend` and `split_group`, before the script can import them by name."""
    for patch in (*patches.patches_of_backend_name(_rename), *patches.patches_of_split(_split)):
        patch.hold()


def _replaced_in(group: Any) -> str | None:
    return of_default_group if group in (None, _dist.group.WORLD) else of_subgroups.get(group)


def _rename(group: Any, name: str) -> str:
    replaced = _replaced_in(group)
    return RequestedName(replaced) if replaced else name


def _split(original: Callable[[], Any], split: patches.Split) -> Any:
    """Create this rank's part of a `split_group` call in the way that `new_group` would."""
    given = split.given
    parent = given.get("parent_pg") or _dist.group.WORLD
    if not isinstance(parent, _dist.ProcessGroup):
        return original()
    # Torch may also refuse to split a group within one host, as the default group has no device.
    if not (is_forwarded or of_default_group or _replaced_in(parent)):
        return original()
    members, parts = _dist.get_process_group_ranks(parent), given.get("split_ranks")
    if not parts or any(not 0 < len(p) == len(set(p) & set(range(len(members)))) for p in parts):
        raise ValueError(
            "split_ranks must contain one or more non-empty lists of distinct ranks from 0 to "
            f"{len(members) - 1}, but got {parts}"
        )
    # Torch does not count the new group, so the run could seem not to communicate.
    of_process.has_exchanged = True
    _splits[parent] = number = _splits.get(parent, 0) + 1
    own = next((part for part in parts if parent.rank() in part), None)
    if own is None:
        return split.for_others
    ranks = [members[rank] for rank in (sorted(own) if split.sorts_ranks else own)]
    name = hashlib.sha256(f"{parent.group_name}:{number}:{ranks}".encode()).hexdigest()[:40]
    return patches.new_named_group(
        name,
        ranks,
        timeout=given.get("timeout"),
        backend=given.get("backend") or _rename(parent, _dist.get_backend(parent)),
        backend_options=given.get("pg_options"),
        group_desc=given.get("group_desc"),
    )
