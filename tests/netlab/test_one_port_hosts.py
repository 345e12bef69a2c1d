"""Runs through a firewall, NAT or ssh end with the weights of direct ones."""

from __future__ import annotations

import re
import shlex
import shutil
import sys
import tempfile
from pathlib import Path

import pytest
import torch
import unlike_hosts
from drop_in_runs import DRIVER, names
from obstacles import IN_CONTAINER, IPV6, NAT, SSH, UBUNTU, firewall
from ssh_lab import require_ssh
from torch_launch import hide_mpi

pytestmark = [
    pytest.mark.skipif(shutil.which("nft") is None, reason="nftables is not installed"),
]
slow = pytest.mark.slow

SCRIPTS = Path(__file__).parents[1] / "drop_in/ddp/user_scripts"
SCRIPT = shlex.quote(str(SCRIPTS / "far_apart.py"))
PYTHON = shlex.quote(sys.executable)
TORCHRUN = f"{PYTHON} -m torch.distributed.run"
NODE = "--nnodes=$HOSTS --node-rank=$N --master-addr=$MASTER"
STATIC = f"{TORCHRUN} {NODE}"
C10D = f"{TORCHRUN} --nnodes=$HOSTS --rdzv-backend=c10d --rdzv-endpoint=$MASTER:29500 --rdzv-id=a"
WORKER = f"env RANK=$N WORLD_SIZE=$HOSTS MASTER_ADDR=$MASTER MASTER_PORT=29500 {PYTHON}"
DOCTOR = f"{PYTHON} -m arignote doctor {NODE}"
TRICKLE = "trickle:one_in=7,delay=2"
TUNNEL = "export MASTER=localhost ARIGNOTE_CONNECT=tunnel;"
ONE_PORT = "ARIGNOTE_CONNECT=one-port"
ONLY_SSH = f"{firewall(22)}; {SSH}"
FORWARDED = "arignote: routing all traffic between hosts through the master port"
RELAYS = "grep -ls 'arignote.comm.rela[y]' /proc/[0-9]*/cmdline"
_references = {}


def on_hosts(netlab, command, setup="true", *, hosts=2, then="wait", code=0):
    """Run a command on all hosts in a new folder, and `then` on the first; return the outputs.

    The lab ends when all relays and forwarders have ended by themselves.
    """
    folder = netlab.last_folder = Path(tempfile.mkdtemp(dir=netlab.folder))
    path = shlex.quote(hide_mpi(folder, netlab.environment["PYTHONPATH"]))
    variables = f"HOSTS={hosts} MASTER=h0 TMPDIR=/dev/shm PYTHONPATH={path} OMP_NUM_THREADS=1"
    enter = f"cd {folder}; export {variables} ARIGNOTE_RULE=bsp ARIGNOTE_LINK_MBIT=1000"
    lines = [f"cd {folder}"]
    if is_over_ssh := SSH in setup:
        require_ssh()
        setup = f"{unlike_hosts.command(netlab.folder, netlab.environment)}; {setup}"
    lines += [f"ssh h{n} {shlex.quote(f'set -e; {enter} N={n}; {setup}')}" for n in range(hosts)]
    for n in range(hosts):
        typed = unlike_hosts.typed_on(n, command) if is_over_ssh else command
        whole = shlex.quote(f"{enter} N={n}; {typed}; echo exit $?")
        lines.append(f"ssh h{n} {whole} > out{n} 2>&1 &")
    lines += [then, f'while [ -n "$({RELAYS})" ]; do sleep 0.1; done']
    netlab(str(hosts), "1gbit", "--", "sh", "-ec", "\n".join(lines))
    outs = [(folder / f"out{n}").read_text() for n in range(hosts)]
    for out in outs:
        assert code is None or f"exit {code}\n" in out, "\n".join(outs)
        assert code != 0 or "start the run again" not in out
    return outs


def once(file):
    return f"until [ -e {file} ] || grep -qs ^exit out0; do sleep 0.1; done"


def digests(outs):
    return re.findall(r"digest (\w+)", "".join(outs))


def direct_digests(netlab, hosts=2, per_host=1):
    if (hosts, per_host) not in _references:
        launcher = WORKER if per_host == 1 else f"{STATIC} --nproc-per-node={per_host}"
        outs = on_hosts(netlab, f"ARIGNOTE_CONNECT=direct {launcher} {SCRIPT}", hosts=hosts)
        assert len(digests(outs)) == hosts * per_host
        _references[hosts, per_host] = digests(outs)
    return _references[hosts, per_host]


