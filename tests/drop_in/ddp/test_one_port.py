"""Forwarded runs on loopback, whose workers only claim several hosts; tests/netlab has the rest."""

import json
import re
import socket
from pathlib import Path

import pytest
from pretended_hosts import run_on_hosts
from torch_launch import TORCHRUN, free_port, run_launcher, run_workers

TESTS = Path(__file__).parents[2]
CHECKS = TESTS / "support/worker_checks"
SCRIPT = TESTS / "drop_in/ddp/user_scripts/far_apart.py"


@pytest.mark.simulated_gpu
@pytest.mark.parametrize(
    ("rule", "sizes"),
    [("bsp", [2]), pytest.param("bsp/local-sgd:period=1", [2, 2], marks=pytest.mark.slow)],
)
def test_nccl_stays_within_a_host(cli, rule, sizes):
    variables = {"ARIGNOTE_RULE": rule, "ARIGNOTE_CONNECT": "tunnel"}
    variables["PYTHONPATH"] = f"{TESTS / 'gpu/simulated'}:{cli.environment['PYTHONPATH']}"
    script = TESTS / "gpu/programs/one_port.py"
    first, *_ = run_on_hosts(cli, "aab", script, **variables)
    found = json.loads(first.stdout.partition("RESULT")[2])
    assert found.pop("difference") < 1e-5
    assert found == {
        "gathered": [1, 2, 3],
        "received": 3,
        "means": [1.5, 2, 2],
        "backends": ["nccl", "nccl", "cpu:gloo,cuda:nccl"],
        "sizes of NCCL's communicators": [sizes, sizes, []],
        "connected at once": ["cuda:0", "", ""],
        "devices after a load": ["cuda", "cpu"],
        "copy after the barrier": 1,
    }
    assert "has NCCL" not in first.stderr


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["arignote", "gloo"])
def test_a_forwarded_group_has_every_behavior(cli, backend):
    program = CHECKS / "collectives.py"
    run_on_hosts(cli, "aab", program, backend, ARIGNOTE_CONNECT="one-port")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "pattern"),
    [
        ("group_habits.py", "message|resizable|kept|timeout|threads|abort|monitored|refusals"),
        ("torch_features.py", "fsdp2|dtensor|checkpoints|rank_0|differentiable|batch_of"),
    ],
)
def test_what_scripts_expect_of_our_backend_over_gloo(cli, program, pattern):
    arguments = CHECKS / program, "arignote", pattern
    first, _ = run_on_hosts(cli, "ab", *arguments, ARIGNOTE_CONNECT="one-port")
    assert first.stdout.count("holds over") >= len(pattern.split("|"))


@pytest.mark.slow
@pytest.mark.parametrize("hosts", ["ab", "aabc"])
def test_the_messages_of_qsgd_overlap_in_our_backend(cli, hosts):
    run_on_hosts(cli, hosts, CHECKS / "forwarded_sums.py", hosts, ARIGNOTE_CONNECT="one-port")


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["auto", "tunnel"])
def test_one_host_has_no_relay(cli, mode):
    (cli.folder / "look.py").write_text(
        "import psutil, torch.distributed as dist\n"
        "dist.init_process_group('gloo')\n"
        "from arignote.comm.master_port import find_relay\n"
        "assert find_relay(dist.group.WORLD.get_group_store()) is None\n"
        "assert not psutil.Process().children()\n"
        "dist.barrier()\n"
    )
    for options in (f"--master-port={free_port()}", "--standalone"):
        command = *TORCHRUN, options, "--local-addr=127.0.0.1", "--nproc-per-node=2", "look.py"
        run_launcher(cli, *command, ARIGNOTE_RULE="bsp", ARIGNOTE_CONNECT=mode)


