"""The garbage collector may end a session while torch traces other code, and neither suffers."""

import gc
from types import SimpleNamespace

import pytest
import torch
from attached_run import attach_to, build, on_workers
from torch._subclasses.fake_tensor import FakeTensorMode, in_kernel_invocation_manager
from torch.fx.experimental.proxy_tensor import make_fx

from arignote.config.rule_spec import rule_spec
from arignote.engine.state_files import weights_sha256
from arignote.exchange.exchange import open_exchange
from arignote.recorder.phases import Recorder


class Collecting(torch.nn.Module):
    def __init__(self, collect):
        super().__init__()
        self.collect = collect

    def forward(self, inputs):
        self.collect()
        return inputs.sin()


def calls_of(module):
    return [str(node.target) for node in module.graph.nodes if node.op == "call_function"]


def exported(module, x):
    assert calls_of(torch.export.export(module, (x,), strict=False)) == ["aten.sin.default"]


def after_dispatch(module, x):
    assert calls_of(make_fx(module)(x)) == ["aten.sin.default"]


def before_dispatch(module, x):
    assert calls_of(make_fx(module, pre_dispatch=True)(x)) == ["aten.sin.default"]


def differentiated(module, x):
    assert torch.func.grad(module)(x) == 1


def by_torchscript(module, x):
    if not hasattr(torch.jit, "trace"):
        pytest.skip("this torch has no TorchScript")
    graph = torch.jit.trace(module, x, check_trace=False).graph
    assert [node.kind() for node in graph.nodes()] == ["aten::sin"]


def in_a_fake_kernel(module, x):
    with FakeTensorMode() as mode, in_kernel_invocation_manager(mode):
        module.collect()
        assert torch._C._meta_in_tls_dispatch_include()


def compiled(module, x):
    graphs = []

    def backend(graph, inputs):
        graphs.append(calls_of(graph))
        return graph

    torch.compile(module, backend=backend)(x)
    assert not any(graphs)  # `sin` is a method.


TRACES = [exported, after_dispatch, before_dispatch, differentiated]
TRACES += [by_torchscript, in_a_fake_kernel, compiled]


@pytest.mark.compiles
@pytest.mark.filterwarnings("ignore:.*torch.jit.trace", "ignore:Dynamo does not")
@pytest.mark.parametrize("trace", TRACES)
def test_a_session_that_is_collected_during_a_trace(trace):
    sessions = {}

    def work(comm):
        module, spec = build(0), rule_spec("local-sgd:period=1")
        optimizer = torch.optim.SGD(module.parameters(), 0.1)
        rule = spec.type(spec.options, comm, open_exchange("asa", comm), Recorder())
        sessions[comm.rank] = attach_to(module, (optimizer,), rule, spec.name)._session
        for _ in range(3):
            module(torch.full((2, 8), comm.rank + 1.0)).square().mean().backward()
            optimizer.step()
            module.zero_grad()
        return torch.zeros(1)

    on_workers(work, 2)
    events = sessions[0].events = SimpleNamespace(weights_sha256="")
    wanted = weights_sha256(sessions[0].module.state_dict())

    def collect():
        sessions.clear()
        gc.collect()

    # pytest makes an error of any exception in a finalizer.
    trace(Collecting(collect), torch.zeros(()))
    assert events.weights_sha256 == wanted
