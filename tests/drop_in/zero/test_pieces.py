"""The pieces in which a list of gradients travels."""

from __future__ import annotations

import pytest
import torch

from arignote.drop_in.zero.pieces import pieces_of

SHAPES = [(), (3,), (0, 4), (1001,), (7, 33), (5, 3, 2, 2), (49,), (2,), (50,), (100,)]


@pytest.mark.parametrize("elements", [40, 100, 5000])
def test_the_pieces_cover_each_element_once_and_are_bounded(elements):
    tensors = [torch.zeros(shape) for shape in SHAPES]
    for parts in pieces_of(tensors, elements):
        assert 0 < sum(part.numel() for part in parts) <= elements
        for part in parts:
            part += 1
    assert all((tensor == 1).all() for tensor in tensors)


def test_the_cuts_do_not_depend_on_the_layout_in_memory():
    usual = torch.arange(360.0).view(10, 4, 3, 3)
    other = usual.contiguous(memory_format=torch.channels_last)
    for (one,), (two,) in zip(pieces_of([usual], 100), pieces_of([other], 100), strict=True):
        assert torch.equal(one, two)
