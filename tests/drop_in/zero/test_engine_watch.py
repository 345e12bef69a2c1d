"""While auto is deciding, a script may move the master weights with `offload_states`."""

import pytest
import torch
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef

from arignote.drop_in.zero.switch import EngineWatch


class OneFlatTensor:
    def __init__(self):
        self.flat = torch.ones(8)
        self.optimizer = torch.optim.SGD([self.flat], 0.1)

    def attach(self):
        return list(self.flat.detach().split(4))

    def detach(self):
        pass


@pytest.mark.parametrize("edits", [False, True])
def test_the_watch_follows_master_weights_that_move(edits):
    masters = OneFlatTensor()
    weights = [nn.Parameter(view, requires_grad=False) for view in masters.attach()]
    watch = EngineWatch(weights, masters, masters.optimizer, set())
    watch.before_zero_step()
    watch.after_zero_step()
    watch.release()

    old = StorageWeakRef(masters.flat.untyped_storage())
    masters.flat.data = masters.flat * (2 if edits else 1)
    assert old.expired()
    watch.before_zero_step()
    assert ("modifies the weights" in watch.obstacle()) == edits
