"""The rules that do not count samples weight their means by the shares."""

from __future__ import annotations

import pytest
from rule_setup import make
from thread_communicator import run_threads, thread_comms

from arignote.rules.base import StepInput


@pytest.mark.parametrize(
    ("text", "hosts", "sizes"),
    [
        ("trickle:one_in=1,delay=1", "ab", (6, 2)),
        ("bsp/trickle:one_in=1,delay=1", "abb", (6, 1, 1)),
        ("easgd-sync:period=1", "ab", (6, 2)),
        ("sgp", "ab", (6, 2)),
    ],
)
def test_the_workers_settle_at_the_mean_over_the_samples(text, hosts, sizes):
    def work(comm):
        rule, replica = make(text, comm, "auto")
        rule._batch_sizes[:] = sizes
        for _ in range(100):
            # The samples of worker 0 pull toward 1, and the others toward 0.
            replica.gradients[0].copy_(replica.parameters[0] - float(comm.rank == 0))
            rule.step(replica, StepInput(sizes[comm.rank]))
        with rule.consensus(replica):
            mean = float(replica.parameters[0].mean())
        rule.finish(replica)
        return mean

    means = run_threads(thread_comms(len(hosts), hosts=hosts), work)
    assert means == pytest.approx([0.75] * len(hosts), abs=0.02)
