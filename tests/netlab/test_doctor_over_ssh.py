"""`arignote doctor --hosts` over a real sshd, between unlike emulated hosts."""

from __future__ import annotations

import json
import shlex
import sys

import pytest
from unlike_hosts import AHEAD_SECONDS

pytestmark = pytest.mark.slow

DOCTOR = shlex.join([sys.executable, "-m", "arignote", "doctor"])
DIRECT = "ARIGNOTE_CONNECT=direct"


@pytest.fixture
def doctor(lab):
    """Run doctor in the home of h0. Only the ports 22 and 4000 are open, unless `is_open`."""
    top = lab.top
    (top / "disk0/private.txt").write_text("not for other hosts")

    def run(options, *, code=0, is_open=False, rate="100mbit", variables="", **hosts):
        change = "flush ruleset" if is_open else "insert rule inet wall in tcp dport 4000 accept"
        printed = lab(
            f"""for n in 0 1; do $ON h$n nft {change}; done; cd
            {variables} {DOCTOR} {options} 2>&1 > $TOP/out; echo exit $?""",
            rate=rate,
            **hosts,
        )
        out = (top / "out").read_text()
        assert printed.endswith(f"exit {code}\n"), out + printed
        assert not list((top / "disk1").rglob("private.txt"))
        return json.loads(out) if "--json" in options else out

    return run


@pytest.mark.quiet
def test_through_the_tunnel_without_mpi(doctor):
    found = doctor("--hosts localhost,ssh://guest@b:22 --json", rate="20mbit")
    there = found["hosts"]["ssh://guest@b:22"]
    assert (there["node"], there["user"], there["executable"]) == ("h1", "guest", sys.executable)
    assert there["c_compiler"] == "unusable (neither gcc nor clang is installed)"
    assert "ssh tunnel" in found["way"]
    [link] = found["links"]
    assert (link["first"], link["second"]) == ("localhost", "ssh://guest@b:22")
    # The shaper lets no more pass, however fast this machine is. Megabytes would give 2.5.
    assert 8 < link["there_mbit"] < 26
    assert [one["host"] for one in found["workers"]] == list(found["hosts"])
    assert (found["advice"], found["mpi"]) == ([], {})
    assert not any("MPI" in note for note in found["notes"])


def test_an_mpi_behind_the_firewall_is_only_tried_here(doctor):
    lines = doctor("--hosts localhost:2,b", has_mpi=True).splitlines()
    assert lines[-1] == "no problems found"
    assert {"MPI job", "  login          guest on h1"} <= set(lines)
    assert sum(line.startswith("  worker ") for line in lines) == 3
    for start in ("link localhost - b: ", "note: MPI was not tested between the hosts"):
        assert any(line.startswith(start) for line in lines)


def test_through_one_open_port(doctor):
    found = doctor("--hosts localhost,b --master-port 4000 --json")
    assert found["way"] == "over TLS"
    assert len(found["links"]) == 1


def test_directly_with_mpi(doctor):
    found = doctor("--hosts h0,h1 --json", has_mpi=True, is_open=True, variables=DIRECT)
    assert found["way"].startswith("directly")
    assert (found["mpi"]["processes"], found["advice"]) == (2, [])
    assert "h1 CPUs" in found["mpi"]["binding"]
    assert found["hosts"]["h1"]["clock_seconds"] == pytest.approx(AHEAD_SECONDS, rel=0.2)


@pytest.mark.parametrize(
    ("options", "variables", "advice", "answers"),
    [
        (
            "--set launch.python=/none",
            "",
            "b has no Python with Arignote installed at /none",
            False,
        ),
        ("", "ARIGNOTE_CONNECT=direct", "b cannot reach port", True),
    ],
)
def test_what_stops_a_run_is_advice(doctor, options, variables, advice, answers):
    found = doctor(f"--hosts localhost,b --json {options}", variables=variables, code=1)
    [line] = found["advice"]
    assert line.startswith(advice)
    assert found["hosts"]["localhost"]["node"] == "h0"
    assert (found["hosts"]["b"] is not None) == answers


def test_a_failed_login_is_named_beside_the_hosts_that_answer(doctor):
    lines = doctor("--hosts localhost,ssh://b:23", code=1, is_open=True).splitlines()
    assert lines[:2] == ["localhost", "  login          root on h0"]
    assert lines[-2] == "ssh://b:23 cannot run workers"
    assert lines[-1].startswith("advice: ssh login to ssh://b:23 failed (")


@pytest.mark.parametrize(
    ("hosts", "setup", "rule", "notes"),
    [
        ("localhost,b", {"rate": "1mbit"}, "trickle", ["ssh tunnel"]),
        (
            "h0:2,h1:2",
            {"is_open": True, "has_mpi": True, "rate": "1gbit", "variables": DIRECT},
            "bsp/trickle",
            ["directly", "does not affect runs over ssh"],
        ),
    ],
)
def test_auto_trains_through_a_hand_over(doctor, netlab, hosts, setup, rule, notes):
    found = doctor(f"--train --hosts {hosts} --json", **setup)
    runs = found["runs"]
    assert (found["problems"], found["routes"]) == ([], {})
    for host in hosts.split(","):
        for name in ("qsgd", "trickle"):
            row = runs[f"{name}'s kernels on {host.partition(':')[0]}, cpu"]
            assert row == {"difference": 0, "how": "Numba"}
    assert runs["auto with qsgd"]["difference"] > 0
    assert runs["auto after switching to trickle"]["how"].endswith(f" with {rule}")
    for note in notes:
        assert any(note in line for line in found["notes"])
    names = [host.partition(":")[0] for host in hosts.split(",")]
    assert list(found["versions"]) == names
    [link], methods = found["speed"]["links"], found["speed"]["methods"]
    assert [link["first"], link["second"]] == names
    assert list(methods) == ["first host alone", "plain DDP", "qsgd", rule]
    # All steps have the same simulated duration.
    assert [row["speedup"] for row in methods.values()] == [1, 2, 2, 2]
    alone, plain, qsgd, trickle = (row["sent_bytes"] for row in methods.values())
    assert 0 == alone < trickle < qsgd <= plain == 4 * found["speed"]["model"]["parameters"]
    assert [row["backend"] for row in methods.values()][1:] == ["gloo"] * 3
    assert not any("speed" in line or "shared file" in line for line in found["notes"])
    assert found["speed"]["model"]["accumulation"] == 2 and found["speed"]["ratio"] > 0
    [report] = (netlab.folder / "disk0").glob("arignote-doctor-*")
    assert f"switching DDP(Sequential) to {rule} (" in report.read_text()
