"""Scripts for one machine, and a stranger beside them, on unlike hosts with a real sshd."""

import shlex
import sys

import pytest

pytestmark = pytest.mark.slow

PYTHON = shlex.quote(sys.executable)
RUN = f"{PYTHON} -m arignote run --hosts localhost,b"
NO_FIREWALL = "for n in 0 1; do $ON h$n nft flush ruleset; done"
HABITS = """
import os, sys
os.environ.update(MASTER_ADDR="localhost", MASTER_PORT="29500")
import torch, torch.distributed as dist
place = dict(rank=int(os.environ["RANK"]), world_size=2, init_method="tcp://127.0.0.1:23456")
dist.init_process_group("gloo", **(place if "url" in sys.argv else {}))
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
torch.manual_seed(dist.get_rank())
for step in range(8):
    optimizer.zero_grad()
    (model(torch.randn(8, 4)) - 1).square().mean().backward()
    for weight in model.parameters():
        dist.all_reduce(weight.grad)
    optimizer.step()
print("trained with", dist.get_world_size())
"""
RESTARTS = """
import os, signal, time, torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
model(torch.randn(8, 4)).sum().backward()
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" and dist.get_rank() == 1:
    os.kill(os.getpid(), signal.SIGKILL)
dist.barrier()
if dist.get_rank() == 0:
    open("ready", "w").close()
    while not os.path.exists("tried"):
        time.sleep(0.1)
kind = AsyncCheckpointerType.PROCESS
dcp.async_save(model.state_dict(), checkpoint_id="saved", async_checkpointer_type=kind).result()
"""
VISIT = """
import datetime, os, sys, torch.distributed as dist
from arignote.comm.relay.greeting import Greeting, dial
def store(address):
    client = dist.TCPStore(address, 4000, timeout=datetime.timedelta(seconds=float(sys.argv[1])))
    client.set("visitor", "1")
    assert client.get("visitor") == b"1"
def relay(address):
    dial((address, 4000), Greeting(), 30).close()
for address in ("10.77.0.1", "fd77::1"):
    for visit in (store, relay):
        try:
            visit(address)
            print("admitted", visit.__name__, address)
        except (ConnectionError, dist.DistError):
            print("refused", visit.__name__, address)
"""
BEHIND_NAT = """
for n in 0 1 2; do $ON h$n ip address add fd77::$((n + 1))/64 dev eth0 nodad; done
nft flush ruleset; ip route add 10.77.0.99 via 10.77.0.2
$ON h1 "nft 'table inet nat { chain out { type nat hook postrouting priority 100
    oifname eth0 meta l4proto tcp snat ip to 10.77.0.99; }; }'"
$ON h1 "nft 'table ip6 later { chain out { type filter hook output priority 0
    tcp dport 4000 reject; }; }'"
"""
"""The connections of b come from an address that it does not have. It keeps its firewall, and has
no IPv6 to the master port at first, so that its workers take the NAT."""


@pytest.mark.parametrize(
    ("options", "habit", "firewall"),
    [("--rule auto", "", NO_FIREWALL), ("", "url", NO_FIREWALL), ("--rule trickle", "url", "")],
    ids=["directly", "no rule", "tunnel"],
)
def test_a_script_with_its_own_address_and_exchange_trains(lab, options, habit, firewall):
    """MPI is installed, but the run does not try it without the opt-out."""
    command = f"note run {RUN} {options} train.py {habit}"
    lab("\n".join([firewall, command]), HABITS, has_mpi=True)
    said = lab.log("run")
    assert "trained with 2" in said and "together" not in said and "anyone" not in said
    assert ("has had no effect so far" in said) == bool(options)
    assert "over ssh instead of MPI" not in said


def test_a_stranger_stays_out_while_a_host_behind_nat_trains(lab):
    (lab.top / "visit.py").write_text(VISIT)
    script = "if __name__ == '__main__':" + RESTARTS.replace("\n", "\n    ")
    lab(
        f"""{BEHIND_NAT}
        note run {RUN} --rule auto --restarts 1 --master-port 4000 train.py &
        until [ -e ready ] || [ -e $TOP/run.log.seconds ]; do sleep 0.1; done
        $ON h1 nft delete table ip6 later
        note member $ON h1 {PYTHON} $TOP/visit.py 60
        note stranger $ON h2 {PYTHON} $TOP/visit.py 1
        touch tried; wait""",
        script,
        hosts=3,
    )
    said = lab.log("run")
    assert "The workers connect directly.\n" in said and said.count("(restart ") == 1
    assert lab.log("member").count("admitted ") == lab.log("stranger").count("refused ") == 4
    assert "rejected a connection from 10.77.0.3," in said
    assert "rejected a connection from fd77::3," in said
    assert len(list(lab.project.glob("saved/*.distcp"))) == 2
