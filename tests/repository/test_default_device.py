"""A script may call `torch.set_default_device("cuda")`, but our messages are in host memory."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest
import torch
from thread_communicator import run_threads, thread_comms
from torch.utils._device import _device_constructors

from arignote.exchange.exchange import open_exchange

PACKAGE = Path(__file__).parents[2] / "src/arignote"
FACTORIES = {f"torch.{function.__name__}" for function in _device_constructors()}
"""What follows the default device."""


def without_device(source):
    """Return the lines that create a tensor on the default device."""
    calls = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call)]
    return [
        call.lineno
        for call in calls
        if ast.unparse(call.func) in FACTORIES and "device" not in {k.arg for k in call.keywords}
    ]


def test_the_check_finds_them():
    assert without_device("torch.ones(1, device=d)\ntorch.empty(1)\ntorch.tensor(1)") == [2, 3]


@pytest.mark.parametrize("folder", ["comm", "exchange", "rules", "drop_in"])
def test_every_new_tensor_names_its_device(folder):
    found = {path: without_device(path.read_text()) for path in (PACKAGE / folder).rglob("*.py")}
    assert len(found) > 1
    assert {path: lines for path, lines in found.items() if lines} == {}


@pytest.mark.parametrize("text", ["asa", "ring", "ring:bf16", "hier:int8", "asa:topk,k=0.1"])
def test_an_exchange_gives_the_same_means(text):
    """The device `meta` stands for a GPU."""

    def means(default):
        def work(comm):
            vector = torch.randn(5000, generator=torch.Generator().manual_seed(comm.rank))
            with torch.device(default):
                exchange = open_exchange(text, comm)
                exchange.prepare([vector], [[vector.shape]])
                for _ in range(2):
                    exchange.mean_(vector, what="a test")
                exchange.close()
            return vector

        return run_threads(thread_comms(3, hosts="aab"), work)

    torch.testing.assert_close(means("meta"), means("cpu"), rtol=0, atol=0)