@pytest.mark.slow
def test_torchrun_refuses_in_one_line(cli):
    command = *TORCHRUN, "--nnodes=2", "--master-addr=first.invalid", SCRIPT
    for mode, words in (("oneport", "mean 'one-port'"), ("tunnel", "ssh -ntt -L .* first.invalid")):
        ended = run_launcher(cli, *command, code=2, ARIGNOTE_CONNECT=mode)
        assert re.fullmatch(f"arignote: error: .*{words}.*\n", ended.stderr)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "mode"),
    [
        ("--master-port={} --nnodes=2", "auto"),
        ("--master-port={} --nnodes=1", "auto"),
        ("--rdzv-backend=c10d --rdzv-endpoint=localhost:{} --rdzv-conf=is_host=1", "tunnel"),
    ],
)
def test_torchrun_names_a_port_that_is_in_use(cli, options, mode):
    with socket.create_server(("127.0.0.1", 0)) as other:
        command = *TORCHRUN, *options.format(other.getsockname()[1]).split(), SCRIPT
        ended = run_launcher(cli, *command, code=2, ARIGNOTE_RULE="bsp", ARIGNOTE_CONNECT=mode)
    assert re.fullmatch(r"arignote: error: the master port \d+ is already in .*\n", ended.stderr)


OTHER_PORT = """
import os, sys, torch.distributed as dist
try:
    if os.environ["RANK"] == "0":
        dist.init_process_group("gloo", f"tcp://127.0.0.1:{sys.argv[1]}", rank=0, world_size=2)
except dist.DistNetworkError as error:
    print(error)
dist.init_process_group("gloo")
dist.barrier()
dist.destroy_process_group()
"""


@pytest.mark.slow
def test_a_script_may_catch_a_used_port_and_try_another(cli):
    (cli.folder / "train.py").write_text(OTHER_PORT)
    with socket.create_server(("127.0.0.1", 0)) as other:
        first, _ = run_workers(cli, 2, "train.py", other.getsockname()[1], ARIGNOTE_RULE="bsp")
    assert re.match(r"the master port \d+ is already in use", first.stdout)


MESH = """
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
init_device_mesh("cpu", (2,))
from arignote.comm.forwarding import way_of_worker
assert way_of_worker() is not None
dist.barrier()
"""


@pytest.mark.parametrize("rule", ["", pytest.param("bsp", marks=pytest.mark.slow)])
def test_a_mesh_that_creates_the_group_is_forwarded(cli, rule):
    (cli.folder / "mesh.py").write_text(MESH)
    run_on_hosts(cli, "ab", "mesh.py", ARIGNOTE_CONNECT="one-port", ARIGNOTE_RULE=rule)


@pytest.mark.slow
@pytest.mark.simulated_gpu
def test_a_direct_run_says_why_nccl_does_not_start(cli):
    variables = {"ARIGNOTE_RULE": "bsp", "ARIGNOTE_CONNECT": "direct", "NCCL_SOCKET_IFNAME": "lo"}
    variables["PYTHONPATH"] = f"{TESTS / 'gpu/simulated'}:{cli.environment['PYTHONPATH']}"
    first, _ = run_on_hosts(cli, "ab", TESTS / "gpu/programs/unlike_nccl.py", **variables)
    assert re.search(
        "init_process_group may fail or hang, because .* has NCCL 2.28.0, .*=one-port\n"
        "arignote: worker 0 is waiting for NCCL in init_process_group: .*NCCL_IB_DISABLE=1",
        first.stderr,
    )
    assert json.loads(first.stdout.partition("RESULT")[2]) == {"NCCL's communicators": 1}


@pytest.mark.slow
def test_a_worker_may_destroy_a_group_that_it_has_never_used(cli, tmp_path):
    """Gloo reports a crash if a connection closes while the peer is still creating the group."""
    script = tmp_path / "unused_groups.py"
    script.write_text(
        "import torch.distributed as dist\n"
        "dist.init_process_group('gloo')\n"
        "for _ in range(100):\n"
        "    dist.destroy_process_group(dist.new_group())\n"
        "dist.barrier()\n"
        "print('created all groups')\n"
    )
    first, _ = run_on_hosts(cli, "ab", script, ARIGNOTE_CONNECT="one-port")
    assert "created all groups" in first.stdout
