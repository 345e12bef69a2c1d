"""Emulated hosts have their own names, addresses and rates, run MPI jobs, and leave nothing."""

from __future__ import annotations

import runpy
import signal
import sys
from pathlib import Path
from typing import Any

import pytest

SAY_FOLDER = 'dirname "$(dirname "$(command -v ssh)")"; '
"""A shell command that prints the folder of the lab it runs in."""


def assert_gone(folder: str, parent: Path = Path("/tmp")) -> None:
    """Assert that nothing is left of the lab that had this folder."""
    assert folder.startswith(f"{parent}/arignote-netlab-")
    assert not Path(folder).exists()
    assert folder not in Path("/proc/self/mounts").read_text()
    assert not list(Path("/sys/class/net").glob("port-h*"))
    assert processes_in(folder) == []


def processes_in(folder: str) -> list[str]:
    """The command lines of a lab's processes: they see its hosts file mounted on /etc/hosts."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if f"{Path(folder).name}/hosts" in (process / "mountinfo").read_text():
                found.append((process / "cmdline").read_text().replace("\0", " ").strip())
        except OSError:
            continue
    return found


def test_hosts_have_names_addresses_and_memory_of_their_own(netlab: Any) -> None:
    node = f"{sys.executable} -c 'import platform; print(platform.node())'"
    ended = netlab(
        *("3", "1gbit", "--", "sh", "-c"),
        f'{node}; ssh -x h2 "{node}"; ssh h1 hostname; getent hosts h1; ssh h2 getent hosts h1;'
        "touch /dev/shm/mine; ssh h1 ls /dev/shm; pwd; ssh h9 true",
        code=255,
    )
    lines = [" ".join(line.split()) for line in ended.out.splitlines()]
    assert lines == ["h0", "h2", "h1", *["10.77.0.2 h1"] * 2, str(netlab.folder)]
    assert ended.err == "ssh: no host 'h9' in this netlab\n"
    assert not Path("/dev/shm/mine").exists()


def test_other_hosts_get_no_variables_from_here(netlab: Any) -> None:
    netlab.environment["MY_KEY"] = "1"
    ended = netlab("2", "1gbit", "--", "sh", "-c", "echo a$MY_KEY; ssh h1 'echo b$MY_KEY'")
    assert ended.out == "a1\nb\n"


TRANSFER = """
import socket, subprocess, sys, time
SIZE = 4_000_000
def receive(connection):
    left = SIZE
    while left:
        left -= len(connection.recv(min(left, 65536)))
def other():
    with socket.create_server(("h1", 5000)) as server:
        print("listening", flush=True)
        connection = server.accept()[0]
        receive(connection)
        connection.sendall(b"!")
        connection.sendall(bytes(SIZE))
        connection.recv(1)
if len(sys.argv) > 1:
    other()
