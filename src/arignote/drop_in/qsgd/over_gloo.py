"""Exchange messages over gloo in both directions at once.

gloo only sends a message after the receiver has announced its receive. Its all-to-all sends first,
so the later worker's announcement queues behind its own message, and the two directions of the
link take turns. Here a worker announces its receives before it sends.

An announcement also crosses the network, which would double the latency of the last message of a
backward pass, where no computation hides it. So the *head* (first bytes) of each message goes into
a receive that was posted many messages earlier, as in MPI's eager protocol. The receive for the
rest is posted while the head is in flight. A head blocks the connection if its channel is gone, so
the workers must not drop a wrapper after a backward pass that has failed at different buckets.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from arignote.base.internals import unprofiled

_HEAD_BYTES = 1 << 20
"""The total size of the heads for all peers. At 300 Mbit/s, this covers a latency of 28 ms."""
_AHEAD = 16
"""The number of receives posted in advance, which exceeds the usual number of buckets per pass."""
_free_tag = int.from_bytes(b"qsgd", "big")
"""The next unused tag, far from any script's tags. gloo cannot cancel a receive, so tags are never
reused.
"""


def connect(group: Any, peers: Sequence[int], device: torch.device) -> Channel | None:
    """Return a point-to-point channel if `group` uses gloo and only CPUs, or else None.

    With gloo, all ranks of the group must call this.
    """
    global _free_tag
    if f"{device.type}:gloo" not in dist.get_backend_config(group):
        return None
    # gloo's `send` cannot read a GPU's memory, and only some of the hosts may have GPUs.
    most = torch.tensor([device.type != "cpu", _free_tag], dtype=torch.int32, device=device)
    dist.all_reduce(most, dist.ReduceOp.MAX, group)
    has_gpu, tag = most.tolist()
    _free_tag = max(_free_tag, tag + 2)
    return None if has_gpu else Channel(group, peers, tag)


class _Head(NamedTuple):
    """A receive posted in advance for the start of a message. It need not fill the buffer."""

    work: Any
    buffer: Tensor


class Channel:
    """Exchanges tensors with a fixed set of peers, using gloo's point-to-point operations.

    Message heads use `tag`, and the remainders use `tag + 1`.
    """

    def __init__(self, group: Any, peers: Sequence[int], tag: int) -> None:
        self._group = group
        self._peers = peers
        self._tag = tag
        self._head_bytes = _HEAD_BYTES // max(len(peers), 1)
        self._heads = deque(self._receive_heads() for _ in range(_AHEAD))
        self._last: Exchange | None = None

    def _receive_heads(self) -> list[_Head]:
        heads = []
        for peer in self._peers:
            buffer = torch.from_numpy(np.empty(self._head_bytes, np.uint8))
            # The receive may outlast a script's profile.
            heads.append(_Head(unprofiled(self._group.recv, [buffer], peer, self._tag), buffer))
        return heads

    def exchange(self, leaving: Tensor, arriving: Tensor, *, is_eager: bool = True) -> Exchange:
        """Start sending one slice of `leaving` to each peer, and receiving into `arriving`.

        Args:
            is_eager: whether to send heads to receives posted in advance. All peers must agree.
        """
        group, size = self._group, self._head_bytes if is_eager else 0
        targets = [part.view(-1).view(torch.uint8) for part in arriving]
        works, copies = [], []
        if is_eager:
            self._heads.append(self._receive_heads())
            for head, target in zip(self._heads.popleft(), targets, strict=True):
                works.append(head.work)
                copies.append((target.numpy()[:size], head.buffer.numpy()))
        for peer, target in zip(self._peers, targets, strict=True):
            if len(target) > size:
                works.append(group.recv([target[size:]], peer, self._tag + 1))
        for peer, part in zip(self._peers, leaving, strict=True):
            source = part.view(-1).view(torch.uint8)
            if is_eager:
                works.append(group.send([source[:size]], peer, self._tag))
            if len(source) > size:
                works.append(group.send([source[size:]], peer, self._tag + 1))
        self._last = Exchange(works, copies, self._last)
        return self._last


class Exchange(threading.Thread):
    """A `Work`-like handle for one send to, and one receive from, each peer.

    gloo's point-to-point `Work` objects never complete until `wait` is called, so this thread waits
    for them. It starts no messages. It is not a daemon thread, because a daemon that returns from
    torch during interpreter shutdown aborts the process.

    Args:
        copies: for each message head, its destination and the buffer in which it arrives.
        earlier: the previous exchange. The group's timeout only counts from its end.
    """

    def __init__(
        self, works: list[Any], copies: list[tuple[Any, Any]], earlier: Exchange | None
    ) -> None:
        super().__init__(name="qsgd", daemon=False)
        self._works = works
        self._copies = copies
        self._earlier = earlier
        self._error: Exception | None = None
        self.start()

    def run(self) -> None:
        """Wait for all sends and receives, and then release their buffers."""
        try:
            if self._earlier is not None:
                self._earlier.wait()
            for work in self._works:
                work.wait()
            for target, buffer in self._copies:
                target[:] = buffer[: len(target)]
        except Exception as error:
            self._error = error
        self._works, self._copies, self._earlier = [], [], None

    def is_completed(self) -> bool:
        """Return whether `wait` would return or raise at once."""
        return not self.is_alive()

    def wait(self) -> None:
        """Wait for all messages, and raise gloo's error if one has failed."""
        self.join()
        if self._error is not None:
            raise self._error
