"""When a silent host is lost, which agents a run may end, and who waits for whom at the start."""

import os
import resource
import signal
import socket
import subprocess
import sys
import threading
import time
from types import SimpleNamespace
from unittest.mock import Mock

import psutil
import pytest
from limits import WAIT_SECONDS

from arignote.ssh import channel, login, tags
from arignote.ssh.channel import Channel, Kind
from arignote.ssh.disk.changes import HOME, Change, ChangeReport, Move
from arignote.ssh.disk.listing import Entry, Type
from arignote.ssh.joins import Joins
from arignote.ssh.outages import Watch
from arignote.ssh.probe import Probe, ProbeResult
from arignote.ssh.protocol.process import Identity
from arignote.ssh.sync import broker
from arignote.ssh.worker.reports import Joining

ALIVE, GONE, NO_ANSWER, REFUSED = ProbeResult


def follow(found_at, silences, limit=300, most=float("inf")):
    """Play silences of these lengths; a login at the second `t` finds `found_at(t)`."""
    seen = SimpleNamespace(lines=[], logins=[], why="", lost_at=None, name="b")
    seen.give_up = lambda why, **_: setattr(seen, "why", why)

    def probe():
        seen.logins.append(second)
        return Mock(poll=Mock(return_value=found_at(second)))

    watch = Watch(seen, limit, probe, seen.lines.append)
    for second in (second for length in silences for second in range(length + 1)):
        watch.look(second, most)
        if seen.why:
            seen.lost_at = second
            break
    return seen


@pytest.mark.parametrize(
    ("found_at", "lost_at", "why"),
    [
        (lambda _: NO_ANSWER, 300, "b has not responded for 300 s"),
        (lambda _: None, 300, "b has not responded for 300 s"),
        (lambda t: ALIVE if t >= 295 else NO_ANSWER, 430, "new ssh logins"),
        (lambda t: ALIVE if t == 30 or t >= 250 else NO_ANSWER, 425, "new ssh logins"),
        (lambda t: ALIVE if t == 30 else NO_ANSWER, 300, "b has not responded for 300 s"),
        (lambda t: REFUSED if t >= 250 else NO_ANSWER, 425, "b has not responded for 425 s"),
        (lambda t: ALIVE if t >= 298 else None, 431, "new ssh logins"),
        (lambda _: ALIVE, 300, "an IP address may have changed"),
        (lambda t: GONE if t >= 45 else NO_ANSWER, 50, "it may have rebooted"),
    ],
    ids=[
        "away",
        "hanging",
        "back",
        "back twice",
        "away again",
        "refused",
        "last moment",
        "new address",
        "rebooted",
    ],
)
def test_the_logins_decide_when_a_silent_host_is_lost(found_at, lost_at, why):
    seen = follow(found_at, [1000])
    assert lost_at <= seen.lost_at <= lost_at + 21 and why in seen.why
    assert (
        len(seen.lines) == 1
        and "not responded for 20 s" in seen.lines[0]
        and "300 s" in seen.lines[0]
    )


@pytest.mark.parametrize("back_at", [20, 150, 237])
def test_a_second_outage_that_no_login_notices_may_swallow_a_retransmission(back_at):
    """If that outage ends just within the limit, TCP tries again two minutes later."""
    assert not follow(lambda t: ALIVE if t >= back_at else NO_ANSWER, [420, 0]).why


def test_each_silence_has_the_whole_time_and_only_a_long_one_has_lines():
    seen = follow(lambda _: NO_ANSWER, [19, 299, 299, 0])
    assert not seen.why
    assert [line.split()[2] for line in seen.lines] == ["not", "responding"] * 2


def test_only_a_host_that_is_away_counts_as_waited_for():
    assert follow(lambda _: NO_ANSWER, [1000]).away_seconds == 300
    assert follow(lambda t: GONE if t > 200 else NO_ANSWER, [1000]).away_seconds == 0


def test_a_refused_login_is_not_repeated_until_the_end():
    assert follow(lambda _: REFUSED, [1000]).logins == [10, 300]


def test_ctrl_c_waits_for_no_login():
    assert follow(lambda _: None, [1000], most=5).lost_at == 5


def test_ssh_bears_the_silence_that_it_is_given():
    options = dict(one[2:].split("=") for one in login.ssh_command("b", patience_seconds=430)[3:-1])
    assert 430 <= int(options["ServerAliveInterval"]) * int(options["ServerAliveCountMax"]) < 440


