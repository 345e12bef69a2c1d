"""What a run and `arignote doctor` find out about two hosts with GPUs."""

import json
import re

import pytest

from arignote.drop_in.groups.forwarded_groups import would_use_nccl

pytestmark = [pytest.mark.slow, pytest.mark.cold]


@pytest.mark.parametrize(
    ("gpus", "way", "rule"), [(1, "over TLS", "trickle"), (2, "directly", "bsp/trickle")]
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
    assert runs["auto after switching to trickle"]["how"].endswith(f" with {rule}")
    assert all("NCCL" in " ".join(found["versions"][host]) for host in ("localhost", "b"))
    assert found["speed"]["model"]["precision"] == "bfloat16"
    methods = found["speed"]["methods"]
    backend = "nccl" if way == "directly" else "gloo"
    names = "plain DDP", "qsgd", rule
    assert [methods[name]["backend"] for name in names] == [backend, backend, "gloo"]
    assert all(row["peak_gpu_bytes"] > 0 for row in methods.values())


@pytest.mark.parametrize("backend", [None, "nccl", "nccl2", "cpu:gloo,cuda:nccl-lazy", "gloo"])
def test_nccl_is_examined_under_each_of_its_names(backend):
    assert would_use_nccl(backend) == (backend != "gloo")


def test_a_wrong_interface_is_named_before_nccl_connects(hosts):
    """The script passes no `device_id`, and torch still connects in `init_process_group`."""
    (hosts.project / "ours.json").write_text('[{"loop": "ddp"}]')
    variables = "NCCL_SOCKET_IFNAME=lo"
    output = hosts.run("--rule qsgd cases.py ours", variables=variables, way="directly", code=1)
    assert "init_process_group may fail or hang, because NCCL uses lo on" in output


FAILS_ON_B = """
import os, sys, torch, torch.distributed as dist
rank = int(os.environ["RANK"])
torch.cuda.set_device(rank if "global" in sys.argv else 0)
dist.init_process_group("nccl")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8).cuda())
for step in range(1000):
    if (rank, step) == (1, 3):
        raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB")
    (loss := model(torch.randn(4, 8).cuda()).sum()).backward()
    loss.item()
"""


@pytest.mark.parametrize(
    ("habit", "advice", "way"),
    [("", "--shares 2,1", "directly"), ("global", "LOCAL_RANK", "over TLS")],
)
def test_a_failure_on_b_ends_with_its_remedy_and_hides_the_stack_of_nccl(hosts, habit, advice, way):
    (hosts.project / "fails.py").write_text(FAILS_ON_B)
    output = hosts.run(f"--rule qsgd:bits=32 fails.py {habit}", way=way, code=1)
    assert advice in output.splitlines()[-1] and "frame #" not in output, output


ENDS_ON_B = """
import atexit, os, signal, sys, time, torch, torch.distributed as dist
dist.init_process_group("nccl")
layers = torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers).cuda())
for step in range(1000):
    if (dist.get_rank(), step) == (1, 3):
        exec(sys.argv[1])
    (loss := model(torch.randn(4, 8).cuda()).sum()).backward()
    loss.item()
"""
ENDS = {
    "KeyError: 3": "{}[3]",
    "worker 1 on b was killed by SIGKILL": "os.kill(os.getpid(), signal.SIGKILL)",
    "worker 1 on b exited with code 3": "os._exit(3)",
}


@pytest.mark.parametrize(("rule", "way"), [("", "directly"), ("--rule auto", "over TLS")])
@pytest.mark.parametrize("cause", ENDS)
def test_the_cause_on_b_is_the_only_error(hosts, cause, rule, way):
    (hosts.project / "ends.py").write_text(ENDS_ON_B)
    code = 3 if "code 3" in cause else 1
    output = hosts.run(f"{rule} ends.py '{ENDS[cause]}'", way=way, code=code)
    assert cause in output and not re.search(r"frame #|\[rank0\]|NCCL", output), output


def test_a_collective_after_the_end_of_b_gets_no_advice_to_restart(hosts):
    (hosts.project / "ends.py").write_text(ENDS_ON_B)
    last = hosts.run("ends.py 'os._exit(0)'", code=1).splitlines()[-1]
    assert "after worker 1 had exited" in last and "--restarts" not in last


STOPS_ALONE = """
import time, torch, torch.distributed as dist
dist.init_process_group("nccl")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8).cuda())
for step in range(20 if dist.get_rank() else 9):
    step == 9 and time.sleep(3)
    model(torch.randn(4, 8).cuda()).sum().backward()
dist.destroy_process_group()
"""


@pytest.mark.parametrize("way", ["over TLS", "directly"])
def test_an_early_stop_of_one_worker_is_named_after_the_error_of_the_backend(hosts, way):
    (hosts.project / "stops.py").write_text(STOPS_ALONE)
    output = hosts.run("--rule qsgd:bits=8 stops.py", way=way, code=1)
    assert "left its training loop early" in output.splitlines()[-1], output


PRINTS_TIMEOUTS = """
import torch, torch.distributed as dist
from datetime import timedelta
from torch.distributed.device_mesh import init_device_mesh
dist.init_process_group("nccl", pg_options=dist.ProcessGroupNCCL.Options())
dist.new_group(pg_options=dist.ProcessGroupNCCL.Options())
mesh = init_device_mesh("cuda", (2, 1))
groups = dist.group.WORLD, mesh.get_group(0), dist.new_group(timeout=timedelta(seconds=99))
backends = [group._get_backend(torch.device("cuda")) for group in groups]
print("timeouts", [round(backend.options._timeout.total_seconds()) for backend in backends])
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8).cuda())
model(torch.randn(4, 8).cuda()).sum().backward()
dist.destroy_process_group()
"""


def test_nccl_waits_30_minutes_unless_the_script_names_a_timeout(hosts):
    (hosts.project / "prints.py").write_text(PRINTS_TIMEOUTS)
    output = hosts.run("--rule qsgd:bits=8 prints.py", way="directly")
    assert "timeouts [1800, 1800, 99]" in output and "_timeout was specified" not in output
