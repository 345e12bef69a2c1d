"""Test Arignote's codecs as DDP communication hooks: training, overlap and exact resume."""

import copy
import gc
import io
import pickle
import warnings

import torch
import torch.distributed as dist
from feature_runner import RANK, SIZE, error_of, main
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import arignote
from arignote.hooks import CodecState, codec_hook

INPUTS = torch.randn(64, 2000, generator=torch.Generator().manual_seed(RANK))


def build(state: CodecState | None, weights: dict | None = None) -> DistributedDataParallel:
    """Return a model that has one bucket in its first step, and several afterward."""
    torch.manual_seed(0)
    layers = nn.Sequential(nn.Linear(2000, 8), nn.Linear(8, 300), nn.Linear(300, 1))
    model = DistributedDataParallel(layers, bucket_cap_mb=0.005)
    if weights:
        model.load_state_dict(weights)
    if state:
        model.register_comm_hook(state, codec_hook)
    return model


def train(model: nn.Module, steps: int) -> tuple[torch.Tensor, float]:
    """Return the final weights and loss."""
    optimizer = torch.optim.SGD(model.parameters(), 3e-3)
    for _ in range(steps):
        optimizer.zero_grad()
        loss = (model(INPUTS) - INPUTS[:, :1]).square().mean()
        loss.backward()
        optimizer.step()
    return torch.cat([p.detach().view(-1) for p in model.parameters()]), loss.item()


def check_a_lossless_codec_changes_nothing_and_lossy_ones_train():
    start = train(build(None), 1)[1]
    plain, same = (train(build(state), 20)[0] for state in (None, CodecState("fp32")))
    torch.testing.assert_close(same, plain)
    for name in ("int8", "onebit", "topk"):
        weights, loss = train(build(CodecState(name)), 20)
        assert not torch.equal(weights, plain), name
        assert loss < 0.9 * start, (name, loss, start)


def check_backward_goes_on_while_a_bucket_travels():
    """Check that the backward pass continues while a gradient bucket is being sent."""
    model = build(CodecState("int8", timeout_seconds=280))
    train(model, 2)
    loss = model(INPUTS).sum()
    if RANK:
        arignote.barrier()
    else:
        model.module[0].weight.register_hook(lambda _: arignote.barrier())
    loss.backward()


def check_resume_changes_no_bit():
    for name in ("onebit", "topk", "int8"):
        model = build(state := CodecState(name))
        train(model, 3)
        torch.save([model.state_dict(), state.state_dict()], file := io.BytesIO())
        pickled = pickle.dumps(state)
        expected, _ = train(model, 3)
        file.seek(0)
        weights, saved = torch.load(file, weights_only=True)
        assert len(saved["buckets"]) > 1
        (loaded := CodecState(name)).load_state_dict(saved)
        for resumed in (copy.deepcopy(loaded), loaded, pickle.loads(pickled)):
            assert torch.equal(train(build(resumed, weights), 3)[0], expected), name
        assert not torch.equal(train(build(CodecState(name), weights), 3)[0], expected), name
        # Roll a running model back to the saved step.
        model.load_state_dict(weights)
        state.load_state_dict(saved)
        assert torch.equal(train(model, 3)[0], expected), name


def check_foreign_states_are_refused():
    train(build(state := CodecState("onebit")), 2)
    saved, load = state.state_dict(), state.load_state_dict
    assert "not created by CodecState.state_dict" in error_of(load, {})
    assert "'int8', but the current codec is 'onebit'" in error_of(load, {**saved, "codec": "int8"})
    assert "must save and load its own" in error_of(load, {**saved, "rank": SIZE})
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        load({**saved, "size": SIZE + 1})
    assert "is reset to zero" in str(caught[0].message)
    assert state.state_dict()["buckets"] == []
    other = DistributedDataParallel(nn.Linear(2000, 1))
    other.register_comm_hook(state := CodecState("onebit"), codec_hook)
    state.load_state_dict(saved)
    assert "saved with different parameters" in error_of(train, other, 1)


def check_a_state_that_serves_several_models():
    def small(state, layer=None):
        torch.manual_seed(0)
        model = DistributedDataParallel(layer or nn.Linear(2000, 1, bias=False))
        model.register_comm_hook(state, codec_hook)
        return model

    expected, state = train(small(CodecState("onebit")), 3)[0], CodecState("onebit")
    for _ in range(12):
        # Python reuses the addresses of dropped parameters.
        assert torch.equal(train(small(state), 3)[0], expected)
        gc.collect()
    state.load_state_dict(state.state_dict())
    assert "for several models" in error_of(train, small(state), 1)
    shared, state = nn.Linear(2000, 4), CodecState("onebit")
    models = [small(state, nn.Sequential(shared, nn.Linear(4, 1))) for _ in range(2)]
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for model in models * 12:
            train(model, 1)
    assert "create a CodecState for each model" in str(caught[0].message)


def check_what_cannot_work_is_refused():
    error = error_of(CodecState, "int8" if RANK else "fp16")
    assert "worker 0: CodecState(fp16); worker 1: CodecState(int8)" in error, error
    assert "Use powerSGD_hook" in error_of(CodecState, "powersgd")
    assert "uses gloo" in error_of(CodecState, "int8", dist.new_group(backend="gloo"))
    model = DistributedDataParallel(nn.Embedding(4, 2, sparse=True))
    model.register_comm_hook(CodecState("int8"), codec_hook)
    assert "got a sparse gradient" in error_of(model(torch.tensor([0])).sum().backward)


def check_a_missing_worker_is_named():
    model = build(CodecState("int8", timeout_seconds=0.5))
    if RANK == 0:
        assert "timeout_seconds argument of CodecState" in error_of(train, model, 1)
    arignote.barrier()


def check_one_member():
    alone, _ = dist.new_subgroups(1)
    model = DistributedDataParallel(nn.Linear(2, 1), process_group=alone)
    model.register_comm_hook(CodecState("onebit", alone), codec_hook)
    model(torch.tensor([1.0, 3.0])).backward()
    assert model.module.weight.grad.tolist() == [[1, 3]]


main(globals())