@pytest.mark.parametrize(
    ("command", "setup", "hosts", "per_host"),
    [
        pytest.param(f"{STATIC} {SCRIPT}", UBUNTU, 2, 1, id="names on loopback"),
        pytest.param(f"{C10D} {SCRIPT}", "", 3, 1, id="c10d, three hosts", marks=slow),
        pytest.param(f"{PYTHON} {SCRIPT} spawn", "", 2, 2, id="spawn", marks=slow),
        pytest.param(f"{STATIC} {SCRIPT}", IPV6, 2, 1, id="IPv6", marks=slow),
    ],
)
def test_auto_finds_the_way_through_a_firewall(netlab, command, setup, hosts, per_host):
    outs = on_hosts(netlab, command, f"{firewall()}; {setup}", hosts=hosts)
    assert [out.count(FORWARDED) for out in outs] == [1] * hosts
    assert digests(outs) == direct_digests(netlab, hosts, per_host)


def weights_of_jobs(netlab, prefix, setup, scripts=("gpt", "trainer", "lightning")):
    jobs = names(["bsp", TRICKLE], scripts)
    outs = on_hosts(netlab, f"{prefix} {STATIC} {shlex.join([DRIVER, *jobs])}", setup)
    assert (FORWARDED in outs[0]) == ("ARIGNOTE_CONNECT" not in prefix)
    return {job: torch.load(netlab.last_folder / job / "weights.pt") for job in jobs}


@slow
@pytest.mark.parametrize(
    ("prefix", "setup", "scripts"),
    [
        ("", firewall(), "trainer"),
        (IN_CONTAINER, NAT, "lightning"),
        (TUNNEL, ONLY_SSH, "gpt trainer lightning"),
    ],
    ids=["firewall", "NAT", "ssh"],
)
def test_ddp_the_trainer_and_lightning(netlab, prefix, setup, scripts):
    if "jobs" not in _references:
        _references["jobs"] = weights_of_jobs(netlab, "ARIGNOTE_CONNECT=direct", "true")
    found = weights_of_jobs(netlab, prefix, setup, scripts.split())
    direct = {job: _references["jobs"][job] for job in found}
    torch.testing.assert_close(found, direct, rtol=0, atol=0)


@slow
def test_accelerate_launch(netlab):
    launch = f"{PYTHON} -m accelerate.commands.launch --multi_gpu --num_machines=2"
    launch += " --num_processes=2 --machine_rank=$N --main_process_ip=h0 --main_process_port=29500"
    assert digests(on_hosts(netlab, f"{launch} {SCRIPT}", firewall())) == direct_digests(netlab)


LIGHTNING = """
import lightning, torch
class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(()))
    def training_step(self, batch):
        return self.weight * self.global_rank
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1.0)
model = Model()
trainer = lightning.Trainer(num_nodes=2, devices=2, strategy="ddp", max_steps=2, barebones=True)
trainer.fit(model, torch.utils.data.DataLoader(range(8)))
print(f"weight {model.weight.item()}")
"""


@slow
def test_the_launcher_of_lightning(netlab):
    (netlab.folder / "lit.py").write_text(LIGHTNING)
    command = f"NODE_RANK=$N MASTER_ADDR=h0 MASTER_PORT=29500 {PYTHON} ../lit.py"
    for out in on_hosts(netlab, command, firewall()):
        assert FORWARDED in out
        assert "weight -3.0" in out


OWN_PORT = """
import os, torch.distributed as dist
os.environ.update(TORCHELASTIC_USE_AGENT_STORE="False", MASTER_PORT="23456")
dist.init_process_group("gloo")
dist.TCPStore(os.environ["MASTER_ADDR"], 23456).set("key", "")
dist.barrier()
"""


@slow
@pytest.mark.parametrize("launcher", [STATIC, C10D], ids=["static", "c10d"])
def test_a_script_may_choose_its_own_port(netlab, launcher):
    (netlab.folder / "own.py").write_text(OWN_PORT)
    assert FORWARDED not in "".join(on_hosts(netlab, f"{launcher} ../own.py"))


@slow
def test_a_missing_interface_is_not_bypassed(netlab):
    for out in on_hosts(netlab, f"GLOO_SOCKET_IFNAME=wg0 {WORKER} {SCRIPT}", code=2):
        assert "no network interface wg0" in out


ONE_WAY = f"[ $N = 0 ] || {firewall()}"
IB0 = "ip link add ib0 type bridge; ip address add 172.17.$N.1/24 dev ib0; ip link set ib0 up"