def test_a_probe_tells_the_agent_from_a_later_process_with_its_id(wait_until):
    def found(pid, start):
        probe = Probe("localhost", Identity(pid, start), is_remote=False)
        wait_until(probe.poll, "the probe")
        result = probe.poll()
        probe.close()
        return result

    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as agent:
        start = tags.start_of(agent.pid)
        assert (found(agent.pid, start), found(agent.pid, "1")) == (ALIVE, GONE)
    assert found(agent.pid, start) == GONE


def test_an_answer_into_a_full_link_does_not_hide_the_silence(monkeypatch):
    monkeypatch.setattr(channel, "_BEAT_SECONDS", 0.01)
    ours, theirs = socket.socketpair()
    with ours, theirs, ours.makefile("rb", 0) as source, ours.makefile("wb", 0) as target:
        near = Channel(source, target)
        near.patience_seconds = 0.1
        theirs.sendall(bytes([Kind.CALL, 0, 0, 0, 0]))
        for _ in near.frames():
            near.send(Kind.CALL, bytes(1 << 24))
        assert near.fell_silent
        theirs.close()
        near.close()


def test_only_a_launcher_of_this_host_is_known_to_be_gone():
    program = "from arignote.ssh import tags; print(tags.new_tag(), flush=True); input()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", program], text=True, **pipes) as launcher:
        tag = launcher.stdout.readline().strip()
        host, _, rest = tag.split(".", 2)
        launcher.send_signal(signal.SIGSTOP)
        while_suspended = tags.is_launcher_gone(tag)
        after_reboot = tags.is_launcher_gone(f"{host}.earlier.{rest}")
        launcher.kill()
        os.waitid(os.P_PID, launcher.pid, os.WEXITED | os.WNOWAIT)
        assert not while_suspended and after_reboot and tags.is_launcher_gone(tag)
    assert not any(map(tags.is_launcher_gone, [f"x{tag}", "", "of.a.later.release.with.more"]))


def test_a_new_run_ends_a_deserted_agent_and_spares_that_of_a_suspended_run(site, wait_until):
    script = """
import psutil
name = sys.argv[1]
if rank and name != "new":
    write(f"of {name}", "saved")
    write(f"{os.environ['HOMES']}/{name}.new", f"{psutil.Process().parents()[2].pid} {os.getpid()}")
    os.rename(f"{os.environ['HOMES']}/{name}.new", f"{os.environ['HOMES']}/{name}")
while name != "new" and not Path(os.environ["HOMES"], "end").exists():
    time.sleep(0.05)
"""

    def processes_of(name):
        wait_until((site.homes / name).exists, "the worker")
        return [psutil.Process(int(pid)) for pid in (site.homes / name).read_text().split()]

    with site.start(script, arguments=["suspended"]) as suspended:
        spared = processes_of("suspended")
        with site.start(script, arguments=["killed"]) as killed:
            agent, worker = processes_of("killed")
            # So the agent does not learn that its channel closes.
            held = os.open(f"/proc/{agent.pid}/fd/3", os.O_WRONLY)
            killed.kill()
        suspended.send_signal(signal.SIGSTOP)
        try:
            with site.start(script, arguments=["new"]) as new:
                said = new.communicate()[1]
            assert new.returncode == 0, said
            assert not worker.is_running() and all(one.is_running() for one in spared)
        finally:
            os.close(held)
            suspended.send_signal(signal.SIGCONT)
            (site.homes / "end").touch()
        said = suspended.communicate()[1]
    assert suspended.returncode == 0, said
    assert site.files() == {"of killed": "saved", "of suspended": "saved"}


@pytest.mark.slow
def test_a_suspended_command_goes_on_and_loses_no_line(site):
    script = """
meet("started"), rank or print("ready")
while not Path(os.environ["HOMES"], "suspended").exists():
    time.sleep(0.05)
for number in range(20_000):
    print(rank, "line", number, os.urandom(40).hex())
write(f"of {rank}"), barrier()
"""
    with site.start(script) as run:
        assert run.stdout.readline() == "ready\n"
        run.send_signal(signal.SIGSTOP)
        (site.homes / "suspended").touch()
        time.sleep(channel.SILENT_SECONDS + 5)
        run.send_signal(signal.SIGCONT)
        out, err = run.communicate()
    assert run.returncode == 0 and "resumed after being suspended" in err, err
    assert "has not responded" not in err and site.files().keys() == {"of 0", "of 1"}
    assert [out.count(f"{rank} line ") for rank in range(2)] == [20_000] * 2


