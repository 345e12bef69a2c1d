"""A run says once which shares suit its workers, and does not mistake noise or waits for speed."""

from __future__ import annotations

import pytest
from thread_communicator import run_threads, thread_comms

from arignote.engine.slow_workers import SpeedWatch
from arignote.recorder.phases import Recorder


def lines(busy, batches=(6, 6), link_seconds=0.0):
    """Return what two workers say, whose steps compute for `busy(rank, step)` seconds."""

    def work(comm):
        recorder = Recorder()
        watch = SpeedWatch(comm, recorder, 10, "--shares {}".format)
        said = []
        for step in range(40):
            own = busy(comm.rank, step)
            recorder.seconds["calc"] += own
            recorder.seconds["sync"] += max(busy(0, step), busy(1, step)) - own
            recorder.seconds["comm"] += link_seconds
            comm.synchronize("a step")
            said.append(watch.after_step(batches[comm.rank]))
        return said

    return [
        line for said in run_threads(thread_comms(2, hosts="ab"), work) for line in said if line
    ]


def test_one_line_with_the_shares_and_the_gain():
    assert lines(lambda rank, step: 1 + rank) == [
        (
            "worker 1 runs at 50% of the speed of worker 0. Use --shares 2,1 to give faster "
            "workers larger batches, which could make training up to 1.50 times as fast. Larger "
            "batches need more memory."
        )
    ]


def test_wrong_shares_are_corrected():
    (line,) = lines(lambda rank, step: (4, 16)[rank], batches=(4, 8))
    assert "--shares 2,1" in line


@pytest.mark.parametrize(
    ("busy", "options"),
    [
        (lambda rank, step: 1, {}),
        (lambda rank, step: 1, {"batches": (8, 4)}),
        (lambda rank, step: 1 + (rank == (step % 3 > 0)), {}),
        (lambda rank, step: 1 + 50 * (rank == 0 and step % 9 == 0), {}),
        (lambda rank, step: 1 + rank, {"link_seconds": 20}),
        (lambda rank, step: 1 + rank, {"batches": (1, 1)}),
    ],
    ids=["equal", "right shares", "noise", "saves", "slow link", "single samples"],
)
def test_no_line_if_shares_would_not_help(busy, options):
    assert lines(busy, **options) == []