@slow
@pytest.mark.simulated_gpu
@pytest.mark.parametrize(
    ("prefix", "setup", "cause"),
    [
        ("", ONE_WAY, "NCCL uses eth0 on h1"),
        ("", f"{IB0}; {ONE_WAY}", "NCCL uses eth0 on h1"),
        ("NCCL_MINOR=$N", "true", "worker 1 on h1 has NCCL 2.1.0"),
    ],
    ids=["one direction", "one direction and ib0", "versions"],
)
def test_auto_takes_the_master_port_if_nccl_cannot_work(netlab, prefix, setup, cause):
    gpu = Path(__file__).parents[1] / "gpu"
    command = f"PYTHONPATH={gpu}/simulated:$PYTHONPATH {WORKER} {gpu}/programs/own_group.py plain"
    for out in on_hosts(netlab, f"{prefix} {command}", setup):
        assert f"{FORWARDED} because {cause}" in out
        assert "setting NCCL_SOCKET_IFNAME" not in out
        assert "ARIGNOTE_CONNECT" not in out
        assert 'RESULT {"plain": [0, []]}' in out


CHILDREN = """
import multiprocessing, os, sys, torch, torch.distributed as dist
RANK = int(os.environ["RANK"])
def child(name, rank, url=None, backend="gloo"):
    os.environ.update(MASTER_PORT="23456", TORCHELASTIC_USE_AGENT_STORE="False")
    try:
        dist.init_process_group(backend, url, rank=rank, world_size=2)
    except RuntimeError as error:
        return print(name, error, flush=True)
    dist.all_reduce(total := torch.tensor(RANK + 1), group=dist.new_group())
    print(name, total.item(), flush=True)
def run(way, *children):
    context = multiprocessing.get_context(way)
    started = [context.Process(target=child, args=one) for one in children]
    [one.start() for one in started], [one.join() for one in started]
if __name__ == "__main__":
    dist.init_process_group("gloo")
    dist.barrier()  # Otherwise gloo may still be connecting on the other worker.
    dist.destroy_process_group()
    run("spawn", ("spawned", RANK))
    run("fork", ("forked", RANK))
    run("fork", ("nccl", RANK, None, "nccl"))
    run("fork", ("swapped", 1 - RANK))
    run("fork", *(("local", rank, "tcp://localhost:23457") for rank in range(2)))
"""
ASYNC_SAVE = """
import torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType
if __name__ == "__main__":
    dist.init_process_group("gloo")
    state = {f"of {dist.get_rank()}": torch.tensor(dist.get_rank() + 1)}
    kind = AsyncCheckpointerType.PROCESS
    for folder in ("first", "second"):
        dcp.async_save(state, checkpoint_id=folder, async_checkpointer_type=kind).result()
    dcp.load(both := {f"of {n}": torch.tensor(0) for n in range(2)}, checkpoint_id="second")
    print("loaded", *map(int, both.values()))
"""
TUNNELED = pytest.param(TUNNEL, ONLY_SSH, id="ssh")


@slow
@pytest.mark.parametrize(("prefix", "setup"), [pytest.param("", firewall(), id="auto"), TUNNELED])
def test_the_children_of_workers_have_groups_of_their_own(netlab, prefix, setup):
    (netlab.folder / "children.py").write_text(CHILDREN)
    for host, out in enumerate(on_hosts(netlab, f"{prefix} {WORKER} ../children.py", setup)):
        assert "spawned 3\nforked 3\n" in out
        assert re.search('nccl child processes .* Pass backend="gloo"', out)
        assert re.search(
            "swapped a child process of worker .* rank" if prefix else "swapped 3", out
        )
        assert out.count(f"local {2 * host + 2}") == 2


@slow
@pytest.mark.parametrize(
    ("prefix", "setup"), [pytest.param("DCP_USE_PREFIX_STORE=1", firewall(), id="store"), TUNNELED]
)
def test_async_save_in_a_process(netlab, prefix, setup):
    (netlab.folder / "save.py").write_text(ASYNC_SAVE)
    for out in on_hosts(netlab, f"{prefix} {STATIC} ../save.py", setup):
        assert "loaded 1 2" in out


@slow
@pytest.mark.parametrize("launcher", [STATIC, C10D], ids=["static", "c10d"])
def test_a_restart(netlab, launcher):
    outs = on_hosts(netlab, f"{ONE_PORT} {launcher} --max-restarts=2 {SCRIPT} dies", firewall())
    assert (netlab.last_folder / "died").exists()
    assert digests(outs) == direct_digests(netlab)