else:
    command = ["ssh", "h1", sys.executable, __file__, "other"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        connection = socket.create_connection(("h1", 5000))
        times = [time.monotonic()]
        connection.sendall(bytes(SIZE))
        connection.recv(1)
        times.append(time.monotonic())
        receive(connection)
        times.append(time.monotonic())
        connection.sendall(b"!")
    print(times[1] - times[0], times[2] - times[1])
"""


def test_a_link_keeps_to_its_rate(netlab: Any) -> None:
    (netlab.folder / "transfer.py").write_text(TRANSFER)
    program = str(netlab.folder / "transfer.py")
    there, back = map(float, netlab("2", "100mbit", "--", sys.executable, program).out.split())
    # One bucketful (256 KiB) passes at once, and so may what is sent back before the clock is read.
    line_seconds = (4_000_000 - 2 * 256 * 1024) * 8 / 100e6
    assert there >= line_seconds
    assert back >= line_seconds


ROUND_TRIP = """
import socket, sys, time
def refused():
    began = time.monotonic()
    assert socket.socket().connect_ex((sys.argv[1], 5000))
    return time.monotonic() - began
print(min(refused() for _ in range(3)))
"""


@pytest.mark.parametrize("hosts", [2, 3])
def test_no_answer_comes_before_the_round_trip_is_over(netlab: Any, hosts: int) -> None:
    program = netlab.folder / "round_trip.py"
    program.write_text(ROUND_TRIP)
    ask, last = f"{sys.executable} {program}", f"h{hosts - 1}"
    command = f"{SAY_FOLDER} {ask} h1; ssh {last} {ask} h{hosts - 2}"
    process = netlab.start(str(hosts), "100mbit", "--delay", "50", "--", "sh", "-c", command)
    out, error = process.communicate()
    if "install vde-wirefilter" in error:
        pytest.skip(error.strip())
    assert (process.returncode, error) == (0, "")
    folder, *seconds = out.split()
    # wirefilter rounds each way down to a millisecond. A busy machine can only add time.
    assert [float(trip) >= 0.048 for trip in seconds] == [True, True]
    assert_gone(folder)


@pytest.mark.parametrize(
    ("found", "one_way_ms", "message"),
    [
        (None, 25.0, "--delay needs a kernel with netem or the program 'wirefilter': install vde"),
        ("wirefilter", 2.5, "--delay is 5: without netem in the kernel, expected an even number"),
    ],
)
def test_a_delay_that_cannot_be_emulated_is_refused(
    monkeypatch: pytest.MonkeyPatch, found: str | None, one_way_ms: float, message: str
) -> None:
    script = runpy.run_path(str(Path(__file__).parents[2] / "scripts" / "netlab"))
    monkeypatch.setattr("shutil.which", lambda name: found)
    with pytest.raises(script["NetlabError"], match=message):
        script["check_wirefilter"](one_way_ms)


@pytest.mark.parametrize("code", [0, 5])
def test_nothing_is_left_when_the_command_ends(netlab: Any, code: int) -> None:
    leave = "setsid sleep 3600 & ssh h1 sleep 3600 & exit"
    ended = netlab("2", "1gbit", "--", "sh", "-c", f"{SAY_FOLDER} {leave} {code}", code=code)
    assert ended.err == ""
    assert_gone(ended.out.strip())


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_nothing_is_left_when_netlab_is_stopped(netlab: Any, wait_until: Any, number: int) -> None:
    command = f"{SAY_FOLDER} ssh h1 sleep 3600 & exec sleep 3601"
    process = netlab.start("2", "1gbit", "--", "sh", "-c", command)
    folder = process.stdout.readline().strip()
    wait_until(lambda: {"sleep 3600", "sleep 3601"} <= set(processes_in(folder)), "sleepers")
    process.send_signal(number)
    process.communicate()
    assert process.returncode == 128 + number
    assert_gone(folder)


def test_a_command_may_take_long_to_stop(netlab: Any) -> None:
    command = "trap 'sleep 0.5; exit 9' TERM; echo ready; while :; do sleep 0.1; done"
    process = netlab.start("1", "1gbit", "--", "sh", "-c", command)
    assert process.stdout.readline() == "ready\n"
    process.terminate()
    process.communicate()
    assert process.returncode == 9


def test_what_a_killed_netlab_leaves_is_removed_by_the_next(netlab: Any, wait_until: Any) -> None:
    # In /tmp, the netlab of another test could be the next.
    text = netlab.script.read_text().replace('Path("/tmp")', f"Path({str(netlab.folder)!r})")
    netlab.script = netlab.folder / "netlab"
    netlab.script.write_text(text)
    command = f"{SAY_FOLDER} setsid sleep 3600 & ssh h1 sleep 3601 & exec sleep 3602"
    process = netlab.start("2", "1gbit", "--", "sh", "-c", command)
    folder = process.stdout.readline().strip()
    sleepers = {"sleep 3600", "sleep 3601", "sleep 3602"}
    wait_until(lambda: sleepers <= set(processes_in(folder)), "sleepers")
    process.kill()
    process.communicate()
    wait_until(lambda: not processes_in(folder), "processes outlive their netlab")
    assert Path(folder).exists()
    netlab("1", "1gbit", "--", "true")
    assert_gone(folder, netlab.folder)


def test_two_labs_at_once_are_separate(netlab: Any) -> None:
    wait = f"{SAY_FOLDER} until [ -e go ]; do sleep 0.05; done; ssh h1 hostname"
    first = netlab.start("2", "1gbit", "--", "sh", "-c", wait)
    folder = first.stdout.readline().strip()
    second = netlab("2", "1gbit", "--", "sh", "-c", f"{SAY_FOLDER} ssh h1 hostname; touch go")
    out, _ = first.communicate()
    assert (first.returncode, out) == (0, "h1\n")
    other, name = second.out.split()
    assert name == "h1"
    assert other != folder
    assert_gone(folder)
    assert_gone(other)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([], "the following arguments are required: HOSTS, RATE (see netlab --help)"),
        (["65", "1gbit", "--", "true"], "HOSTS is '65': expected a number from 1 to 64"),
        (["2", "fast", "--", "true"], "RATE is 'fast': expected such as 100mbit or 1gbit"),
        (
            ["2", "1gbit", "--delay", "long", "--", "true"],
            "--delay is 'long': expected milliseconds, such as 50",
        ),
        (
            ["2", "1gbit", "--slow", "h1", "--", "true"],
            "--slow is 'h1': expected such as h1:10mbit",
        ),
        (
            ["2", "1gbit", "--slow", "h2:10mbit", "--", "true"],
            "--slow names h2: there is no such host",
        ),
        (["2", "1gbit", "true"], "unrecognized arguments: true (see netlab --help)"),
        (["2", "1gbit", "--"], "no COMMAND: expected netlab HOSTS RATE -- COMMAND..."),
        (
            ["2", "1gbit", "--", "no-such-program"],
            "no program 'no-such-program': check its name, or give its path",
        ),
    ],
)
def test_a_mistake_is_reported_in_one_line(
    netlab_anywhere: Any, arguments: list[str], message: str
) -> None:
    ended = netlab_anywhere(*arguments, code=2)
    assert ended.out == ""
    assert ended.err == f"netlab: {message}\n"


def test_mpi_sees_different_hosts(netlab: Any) -> None:
    program = netlab.folder / "hosts.py"
    program.write_text(
        "from mpi4py import MPI\n"
        "comm = MPI.COMM_WORLD\n"
        "beside = comm.Split_type(MPI.COMM_TYPE_SHARED)\n"
        "said = comm.gather(f'{MPI.Get_processor_name()} {beside.size}')\n"
        "if comm.rank == 0: print(*said, sep='\\n')\n"
    )
    mpirun = str(Path(sys.prefix) / "bin" / "mpirun")
    options = ["--allow-run-as-root", "--bind-to", "none", "--host", "h0:2,h1:1", "-n", "3"]
    ended = netlab("2", "1gbit", "--", mpirun, *options, sys.executable, str(program))
    assert ended.out.splitlines() == ["h0 2", "h0 2", "h1 1"]


def test_a_forked_program_has_the_name_of_its_host(netlab) -> None:
    program = "import platform, torch; print(platform.node())"
    assert netlab("2", "1gbit", "--", sys.executable, "-c", program).out == "h0\n"