@pytest.mark.cold  # A suspended fork would briefly outlive the launcher that kills its stub.
def test_ctrl_c_ends_a_run_whose_host_is_silent_whatever_the_grace(site):
    script = """
import psutil
signal.signal(signal.SIGINT, signal.SIG_IGN)
rank and psutil.Process().parents()[2].suspend()
meet("silent"), rank or print("ready"), time.sleep(3600)
"""
    with site.start(script, "--set=launch.grace_seconds=1000") as run:
        assert run.stdout.readline() == "ready\n"
        run.send_signal(signal.SIGINT)
        err = run.communicate(timeout=WAIT_SECONDS)[1]
    assert (
        run.returncode == 130
        and "me@b is not responding, so its workers may still be running" in err
    ), err
    assert "could not be copied back" in err


@pytest.mark.cold
def test_a_failure_is_named_while_another_host_is_silent(site):
    script = """
import psutil
rank and psutil.Process().parents()[2].suspend()
meet("silent"), rank and time.sleep(3600), time.sleep(4), sys.exit(7)
"""
    with site.start(script) as run:
        assert any("code 7. Waiting for me@b to respond" in line for line in run.stderr)
        run.send_signal(signal.SIGINT)
        run.communicate(timeout=WAIT_SECONDS)
    assert run.returncode == 130


def test_a_rename_is_kept_until_every_host_has_reported(monkeypatch):
    now = [1000.0]
    monkeypatch.setattr(broker, "time", SimpleNamespace(time=lambda: now[0]))
    home = Mock(lock=threading.RLock(), version_at=Change)
    record = broker.Broker(home, [0, 1, 2], Mock(), lambda _: False, 1e9)

    def report(disk, *, changes=(), moves=()):
        now[0] += 100
        with record.changed:
            record.submit(disk, ChangeReport(list(changes), list(moves), [], 0))

    def rename(source):
        report(HOME, moves=[Move(source, f"{source}.old", now[0] + 100, True)])

    written = Change("out/a", Entry(Type.FILE, 1), "2.1", time=now[0])
    rename("out")
    for _ in range(3):
        report(1), rename("other")
    # Disk 2 has been away. Its first report was under way, and the write is only in the next one.
    report(2), rename("other"), report(2, changes=[written])
    assert record.heads["out.old/a"].content_id == "2.1"
    report(1), report(2), rename("other")
    assert "out" not in record._moves


def test_other_hosts_get_the_limit_of_open_files_and_their_number(site):
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    ssh = site.bin / "ssh"
    first, rest = ssh.read_text().split("\n", 1)
    lower = f"import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (256, {hard}))"
    ssh.write_text(f"{first}\n{lower}\n{rest}")
    script = """
import resource
write(f"of {rank}", f"{resource.getrlimit(resource.RLIMIT_NOFILE)[0]} {os.environ['NODE_RANK']}")
"""
    site.environment["NODE_RANK"] = "7"
    own = {"preexec_fn": lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (777, hard))}
    site.run(script, hosts="localhost:2,me@b", **own)
    assert site.files() == {"of 0": "777 0", "of 1": "777 0", "of 2": "777 1"}


WAITS, JOINED, FAILED = {"is_waiting": True}, {"has_joined": True}, {}


@pytest.mark.parametrize(
    ("first", "second", "codes", "has_left"),
    [
        ([WAITS], [], {1: 0}, True),
        ([WAITS], [WAITS, FAILED], {1: 0}, True),
        ([WAITS, JOINED, WAITS], [WAITS, JOINED], {1: 0}, True),
        ([WAITS], [WAITS, JOINED], {1: 0}, False),
        ([WAITS, FAILED], [], {1: 0}, False),
        ([WAITS], [], {}, False),
        ([], [], {1: 0}, False),
        ([WAITS], [], {0: 0, 1: 0}, False),
    ],
)
def test_a_worker_only_fails_by_leaving_if_another_waits_for_it(first, second, codes, has_left):
    now = [0.0]
    joins = Joins(["a", "b"], lambda: now[0])
    for rank, calls in enumerate((first, second)):
        for fields in calls:
            joins.hear(Joining(rank, **fields))
    assert joins.failure(codes) is None
    now[0] += 10
    failure = joins.failure(codes)
    assert bool(failure) == has_left
    assert not failure or failure.line() == (
        "worker 1 on b exited with code 0 without joining the process group, while worker 0 on a "
        "is waiting for it in init_process_group"
    )