@slow
def test_a_third_host_joins(netlab):
    elastic = C10D.replace("$HOSTS", "2:3 --max-restarts=3 --rdzv-conf=last_call_timeout=3")
    command = f"TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1 {elastic} {SCRIPT} grows"
    outs = on_hosts(netlab, f"[ $N -lt 2 ] || {once('training-2')}; {command}", firewall(), hosts=3)
    assert digests(outs) == direct_digests(netlab, 3)


@slow
def test_a_late_host_and_a_firewall_that_gloo_does_not_meet_stay_direct(netlab):
    outs = on_hosts(netlab, f"sleep $((N * 60)); {WORKER} {SCRIPT}", f"[ $N = 0 ] || {firewall()}")
    assert FORWARDED not in "".join(outs)
    assert digests(outs) == direct_digests(netlab)


@slow
@pytest.mark.parametrize(("launcher", "workers"), [(STATIC, 2), (C10D, 1)], ids=["static", "c10d"])
def test_a_tunnel_listens_only_on_loopback(netlab, launcher, workers):
    launcher += f" --nproc-per-node={workers}"
    command = f"{TUNNEL} GLOO_SOCKET_IFNAME=eth0 {launcher} {SCRIPT} listeners"
    outs = on_hosts(netlab, command, SSH)
    places = set(re.findall(r"LISTEN +\d+ +\d+ +(\S+)", "".join(outs)))
    assert {one for one in places if not one.startswith(("127.", "[::1]"))} == {"10.77.0.1:22"}
    assert digests(outs) == direct_digests(netlab, 2, workers)


@slow
def test_a_broken_tunnel_is_named(netlab):
    then = f"{once('training-2')}; kill -9 $(cat tunnel1); wait"
    first, second = on_hosts(netlab, f"{TUNNEL} {STATIC} {SCRIPT} endless", SSH, then=then, code=1)
    assert re.search("arignote: the connection from h1 .* was lost[.] .* tunnel", first)
    assert "arignote: the tunnel at localhost, port 29500, was lost" in second


@slow
@pytest.mark.cold
def test_a_broken_tunnel_is_named_after_a_restart(netlab):
    then = f"{once('training-2')}; kill -9 $(cat tunnel1)\n"
    then += "until grep -q 'waiting for worker 1' out0 || grep -q ^exit out0; do sleep 0.1; done"
    command = f"{TUNNEL} {STATIC} --max-restarts=1 {SCRIPT} endless"
    first, second = on_hosts(netlab, command, SSH, then=f"{then}; exit", code=None)
    assert re.search("waiting for worker 1 .* tunnel has probably been lost", first)
    assert "every host has Arignote" not in first
    assert re.search("error: the tunnel at localhost, port 29500, was lost.*\nexit 1", second)
    assert "frame #" not in second


# The guest always starts cold, so a forked worker would use up its short timeout waiting for it.
@slow
@pytest.mark.cold
def test_a_finished_worker_names_a_host_that_vanishes_behind_a_tunnel(netlab):
    # In a recorded run, it waits for the others without a deadline.
    command = f"{TUNNEL} ARIGNOTE_OUT=run {WORKER} {SCRIPT} impatient saves-long"
    then = f"{once('saving')}; ssh h1 ip link set eth0 down; {once('nothing')}; exit"
    first, _ = on_hosts(netlab, command, SSH, then=then, code=None)
    assert "the connection from h1 to the master port has not responded for 20 s" in first


@slow
def test_a_host_without_arignote_is_named(netlab):
    command = f"TORCH_DEVICE_BACKEND_AUTOLOAD=$((1 - N)) {ONE_PORT} {STATIC} {SCRIPT} impatient"
    first, _ = on_hosts(netlab, command, firewall(), then=f"{once('nothing')}; exit", code=None)
    assert re.search(f"error: worker 1 did not join .* every host has Arignote .*{ONE_PORT}", first)


@slow
@pytest.mark.parametrize(
    ("prefix", "setup", "mode"),
    [
        ("", firewall(), "one-port"),
        ("MASTER=localhost;", ONLY_SSH, "tunnel"),
    ],
    ids=["firewall", "ssh"],
)
def test_doctor_prints_what_to_set(netlab, prefix, setup, mode):
    for out in on_hosts(netlab, f"{prefix} {DOCTOR}", setup):
        assert re.findall("on h.: export .*ARIGNOTE_CONNECT=(.*)", out) == [mode, mode]
        assert ("ssh -ntt -L 29500:localhost:29500 h0" in out) == (mode == "tunnel")
        assert "link h0 - h1" in out
