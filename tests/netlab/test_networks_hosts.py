"""Which network the workers of a run over ssh take if the hosts have several."""

import json

import pytest
from ssh_lab import ARIGNOTE

pytestmark = pytest.mark.slow

RUN = f"{ARIGNOTE} run --hosts"
PLACES = """
import json, os, psutil, torch.distributed as dist
dist.init_process_group("gloo")
dist.barrier()
own = psutil.Process().net_connections("tcp")
places = {one.laddr.ip.removeprefix("::ffff:") for one in own}
json.dump(sorted(places), open(f"places-{dist.get_rank()}.json", "w"))
dist.barrier()
"""


def places(lab):
    """Return the addresses of the workers' own sockets, apart from loopback."""
    found = (json.loads(file.read_text()) for file in lab.project.glob("places-*.json"))
    return {place for some in found for place in some} - {"127.0.0.1", "::1"}


def test_a_public_address_of_ipv6_at_home_stays_unused(lab):
    # The lab has no way out, so these addresses are only its own.
    lab(
        f"""for n in 0 1; do
            $ON h$n "nft flush ruleset; ip address add 2a01:db8::$((n + 1))/64 dev eth0 nodad"
        done
        note run {RUN} localhost,b train.py""",
        PLACES,
    )
    assert "The workers connect directly.\n" in lab.log("run")
    assert places(lab) == {"10.77.0.1", "10.77.0.2"}


def test_the_network_of_the_named_address_wins(lab):
    """The hosts' names lead to the other network."""
    lab(
        f"""for n in 0 1; do $ON h$n "nft flush ruleset
            ip link add cable type vxlan id 7 remote 10.77.0.$((2 - n)) dstport 4789 dev eth0
            ip address add 10.78.0.$((n + 1))/24 dev cable; ip link set cable up" || exit
        done
        note run {RUN} localhost,10.78.0.2 train.py""",
        PLACES,
    )
    assert "The workers connect directly.\n" in lab.log("run")
    assert places(lab) == {"10.78.0.1", "10.78.0.2"}
