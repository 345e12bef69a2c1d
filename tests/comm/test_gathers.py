"""All-gathers that go on while their workers do something else."""

from __future__ import annotations

import torch
from thread_communicator import run_threads, thread_comms

from arignote.comm.gathers import Gathers


def test_several_gathers_end_without_a_wait(wait_until):
    def work(comm):
        comm.thread_multiple = True
        gathers, wire = Gathers(comm, 10), torch.zeros(2, 3, 200_000, dtype=torch.uint8)
        wire[:, comm.rank] = torch.tensor([[1], [11]]) + comm.rank
        started = [gathers.start(rows) for rows in wire]
        wait_until(lambda: not any(one.requests for one in started), 20, "the polls end them")
        found = wire.clone()
        for gather in started:
            gathers.wait(gather, "a test")
        gathers.close()
        return found

    wanted = torch.tensor([[1, 2, 3], [11, 12, 13]])[..., None]
    assert (torch.stack(run_threads(thread_comms(3, hosts="abc"), work)) == wanted).all()
