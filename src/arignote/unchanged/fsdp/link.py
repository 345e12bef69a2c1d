"""Under qsgd, average each unit's gradients over the peers, while the backward pass goes on.

    g <- g_earlier + sum over the hosts of round(the host's mean of g_new / the number of hosts)

FSDP's hook gives us a unit's new gradients, and then adds them to `.grad`. We start the sum of a
copy, leave zeros to FSDP, and add the sum when the pass has ended. So what earlier passes have left
is not rounded again. If something needs the mean sooner, the hook waits for it instead.

The peers have a group of their own, beside that of the host. That is safe for the same reason as in
torch's hybrid sharding, whose all-reduce lies in the same place. All launches come from the thread
of the pass, in an order that follows from the units alone, so it is the same on all workers. And
the pass ends only after all sums, so the script's own collectives never run beside them.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from arignote.base.internals.fsdp import Reduction
from arignote.unchanged.driver import Driver
from arignote.unchanged.fsdp import hosts
from arignote.unchanged.qsgd.choice import Choice
from arignote.unchanged.qsgd.route import Route
from arignote.unchanged.qsgd.sums import Sums
from arignote.unchanged.tracking.workers import ranks_by_host


class ShardExchange:
    """The messages of this worker's shards; building it is collective.

    Args:
        group: that of the peers.

    Attributes:
        has_sent: whether a sum has begun since `finish`.
    """

    def __init__(self, group: Any, device: torch.device, choice: Choice) -> None:
        self._route = route = Route(group, list(map(str, range(group.size()))))
        prints = hosts.grid().everyone.rank == 0
        self.driver = driver = Driver("", route, device, choice, _timing_of_hosts, prints=prints)
        self.timer, self.choice, self.report = driver.timer, choice, driver.report
        self.has_sent = False
        self._sums = Sums(route, self.timer)
        self._pending: list[tuple[Tensor, Reduction]] = []
        driver.warm_up()

    def average(self, gradients: Tensor, later: Reduction | None) -> None:
        """Average a unit's new gradients, on the stream of FSDP's hook; collective.

        Args:
            later: where `finish` is to add the mean. Without it, `gradients` get the mean now.
        """
        self.has_sent = True
        self.report.note(gradients.expand(hosts.grid().host.size, -1))
        share = 1 / self._route.hosts
        with self.timer.waiting():
            if later is None:
                self._sums.begin(gradients.mul_(share), self.choice.bits)
                self._sums.finish()
            else:
                # Copying is no wait for the link, so a CPU must count it as coding.
                with self.timer.coding():
                    own = gradients * share
                    gradients.zero_()
                self._sums.begin(own, self.choice.bits)
                self._pending.append((own, later))

    def finish(self) -> None:
        """The pass has ended, and the current stream follows FSDP's; add the means; collective."""
        self.has_sent = False
        with self.timer.waiting():
            self._sums.finish()
        with torch.no_grad():
            for mean, reduction in self._pending:
                reduction.add(mean)
        self._pending.clear()
        self.timer.end_pass(self.report.sent_bytes)

    def abandon(self) -> None:
        """The pass has failed. If it has on all workers, the script may go on."""
        self._sums = Sums(self._route, self.timer)
        self._pending.clear()


def _timing_of_hosts(seconds: Tensor) -> None:
    """Take the least of each shard's peers, and of these the largest, for which FSDP waits."""
    hosts.before_collective("the choice of qsgd's bits")
    found = hosts.grid().everyone.allgather_object(seconds.tolist(), "the choice of qsgd's bits")
    by_host = [[found[rank] for rank in ranks] for ranks in ranks_by_host()]
    least, most = torch.tensor(by_host, dtype=seconds.dtype, device="cpu").amin(0).aminmax(dim=0)
    # Any worker may mark a pass as disturbed, by a negative time.
    seconds.copy_(torch.where(least < 0, least, most))
