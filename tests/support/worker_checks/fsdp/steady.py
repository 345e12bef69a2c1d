"""Test the steady-state overhead of `trickle` under FSDP. The arguments name the cases."""

import sys
from collections import Counter
from unittest.mock import patch

from scripts import TRICKLE, adam, backward, build, network, run, train
from sides import sharder
from torch import nn

from arignote.base.internals.fsdp import local_tensor
from arignote.session.process import process

OURS = "arignote/drop_in/fsdp/", "arignote/base/internals/fsdp", "arignote/base/internals/dtensor"


def _calls(layers):
    """Count the calls in Arignote's FSDP code during one step of a model of the given depth."""
    trained, frozen = (nn.Sequential(*(nn.Linear(6, 6) for _ in range(layers))) for _ in "ab")
    model = nn.Sequential(trained, frozen.requires_grad_(False))
    for unit in (trained, frozen, model):
        sharder(TRICKLE)(unit)
    optimizer = train(model, 10)
    calls = Counter()

    def count(frame, event, _):
        code = frame.f_code
        # The session calls `local_tensor` too, and has a test of its own.
        if code.co_name == "local_tensor":
            code = frame.f_back.f_code
        if event != "call":
            return
        if code.co_name == "get" and frame.f_locals.get("name") == "device_mesh":
            return  # It stands for torch's own property, which must then not run as well.
        if code.co_name == "device_mesh" or any(part in code.co_filename for part in OURS):
            calls[code.co_name] += 1

    sys.setprofile(count)
    train(model, 1, optimizer)
    sys.setprofile(None)
    return calls


def no_call_for_each_tensor():
    few, many = _calls(1), _calls(10)
    assert few and few == many, (few - many, many - few)


def weights_are_read_before_backward():
    """Check that the weights are read before backward, so the step need not wait for the GPU."""
    model = sharder(TRICKLE)(network())
    optimizer = train(model, 2)
    events = []
    model[2].register_full_backward_hook(lambda *_: events.append("gradient"))
    kind = type(process().sessions[-1].weights)
    original = kind.before_backward

    def read(weights):
        events.append("reading")
        original(weights)

    with patch.object(kind, "before_backward", read):
        train(model, 2, optimizer)
    assert events == ["reading", "gradient"] * 2, events


def views_follow_their_shards():
    model = build(TRICKLE)
    train(model, 3)
    model.load_state_dict({k: v.clone() for k, v in model.state_dict().items()}, assign=True)
    backward(model)
    adam(model).step()
    shards = map(local_tensor, model.parameters())
    for view, shard in zip(process().sessions[-1].replica.trained, shards, strict=True):
        assert not shard.numel() or view.data_ptr() == shard.data_ptr()


run(globals())
