"""A probe reads the same elements, wherever the tensors keep them."""

from __future__ import annotations

import pytest
import torch

from arignote.replica.probe import Probe, flat_view, sample


def test_a_sample_does_not_depend_on_the_memory_format():
    tensor = torch.arange(512.0).view(8, 4, 4, 4)
    for one in (tensor, tensor.contiguous(memory_format=torch.channels_last)):
        assert sample(one, 64).tolist() == list(range(0, 512, 9))


@pytest.mark.parametrize("keeps_views", [False, True])
@pytest.mark.parametrize("columns", [3, 5], ids=["dense", "with gaps"])
def test_it_follows_changes_in_place_and_new_memory(keeps_views, columns):
    weights = torch.zeros(2, columns)[:, :3]
    probe = Probe([weights, torch.empty(0)], flat_view, keeps_views=keeps_views)
    readings = [probe.read()]
    checksum = probe.checksum()
    weights.add_(1)
    readings.append(probe.read())
    weights.data = weights + 1
    readings.append(probe.read())
    assert [one.get().tolist() for one in readings] == [[0] * 6, [1] * 6, [2] * 6]
    assert probe.lengths == [6, 0]
    assert probe.checksum() != checksum
    weights.zero_()
    assert probe.checksum() == checksum


@pytest.mark.parametrize("dtypes", [[torch.float32] * 2, [torch.bfloat16] * 2, [torch.half, float]])
def test_kept_views_follow_the_weights_and_leave_their_storage_resizable(dtypes):
    tensors = [torch.randn(200).to(dtype) for dtype in dtypes]
    probe = Probe(tensors, keeps_views=True)
    first = probe.read().get()
    tensors[1].neg_()
    second = probe.read().get()
    assert torch.equal(second, Probe(tensors).read().get()) and not torch.equal(first, second)
    assert all(tensor.untyped_storage().resizable() for tensor in tensors)
