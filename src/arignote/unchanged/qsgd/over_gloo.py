"""Exchange messages over gloo in both directions at once.

gloo only sends a message after the receiver has announced its receive. Its all-to-all sends first,
so the later worker's announcement queues behind its own message, and the two directions of the
link take turns. Here a worker announces its receives before it sends.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

_TAG = int.from_bytes(b"qsgd", "big")
"""This tag keeps our messages apart from the script's. With one tag, they arrive in order."""


def suits(group: Any, device: torch.device) -> bool:
    """Return whether `group` is gloo's, and all members send from CPUs; collective under gloo."""
    if f"{device.type}:gloo" not in dist.get_backend_config(group):
        return False
    # gloo's `send` cannot read a GPU's memory, and only some of the hosts may have GPUs.
    on_cpus = torch.tensor([device.type == "cpu"], dtype=torch.int32, device=device)
    dist.all_reduce(on_cpus, dist.ReduceOp.MIN, group)
    return bool(on_cpus)


class Exchange(threading.Thread):
    """Starts to send one part to each peer and to receive one from each, and acts as their `Work`.

    gloo's works of single messages are never complete before their `wait`, so this thread waits
    for them. It starts no message. It is no daemon, because a daemon that returns from torch while
    Python shuts down aborts the process.

    Args:
        earlier: the previous exchange. The group's timeout only counts from its end.
    """

    def __init__(
        self,
        group: Any,
        leaving: Tensor,
        arriving: Tensor,
        peers: Sequence[int],
        earlier: Exchange | None,
    ) -> None:
        super().__init__(name="qsgd", daemon=False)
        self._works = [group.recv([arriving[n]], peer, _TAG) for n, peer in enumerate(peers)]
        self._works += [group.send([leaving[n]], peer, _TAG) for n, peer in enumerate(peers)]
        self._earlier = earlier
        self._error: Exception | None = None
        self.start()

    def run(self) -> None:
        """Wait for the messages, and then let go of their memory."""
        try:
            if self._earlier is not None:
                self._earlier.wait()
            for work in self._works:
                work.wait()
        except Exception as error:
            self._error = error
        self._works, self._earlier = [], None

    def is_completed(self) -> bool:
        """Return whether `wait` would return or raise at once."""
        return not self.is_alive()

    def wait(self) -> None:
        """Wait for all messages, and raise gloo's error if one has failed."""
        self.join()
        if self._error is not None:
            raise self._error
