"""The hook on the simulated GPUs, which fail if NCCL could deadlock or a stream lacks a wait."""

import json
from pathlib import Path

import pytest
from pretended_hosts import run_on_hosts

GPU = Path(__file__).parents[2] / "gpu"
pytestmark = pytest.mark.simulated_gpu
slow = pytest.mark.slow


def results(cli, hosts, rule, steps, **variables):
    variables["PYTHONPATH"] = f"{GPU / 'simulated'}:{cli.environment['PYTHONPATH']}"
    program = GPU / "programs/qsgd.py"
    first, *_ = run_on_hosts(cli, hosts, program, steps, ARIGNOTE_RULE=rule, **variables)
    return json.loads(first.stdout.partition("RESULT")[2]), first.stderr


@pytest.mark.parametrize("hosts", ["abcc", pytest.param("ab", marks=slow)])
def test_nccl_carries_the_messages_on_one_communicator(cli, hosts):
    found, said = results(cli, hosts, "qsgd:bits=4", 8, ARIGNOTE_CONNECT="direct")
    assert found["identical"] and 0.001 < found["distance"] < 0.3
    assert found["communicators"] == 1
    # The first pass may check the kernels, and the sixth reads the timings. The third and fifth
    # read the previous pass's comparison of the weights, whose intervals double.
    assert set(found["passes with waits"]) - {0} == {2, 4, 5}
    assert said.count("cannot use its Triton kernels") == 1


@pytest.mark.parametrize(
    ("hosts", "bits"),
    [("aab", 4), *(pytest.param(*one, marks=slow) for one in (("aabb", 32), ("abc", 8)))],
)
def test_through_one_port_nccl_stays_within_the_hosts(cli, hosts, bits):
    found, _ = results(cli, hosts, f"qsgd:bits={bits}", 3, ARIGNOTE_CONNECT="one-port")
    assert found["identical"] and found["distance"] < {4: 0.3, 8: 0.03, 32: 1e-5}[bits]
    assert found["communicators"] == (hosts != "abc")
