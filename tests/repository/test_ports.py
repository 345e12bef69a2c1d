"""The master ports of tests that run beside each other."""

import socket

import torch_launch
from torch_launch import free_port


def test_a_free_port_is_none_of_those_that_linux_chooses_by_default():
    assert 1024 <= free_port() < 32768


def test_two_processes_of_xdist_never_get_the_same_port(monkeypatch):
    def ports_of(process):
        monkeypatch.setenv("PYTEST_XDIST_WORKER", process)
        return {free_port() for _ in range(600)}

    # A trial would disturb the tests in a real process with that name.
    assert ports_of("gw18").isdisjoint(ports_of("gw19"))


def test_a_port_in_use_is_left_out(monkeypatch):
    monkeypatch.setattr(torch_launch, "_turns", iter(range(500)))
    with socket.create_server(("127.0.0.1", free_port())) as taken:
        monkeypatch.setattr(torch_launch, "_turns", iter(range(500)))
        assert free_port() != taken.getsockname()[1]
