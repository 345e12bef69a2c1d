"""The peak of the memory that trickle adds, at its start, at a load and in its steps."""

from __future__ import annotations

import weakref

import pytest
import torch
from attached_run import attach_to
from thread_communicator import run_threads, thread_comms
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from arignote.config.rule_spec import rule_spec
from arignote.exchange.exchange import open_exchange
from arignote.recorder.phases import Recorder
from arignote.rules import bulk
from arignote.rules.trickle.passes import with_torch

TENSORS, LENGTH = 32, 1 << 16


class Peak(TorchDispatchMode):
    """Follows the bytes of the tensors that this thread creates."""

    now = most = 0

    def _add(self, size):
        self.now += size
        self.most = max(self.most, self.now)

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        result = operator(*args, **(kwargs or {}))
        if not any(one.alias_info for one in operator._schema.returns):
            for tensor in filter(torch.is_tensor, tree_leaves(result)):
                storage = tensor.untyped_storage()
                self._add(storage.nbytes())
                weakref.finalize(storage, self._add, -storage.nbytes())
        return result


@pytest.mark.parametrize(
    ("kind", "dtype", "loaders", "wanted"),
    [
        (torch.optim.AdamW, torch.float32, (0, 1), 4),
        (torch.optim.SGD, torch.float32, (0,), 4),
        pytest.param(torch.optim.AdamW, torch.bfloat16, (0, 1), 6, marks=pytest.mark.slow),
        pytest.param(torch.optim.RMSprop, torch.float32, (), 8, marks=pytest.mark.slow),
    ],
)
def test_bytes_for_each_weight(kind, dtype, loaders, wanted, monkeypatch):
    # These temporaries do not grow with the model, but would count in such a small one.
    monkeypatch.setattr(with_torch, "_CPU_CHUNK_ELEMENTS", 1 << 13)
    monkeypatch.setattr(bulk, "_LARGEST_PIECE_BYTES", 1 << 18)

    def work(comm):
        module = nn.ParameterList(torch.randn(LENGTH, dtype=dtype) for _ in range(TENSORS))
        checkpoint = {name: torch.randn_like(one) for name, one in module.state_dict().items()}
        for parameter in module:
            parameter.grad = torch.randn_like(parameter)
        optimizer = kind(module.parameters(), lr=0.01)
        optimizer.step()
        spec = rule_spec("trickle:one_in=127,delay=1")
        with Peak() as peak:
            rule = spec.type(spec.options, comm, open_exchange("asa", comm), Recorder())
            replica = attach_to(module, (optimizer,), rule, spec.name)
            if comm.rank in loaders:
                module.load_state_dict(checkpoint)
            for _ in range(5):
                optimizer.step()
            replica.load_rule_state([replica.rule_state()], same_workers=True)
            optimizer.step()
        rule.finish(replica._session.replica)
        return peak.most / (TENSORS * LENGTH)

    # The rest are the messages, and the optimizer's temporaries for one tensor.
    for found in run_threads(thread_comms(2), work):
        assert wanted <= found < wanted + 1
