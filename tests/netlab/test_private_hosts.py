"""A run over ssh shows nothing on the network, and serves neither other hosts nor other users."""

import json
import shlex
import sys

import pytest
from ssh_lab import ARIGNOTE

pytestmark = [pytest.mark.slow, pytest.mark.cold]

PYTHON = shlex.quote(sys.executable)
SCRIPT = """
import os, signal, sys, time, torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType
if __name__ == "__main__":
    dist.init_process_group("gloo")
    rank, size = dist.get_rank(), dist.get_world_size()
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    model(torch.randn(8, 4)).sum().backward()
    torch.optim.SGD(model.parameters(), 0.1).step()
    if "dies" in sys.argv and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" and rank == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    marker = b"a marker in the clear " * 100_000
    dist.broadcast(torch.frombuffer(bytearray(marker), dtype=torch.uint8), 0)
    dist.broadcast_object_list([marker])
    second = dist.TCPStore(os.environ["MASTER_ADDR"], 29611, size, rank == 0)
    second.set(f"from {rank}", marker[:1000])
    kind = AsyncCheckpointerType.PROCESS
    dcp.async_save(model.state_dict(), checkpoint_id="saved", async_checkpointer_type=kind).result()
    dist.barrier()
    if rank == 0:
        print("master port", os.environ["MASTER_PORT"])
        open("ready", "w").close()
        while not os.path.exists("tried"):
            time.sleep(0.1)
    dist.barrier()
"""
CAPTURE = """
import os, socket
capture = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
capture.bind(("eth0", 0)), capture.settimeout(0.1)
size = markers = 0
while not os.path.exists("tried"):
    try:
        frame = capture.recv(1 << 17)
    except TimeoutError:
        continue
    size, markers = size + len(frame), markers + (b"marker in the clear" in frame)
print([size, markers])
"""
LIST = """
import json, psutil
found = psutil.net_connections("tcp")
print(json.dumps([one.laddr for one in found if one.status == "LISTEN" and one.laddr.port != 22]))
"""
VISIT = """
import encodings.idna, json, os, socket, struct, sys
from concurrent.futures import ThreadPoolExecutor
places = [(sys.argv[2] if sys.argv[2:] else address, port) for address, port in json.load(open(sys.argv[1]))]
os.setuid(65534)
def is_open(place):
    # Gloo keeps a connection with any greeting. A store keeps one that has its magic number.
    try:
        connection = socket.create_connection(place, 1)
    except OSError:
        return False
    try:
        connection.settimeout(10)
        connection.sendall(struct.pack("=BIBI", 0, 0x3C85F7CE, 13, 7))
        return bool(connection.recv(4) == struct.pack("=I", 7))
    except OSError as error:
        return isinstance(error, TimeoutError)
print([len(places), sum(ThreadPoolExecutor(50).map(is_open, places))])
"""  # noqa: E501
NO_FIREWALL = "for n in 0 1; do $ON h$n nft flush ruleset; done"
BEHIND_NAT = """
nft flush ruleset; ip route add 10.77.0.99 via 10.77.0.2
$ON h1 "nft 'table inet nat { chain out { type nat hook postrouting priority 100
    oifname eth0 meta l4proto tcp snat ip to 10.77.0.99; }; }'"
"""
"""The connections of b come from an address that it does not have, and b keeps its firewall."""


def watch(lab, setup, command):
    """Return the number of markers on the network, and the numbers of ports that serve visitors."""
    for name, text in {"capture": CAPTURE, "list": LIST, "visit": VISIT}.items():
        (lab.top / f"{name}.py").write_text(text)
    lab(
        f"""{setup}
        note capture {PYTHON} $TOP/capture.py &
        note run {command} &
        until [ -e ready ] || [ -e $TOP/run.log.seconds ]; do sleep 0.1; done
        for n in 0 1; do
            $ON h$n {PYTHON} $TOP/list.py > $TOP/ports$n
            note user$n $ON h$n {PYTHON} $TOP/visit.py $TOP/ports$n
        done
        note host $ON h2 {PYTHON} $TOP/visit.py $TOP/ports0 10.77.0.1
        touch tried; wait""",
        SCRIPT,
        hosts=3,
    )
    assert "Traceback" not in lab.log("run")
    assert len(list(lab.project.glob("saved/*.distcp"))) == 2
    size, markers = json.loads(lab.log("capture"))
    visits = {name: json.loads(lab.log(name)) for name in ("user0", "user1", "host")}
    assert visits["user0"][0] >= 4 and (size > 1e6 or "localhost:2" in command)
    return markers, {name: served for name, (_, served) in visits.items() if served}


@pytest.mark.parametrize(
    ("setup", "words", "way"),
    [
        (BEHIND_NAT, "localhost,b --rule auto --restarts 1 train.py dies", "connect over TLS.\n"),
        ("", "localhost,b train.py", "connect through an ssh tunnel, because a firewall"),
        (NO_FIREWALL, "localhost:2 train.py", ""),
    ],
    ids=["behind NAT, with a restart", "a tunnel without a rule", "one host"],
)
def test_a_run_is_private(lab, setup, words, way):
    port = "--master-port 4000" if setup else ""
    assert watch(lab, setup, f"{ARIGNOTE} run {port} --hosts {words}") == (0, {})
    said = lab.log("run")
    assert way in said and said.count("(restart ") == ("dies" in words)
    assert not port or "master port 4000" in said


def test_the_opt_out_is_open_and_says_so(lab):
    command = f"env ARIGNOTE_CONNECT=direct {ARIGNOTE} run --hosts localhost,b train.py"
    markers, served = watch(lab, NO_FIREWALL, command)
    assert markers and served.keys() == {"user0", "user1", "host"}
    assert "their traffic is not encrypted, and anyone who can reach port" in lab.log("run")


def test_a_worker_that_has_not_loaded_arignote_is_stopped(lab):
    lab(
        f"""{NO_FIREWALL}
        note run {ARIGNOTE} run --hosts localhost,b env TORCH_DEVICE_BACKEND_AUTOLOAD=0 python train.py""",  # noqa: E501
        SCRIPT,
    )
    assert "because TORCH_DEVICE_BACKEND_AUTOLOAD keeps torch from loading" in lab.log("run", 2)


OWN_GROUPS = """
import os, torch, torch.distributed as dist
rank = int(os.environ["RANK"])
if rank == 0:
    dist.init_process_group("gloo", rank=0, world_size=1, store=dist.HashStore())
    dist.destroy_process_group()
dist.init_process_group("gloo")
if os.environ.get("SPLITS"):
    dist.all_reduce(total := torch.ones(1), group=dist.split_group(split_ranks=[[0, 1]]))
    print("total", total.item())
optimizer = torch.optim.SGD([weight := torch.ones(1, requires_grad=True)], 0.1)
for _ in range(6):
    weight.sum().backward(), optimizer.step()
"""


def test_a_script_without_a_rule_has_its_own_groups_and_is_warned_if_it_trains_alone(lab):
    run = f"{ARIGNOTE} run --hosts localhost,b"
    lab(
        f"""{NO_FIREWALL}
        note alone {run} train.py
        note splits {run} env SPLITS=1 ARIGNOTE_CONNECT=direct python train.py""",
        OWN_GROUPS,
    )
    assert "not training together" in lab.log("alone")
    assert "total 2.0" in lab.log("splits") and "together" not in lab.log("splits")
