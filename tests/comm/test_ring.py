"""Collectives on a ring, and the link rate that sizes their messages."""

from __future__ import annotations

import pytest
import torch
from thread_communicator import run_threads, thread_comms

from arignote.base.errors import UserError
from arignote.comm import link_rate, ring
from arignote.comm.base import LinkRate
from arignote.comm.link_rate import LINK_VARIABLE, coarse, find_link_rate


@pytest.mark.parametrize("size", [2, 3, 4])
@pytest.mark.parametrize("most_bytes", [8, 1 << 20])
def test_each_slice_is_summed_from_its_own_worker_on(size, most_bytes, monkeypatch) -> None:
    monkeypatch.setattr(ring, "message_bytes", lambda mbit: most_bytes)
    rows = torch.randn(size, 211, generator=torch.Generator().manual_seed(size))
    slices = rows.tensor_split(size, dim=1)
    wanted = torch.cat([sum(part.roll(-first, 0)) for first, part in enumerate(slices)]) * 2

    def work(comm):
        vector = rows[comm.rank].clone()
        sent = ring.ring_allreduce_(
            comm, vector, 0, "a test", add_=torch.Tensor.add_, finish_=lambda part: part.mul_(2)
        )
        assert torch.equal(vector, wanted)
        return sent

    assert sum(run_threads(thread_comms(size), work)) == 2 * (size - 1) * 211 * 4


@pytest.mark.parametrize("counts", [[3], [0, 5], [90, 0, 1, 41]])
def test_parts_of_any_size_are_gathered(counts, monkeypatch) -> None:
    monkeypatch.setattr(ring, "message_bytes", lambda mbit: 16)
    wanted = torch.arange(sum(counts))

    def work(comm):
        whole = torch.full_like(wanted, -1)
        whole.split(counts)[comm.rank].copy_(wanted.split(counts)[comm.rank])
        ring.ring_allgather_(comm, whole.split(counts), 0, "a test")
        assert torch.equal(whole, wanted)

    run_threads(thread_comms(len(counts)), work)


def test_common_links_keep_their_rate_if_it_is_measured_at_half() -> None:
    for mbit in (10, 100, 1000, 10_000, 100_000):
        assert coarse(mbit / 2) == coarse(2.5 * mbit) == mbit


def found(hosts, **how):
    def work(comm):
        comm.link_rate = None
        return find_link_rate(comm, **how)

    first, *others = run_threads(thread_comms(len(hosts), hosts=hosts), work)
    assert all(other == first for other in others)
    return first


def test_without_a_measurement_only_a_set_rate_counts(monkeypatch) -> None:
    assert found("ab", may_measure=False) == LinkRate()
    monkeypatch.setenv(LINK_VARIABLE, "2500")
    assert found("ab", may_measure=False) == LinkRate(2500, "set")


def test_one_slow_try_does_not_decide_the_rate(monkeypatch) -> None:
    sizes, pass_on = {0: [], 1: [], 2: []}, link_rate._pass_on

    def on_a_gigabit(comm, size):
        pass_on(comm, size)
        sizes[comm.rank].append(size)
        return 8 * size / 1e9 + (0.5 if len(sizes[comm.rank]) == 3 else 0)

    monkeypatch.setattr(link_rate, "_pass_on", on_a_gigabit)
    assert found("aab") == LinkRate(1000, "measured")
    assert found("aa") == LinkRate()


def test_the_rate_can_be_set(monkeypatch) -> None:
    monkeypatch.setenv(LINK_VARIABLE, "250")
    assert found("ab") == LinkRate(250, "set")
    monkeypatch.setenv(LINK_VARIABLE, "1gbit")
    with pytest.raises(UserError, match=r"ARIGNOTE_LINK_MBIT must be .* Mbit/s.* '1gbit'"):
        found("ab")


@pytest.mark.parametrize(
    ("source", "stored", "same_workers", "wanted"),
    [
        ("measured", 100, True, 100),
        ("measured", 100, False, 100),
        ("measured", 0, True, 0),
        ("measured", 0, False, 1000),
        ("set", 100, True, 1000),
    ],
)
def test_the_rate_of_a_resumed_run(source, stored, same_workers, wanted) -> None:
    rate = LinkRate(1000, source)
    assert rate.resume(stored, same_workers=same_workers) == (wanted != 1000)
    assert rate.mbit == wanted
