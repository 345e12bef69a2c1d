"""Workers first, then servers."""

from __future__ import annotations

import os

import pytest
from limits import WAIT_SECONDS
from thread_communicator import run_threads, thread_comms

from arignote.comm.base import Communicator
from arignote.comm.process_groups import form_groups


@pytest.mark.parametrize(("size", "servers"), [(3, 1), (5, 2), (4, 3)])
def test_parts(size: int, servers: int) -> None:
    def work(comm: Communicator) -> None:
        groups = form_groups(comm, servers)
        workers = size - servers
        assert groups.is_server == (comm.rank >= workers)
        assert groups.whole is comm
        assert groups.servers == servers
        assert groups.workers.size == (servers if groups.is_server else workers)
        assert [peer.kind for peer in comm.peers] == ["worker"] * workers + ["server"] * servers
        # Numbers in the run, also in the parts.
        first = workers if groups.is_server else 0
        assert [peer.rank for peer in groups.workers.peers] == list(
            range(first, first + groups.workers.size)
        )
        kind = "server" if groups.is_server else "worker"
        assert str(groups.workers.peers[0]).startswith(f"{kind} {first} (host ")
        assert groups.workers.allreduce_scalars([1], "the part").tolist() == [groups.workers.size]
        assert groups.one_host
        # A server waits for as long as the workers take; they have deadlines.
        assert (comm.timeout_seconds > 1e6) == groups.is_server
        assert groups.workers.timeout_seconds == WAIT_SECONDS

    run_threads(thread_comms(size), work)


@pytest.mark.parametrize(("cores", "expected"), [(1, [True, True, False]), (2, [False] * 3)])
def test_a_host_with_fewer_cores_than_ranks(
    cores: int, expected: list[bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "cpu_count", lambda: cores)
    comms = thread_comms(3, hosts=["a", "a", "b"])
    assert [comm.oversubscribed for comm in comms] == expected
