"""What a run and `arignote doctor` find out about two hosts with GPUs."""

import json

import pytest

from arignote.unchanged.groups.forwarded_groups import would_use_nccl

pytestmark = [pytest.mark.slow, pytest.mark.cold, pytest.mark.timeout(1200)]


@pytest.mark.parametrize(
    ("gpus", "way", "rule"), [(1, "ssh tunnel", "trickle"), (2, "directly", "bsp/trickle")]
)
def test_doctor_trains(hosts, gpus, way, rule):
    words = "-m arignote doctor --train --hosts localhost,b --json"
    output = hosts.python(words, gpus=gpus, way=way)
    found, _ = json.JSONDecoder().raw_decode(output, output.index("{"))
    assert (found["problems"], found["machines"]["workers"]) == ([], 2 * gpus)
    assert any(way in line for line in found["notes"])
    runs = found["runs"]
    assert f"qsgd's kernels on b, cuda:{gpus - 1}" in runs
    assert 0 < runs["auto with qsgd"]["difference"] < 0.3
    assert runs["auto after its hand-over"]["how"].endswith(f" with {rule}")


@pytest.mark.parametrize("backend", [None, "nccl", "nccl2", "cpu:gloo,cuda:nccl-lazy", "gloo"])
def test_nccl_is_examined_under_each_of_its_names(backend):
    assert would_use_nccl(backend) == (backend != "gloo")


def test_a_wrong_interface_is_named_before_nccl_connects(hosts):
    """The script passes no `device_id`, and torch still connects in `init_process_group`."""
    (hosts.project / "ours.json").write_text('[{"loop": "ddp"}]')
    variables = "ARIGNOTE_CONNECT=direct NCCL_SOCKET_IFNAME=lo"
    output = hosts.run("--rule qsgd cases.py ours", variables=variables, code=1)
    assert "init_process_group may fail or hang, because NCCL uses lo on" in output
