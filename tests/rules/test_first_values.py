"""Workers keep their dtypes at the start, and send only what differs beyond rounding."""

from __future__ import annotations

from itertools import permutations

import pytest
import torch
from thread_communicator import run_threads, thread_comms

from arignote.base.errors import UserError
from arignote.replica.constants import mixed_sum
from arignote.rules.first_values import broadcast_differing_


def noise(seed, *shape):
    return 0.02 * torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def started(by_worker):
    def work(comm):
        tensors = [tensor.clone() for tensor in by_worker[comm.rank]]
        broadcast_differing_(tensors, comm, "the start")
        return tensors

    return run_threads(thread_comms(len(by_worker)), work)


@pytest.mark.parametrize("dtypes", [*permutations([torch.float32, torch.bfloat16, torch.half], 2)])
def test_values_that_agree_after_rounding_stay(dtypes):
    values = [noise(0, 300, 70).T, noise(1, 999) * 1e-5, torch.tensor(0.1), torch.full([99], 0.3)]
    loaded = [[one.to(dtype) for one in values] for dtype in dtypes]
    for tensors, dtype in zip(loaded, dtypes, strict=True):
        tensors.append(torch.full((9, 9), torch.finfo(dtype).min, dtype=dtype).triu())
    torch.testing.assert_close(started(loaded), loaded, rtol=0, atol=0)


def test_one_new_row_of_an_embedding_is_found_and_converted():
    tables = [noise(0, 4100, 256).to(dtype) for dtype in (torch.bfloat16, torch.half, torch.float)]
    tables[1][2000] = noise(1, 256)
    for (found,), own in zip(started([[table] for table in tables]), tables, strict=True):
        torch.testing.assert_close(found, tables[0].to(own.dtype), rtol=0, atol=0)


def test_a_mask_does_not_hide_the_other_elements():
    mask = torch.full((64, 64), -torch.inf).triu()
    biases = (noise(0, 64, 64) + mask).float(), (noise(1, 64, 64) + mask).half()
    _, (found,) = started([[bias] for bias in biases])
    assert torch.equal(found, biases[0].half())


def test_a_finite_value_stays_finite():
    _, (found,) = started([[torch.tensor([-1e30, -torch.inf])], [torch.zeros(2).half()]])
    assert found.tolist() == [-65504, -torch.inf]


def test_integers_against_floats_are_refused():
    with pytest.raises(UserError, match=r"different dtypes .*int8 and float32"):
        started([[torch.ones(3, dtype=torch.int8)], [torch.ones(3)]])


def test_the_checksum_for_gpus_sees_signs_positions_and_the_last_byte():
    values = noise(0, 1001)
    swapped = values[[2, 3, 0, 1, *range(4, 1001)]]
    variants = values, -values, swapped, torch.cat([values[:-1], -values[-1:]])
    assert len(set(map(mixed_sum, variants))) == len(variants)
    assert mixed_sum(values[1:]) == mixed_sum(values[1:].clone())


def test_the_checksum_for_gpus_tells_a_word_from_its_complement():
    labels = torch.zeros(4, dtype=torch.int64)
    assert mixed_sum(labels) != mixed_sum(labels.index_fill(0, torch.tensor(0), -1))
