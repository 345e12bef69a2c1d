"""The supervisor, with small Python programs instead of workers, without MPI."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
from limits import WAIT_SECONDS

from arignote.base import control, env_vars
from arignote.config.settings import Launch
from arignote.launch.command import Launched
from arignote.launch.family import _is_alive
from arignote.launch.flavors.base import Death, Direct
from arignote.launch.flavors.openmpi import OpenMPI
from arignote.launch.flavors.slurm import Slurm
from arignote.launch.keyboard import pass_on_keyboard
from arignote.launch.supervise import Supervisor
from arignote.launch_common.signals import stop_signals


class RecordingScreen:
    """A screen that records what it is shown."""

    def __init__(self):
        self.out, self.err, self.refreshed = [], [], 0
        self.joined, self.ended = True, False

    def line(self, text, *, error):
        (self.err if error else self.out).append(text)

    def refresh(self):
        self.refreshed += 1


@pytest.fixture
def screen():
    return RecordingScreen()


def run(screen, code, *arguments, flavor=None, local_processes=0, settings=None, **given):
    """Supervise a Python program in place of mpirun; `settings` are fields of `Launch`."""
    argv = [sys.executable, "-c", code, *map(str, arguments)]
    launched = Launched(argv, dict(os.environ), flavor or Direct(), {}, local_processes)
    return Supervisor(launched, Launch(**(settings or {})), screen, **given).run()


@pytest.fixture
def send(wait_until):
    """Send signals to this process, each when its condition holds."""
    threads = []

    def later(*steps):
        def work():
            for condition, number in steps:
                wait_until(condition, "the child's file")
                os.kill(os.getpid(), number)

        thread = threading.Thread(target=work, daemon=True)
        threads.append(thread)
        thread.start()

    yield later
    for thread in threads:
        thread.join(WAIT_SECONDS)
        assert not thread.is_alive()


@pytest.fixture
def clock_waits_for(monkeypatch):
    """Stop the supervisor's clock until a file exists, so that a slow child misses no deadline."""

    def stop(path):
        clock = SimpleNamespace(time=time.time, sleep=time.sleep)
        clock.monotonic = lambda: time.monotonic() if path.exists() else 0.0
        monkeypatch.setattr("arignote.launch.supervise.time", clock)
        monkeypatch.setattr("arignote.launch.family.time", clock)
        return path

    return stop


def test_lines_are_passed_on(screen):
    run(
        screen,
        "import sys\n"
        "print('one'); print(); print('  two ü'); print('unfinished', end='')\n"
        "sys.stderr.write('-' * 70 + chr(10) + 'bad\\n'); sys.stderr.buffer.write(b'\\xff\\n')",
    )
    assert screen.out == ["one", "", "  two ü", "unfinished"]
    assert screen.err == ["-" * 70, "bad", "\ufffd"]


def test_a_child_has_no_stdin_and_knows_the_control_folder(screen):
    run(
        screen,
        "import os, sys\n"
        f"print(repr(sys.stdin.read()), os.path.isdir(os.environ['{env_vars.CONTROL_VARIABLE}']))\n"
        f"print(os.environ['{env_vars.CONTROL_VARIABLE}'])",
    )
    assert screen.out[0] == "'' True"
    assert not Path(screen.out[1]).exists()


def test_a_killed_child(screen):
    outcome = run(screen, "import os; os.kill(os.getpid(), 9)")
    assert outcome.death == Death(9)
    assert outcome.exit_code == -9
    # Open MPI, if a worker is killed at once.
    assert run(screen, "raise SystemExit(137)", flavor=OpenMPI()).death == Death(9)


def test_a_worker_that_calls_os_exit_is_named_but_not_its_children(screen, monkeypatch):
    monkeypatch.setenv("PMI_RANK", "1")
    code = "import os; from arignote.base import control; control.note_exits()\n{}os._exit(3)"
    outcome = run(screen, code.format(""))
    assert outcome.death == Death(0, rank=1)
    outcome = run(screen, code.format("if os.fork(): os.wait()\nelse: "))
    assert (outcome.death, outcome.exit_code) == (None, 0)


def test_a_killed_launcher_is_not_reported_as_a_worker(screen):
    outcome = run(screen, "import os; os.kill(os.getpid(), 9)", flavor=OpenMPI())
    assert outcome.death == Death(9, launcher=True)


REPORT = """
import os, time
from arignote.base import failure
from arignote.base.errors import UserError
failure.write_report(failure.describe(UserError("no such thing"), 3))
"""


def test_a_report_is_returned(screen):
    outcome = run(screen, REPORT + "os._exit(2)")
    assert outcome.exit_code == 2
    assert outcome.report is not None
    assert (outcome.report.rank, outcome.report.message) == (3, "no such thing")
    assert (screen.out, screen.err) == ([], [])


SAYS = """
import sys
for line in ("arignote: error: no such thing", "arignote: error: another") * 2:
    print(line, file=sys.stderr)
"""


def test_errors_from_other_hosts_are_shown_once(screen):
    run(screen, SAYS)
    assert screen.err == ["arignote: error: no such thing", "arignote: error: another"]
    screen.err.clear()
    # The supervisor returns the report, and its caller prints it.
    run(screen, SAYS + REPORT)
    assert screen.err == ["arignote: error: another"]


def test_after_a_report_the_remaining_processes_are_ended(screen, monkeypatch):
    monkeypatch.setattr("arignote.launch.supervise._AFTER_FAILURE_SECONDS", 0.2)
    outcome = run(screen, REPORT + "time.sleep(3600)")
    assert outcome.exit_code < 0  # by a signal, not at the end of its sleep
    assert outcome.report.message == "no such thing"


# All ignore SIGTERM; a grandchild outlives the child unless the supervisor finds it after a zombie.
STUBBORN = """
import os, signal, subprocess, sys, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
if not os.fork():
    os._exit(0)
child = subprocess.Popen([sys.executable, "-c", "import signal, time, sys\\n"
    "signal.signal(signal.SIGTERM, signal.SIG_IGN)\\n"
    "open(sys.argv[1] + '.child', 'w').close()\\ntime.sleep(3600)", sys.argv[1]])
with open(sys.argv[1] + ".tmp", "w") as file:
    file.write(f"{os.getpid()} {child.pid}")
while not os.path.exists(sys.argv[1] + ".child"):
    time.sleep(0.02)
os.rename(sys.argv[1] + ".tmp", sys.argv[1])
time.sleep(3600)
"""


def gone(pid):
    return not psutil.pid_exists(pid) or psutil.Process(pid).status() == psutil.STATUS_ZOMBIE


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1])
def test_a_stop_leaves_nothing_behind(screen, send, tmp_path, number, monkeypatch, request):
    if signal.getsignal(number) == signal.SIG_IGN:  # The tests may run under nohup.
        signal.signal(number, signal.SIG_DFL)
        request.addfinalizer(lambda: signal.signal(number, signal.SIG_IGN))
    monkeypatch.setattr("arignote.launch.family._TERMINATE_SECONDS", 0.2)
    # Workers that have not joined get no time to save.
    screen.joined = False
    ready = tmp_path / "pids"
    handler = signal.getsignal(number)
    send((ready.exists, number))
    outcome = run(screen, STUBBORN, ready)
    assert outcome.asked_to_stop == number
    assert outcome.death is None
    pids = [int(pid) for pid in ready.read_text().split()]
    assert len(pids) == 2
    assert all(gone(pid) for pid in pids)
    assert signal.getsignal(number) == handler


# The supervisor finds this server only before its exec, because its parent ends first.
LATE_SERVER = """
import os, pathlib, sys, time
folder = pathlib.Path(sys.argv[1])
def wait_for(name):
    while not (folder / name).exists():
        time.sleep(0.01)
if len(sys.argv) == 3:
    (folder / "pid").write_text(str(os.getpid()))
    (folder / "pid").rename(folder / "server")
    time.sleep(3600)
elif os.fork():
    wait_for("server")
else:
    parent = os.getpid()
    if server := os.fork():
        wait_for(str(server))
        sys.exit()
    while os.getppid() == parent:
        time.sleep(0.01)
    os.closerange(0, 3)
    os.execv(sys.executable, [*sys.orig_argv, "arignote.launch.forkserver.server"])
"""


def test_a_fork_server_outlives_the_workers_even_if_it_was_seen_before_its_exec(
    screen, tmp_path, monkeypatch
):
    def note(_, pids):
        for pid in pids:
            (tmp_path / str(pid)).touch()

    monkeypatch.setattr("arignote.launch.leftovers.Leftovers.note", note)
    monkeypatch.setattr("arignote.launch.supervise._LOOK_SECONDS", 0.0)
    assert run(screen, LATE_SERVER, tmp_path).exit_code == 0
    server = int((tmp_path / "server").read_text())
    assert not gone(server)
    os.kill(server, signal.SIGKILL)


def test_killed_workers_may_take_long_to_end(screen, send, tmp_path, monkeypatch):
    # As with much memory on a GPU, they stay for ten seconds of the supervisor's clock.
    killed_at, ended, now = {}, set(), [0.0]

    def sleep(seconds):
        now[0] += 1.0 if killed_at else 0.0
        time.sleep(seconds)

    def is_alive(process):
        if now[0] >= killed_at.setdefault(process.pid, now[0]) + 10:
            ended.add(process.pid)
        return process.pid not in ended

    clock = SimpleNamespace(monotonic=lambda: now[0], sleep=sleep, time=time.time)
    monkeypatch.setattr("arignote.launch.supervise.time", clock)
    monkeypatch.setattr("arignote.launch.family.time", clock)
    monkeypatch.setattr("arignote.launch.family._is_alive", is_alive)
    screen.joined = False
    send(((tmp_path / "pids").exists, signal.SIGTERM))
    run(screen, STUBBORN, tmp_path / "pids", local_processes=2)
    assert ended
    assert ended == killed_at.keys()


def test_a_process_is_alive_until_its_last_thread_has_ended(wait_until):
    code = "import ctypes, sys, threading\nthreading.Thread(target=sys.stdin.read).start()\n"
    command = [sys.executable, "-c", f"{code}ctypes.CDLL(None).pthread_exit(None)"]
    with psutil.Popen(command, stdin=subprocess.PIPE) as child:
        try:
            wait_until(lambda: child.status() == psutil.STATUS_ZOMBIE, "its first thread's end")
            assert _is_alive(child)
        finally:
            child.kill()
        wait_until(lambda: not _is_alive(child), "its end")


GRACEFUL = """
import os, signal, sys, time
def leave(number, frame):
    print("saved", flush=True)
    if len(sys.argv) > 2:
        open(sys.argv[2], "w").close()
        time.sleep(3600)
    sys.exit(0)
signal.signal(signal.SIGUSR1, leave)
open(sys.argv[1], "w").close()
while True:
    time.sleep(0.02)
"""


def test_a_graceful_child_may_save(screen, send, tmp_path):
    ready = tmp_path / "ready"
    send((ready.exists, signal.SIGINT))
    outcome = run(screen, GRACEFUL, ready)
    assert (outcome.asked_to_stop, outcome.exit_code) == (signal.SIGINT, 0)
    assert screen.out == ["saved"]


def test_the_grace_period_is_limited(screen, send, clock_waits_for, tmp_path):
    ready, slow = tmp_path / "ready", clock_waits_for(tmp_path / "slow")
    send((ready.exists, signal.SIGTERM))
    outcome = run(screen, GRACEFUL, ready, slow, settings={"grace_seconds": 0.3})
    assert outcome.asked_to_stop == signal.SIGTERM
    assert outcome.exit_code == -signal.SIGTERM
    assert screen.out == ["saved"]


def test_a_second_signal_does_not_wait(screen, send, tmp_path):
    ready, slow = tmp_path / "ready", tmp_path / "slow"
    send((ready.exists, signal.SIGINT), (slow.exists, signal.SIGTERM))
    outcome = run(screen, GRACEFUL, ready, slow, settings={"grace_seconds": 3600})
    assert outcome.exit_code < 0  # by a signal, not at the end of its sleep
    assert outcome.asked_to_stop == signal.SIGINT


def test_workers_that_must_leave_get_one_signal_and_no_deadline(screen, tmp_path):
    ready, requests = tmp_path / "ready", [True]

    def must_leave():
        return ready.exists() and bool(requests) and requests.pop()

    code = GRACEFUL.replace("sys.exit(0)", "time.sleep(0.3); sys.exit(0)")
    outcome = run(screen, code, ready, settings={"grace_seconds": 0.1}, must_leave=must_leave)
    assert (outcome.asked_to_stop, outcome.exit_code, outcome.death) == (0, 0, None)
    assert screen.out == ["saved"]


def test_a_stop_signal_comes_before_a_request_to_leave(screen, tmp_path):
    asked = [signal.SIGTERM]
    given = {"asked": asked, "must_leave": lambda: pytest.fail("it was asked to stop")}
    outcome = run(screen, GRACEFUL, tmp_path / "ready", **given)
    assert outcome.asked_to_stop == signal.SIGTERM


def test_signals_between_two_starts_are_kept(screen):
    handler, asked = signal.getsignal(signal.SIGTERM), []
    with stop_signals(asked):
        run(screen, "print(1)", asked=asked)
        os.kill(os.getpid(), signal.SIGTERM)
        assert asked == [signal.SIGTERM]
        outcome = run(screen, "import time; time.sleep(3600)", asked=asked)
        assert outcome.asked_to_stop == signal.SIGTERM
    assert signal.getsignal(signal.SIGTERM) == handler


def test_workers_that_have_not_joined_get_no_time_to_save(screen, send, tmp_path):
    ready = tmp_path / "ready"
    send((ready.exists, signal.SIGINT))
    screen.joined = False
    run(screen, GRACEFUL, ready, settings={"grace_seconds": 100})
    assert screen.out == []


def test_a_start_timeout_names_the_missing_ranks(screen, clock_waits_for, tmp_path):
    screen.joined = False
    code = (
        "import sys, time; from arignote.base import control, env_vars\n"
        "control.mark(control.joining(env_vars.own_rank()))\n"
        "open(sys.argv[1], 'w').close(); time.sleep(3600)"
    )
    marked = clock_waits_for(tmp_path / "marked")
    outcome = run(screen, code, marked, local_processes=3, settings={"start_timeout_seconds": 0.1})
    assert outcome.overdue
    assert outcome.missing == "worker 1, worker 2"
    assert outcome.exit_code == -signal.SIGKILL


def test_once_all_have_joined_there_is_no_start_timeout(screen):
    outcome = run(screen, "import time; time.sleep(0.5)", settings={"start_timeout_seconds": 0.2})
    assert not outcome.overdue
    assert outcome.exit_code == 0


def test_an_unknown_launcher_message_is_shown_if_the_run_failed(screen, monkeypatch):
    flavor = Direct()
    monkeypatch.setattr(flavor, "starts_noise", lambda line: line.startswith("launcher:"))
    code = "import sys; print('launcher: no slots', file=sys.stderr); sys.exit({})"
    assert run(screen, code.format(1), flavor=flavor).exit_code == 1
    assert screen.err == ["launcher: no slots"]
    screen.err.clear()
    run(screen, code.format(0), flavor=flavor)
    assert screen.err == []


def test_launcher_messages_on_stdout_are_held_back(screen, monkeypatch):
    flavor = Direct()
    monkeypatch.setattr(flavor, "noise_on_stdout", True)
    monkeypatch.setattr(flavor, "starts_noise", lambda line: line.startswith("launcher:"))
    monkeypatch.setattr(flavor, "death", lambda noise: Death(9) if "killed" in noise else None)
    code = "print('one'); print('launcher: killed'); print('two'); raise SystemExit(9)"
    outcome = run(screen, code, flavor=flavor)
    assert outcome.death == Death(9)
    assert (screen.out, screen.err) == (["one", "two"], [])


def test_outside_the_main_thread_signals_are_left_alone(screen):
    outcomes = []
    thread = threading.Thread(target=lambda: outcomes.append(run(screen, "print(1)")))
    thread.start()
    thread.join(WAIT_SECONDS)
    assert outcomes[0].exit_code == 0
    assert screen.out == ["1"]


def test_a_nested_launch_has_its_own_control_folder(monkeypatch):
    added = env_vars.control_folder_variables("/x", {}, on_one_host=True)
    assert len(added) > 1
    for name, value in {**added, "OTHER": "1"}.items():
        monkeypatch.setenv(name, value)
    environment = env_vars.without_variables(os.environ)
    assert added.keys().isdisjoint(environment)
    assert environment["OTHER"] == "1"


def test_the_start_timeout_of_a_script_begins_when_a_worker_joins(screen):
    screen.joined = False
    code = "import time; from arignote.base import control\n{}; time.sleep({})"
    joining, joined = "control.mark('joining-0')", "control.mark(control.JOINED)"
    for marks, overdue in (("pass", False), (joining, True), (f"{joined}; {joining}", False)):
        given = {"script": True, "settings": {"start_timeout_seconds": 0.1}}
        assert run(screen, code.format(marks, 120 if overdue else 0.6), **given).overdue == overdue


def test_processes_left_after_the_end_are_killed_and_not_reported(screen, monkeypatch):
    monkeypatch.setattr("arignote.launch.supervise._AFTER_END_SECONDS", 0.3)
    screen.ended = True
    stays = "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); time.sleep(3600)"
    outcome = run(screen, stays)
    assert (outcome.exit_code, outcome.death, outcome.report) == (-signal.SIGKILL, None, None)


RELAYS = """
import sys, time
for line in sys.argv[1:]:
    print(line if ":" in line else f"arignote-mark: {line}", file=sys.stderr, flush=True)
    time.sleep(0.02)
sys.exit(2)
"""
KILLED = "srun: error: n: task 1: Killed"


@pytest.mark.parametrize(
    ("lines", "death", "code"),
    [
        (["failed", KILLED], None, 2),
        (["status-3", "died-0-15", "failed"], None, 3),
        ([KILLED, "failed"], Death(9, rank=1), 2),
        (["died-1-11", "failed"], Death(11, rank=1), 2),
        (["lost", "failed"], Death(None), 2),
    ],
)
def test_the_first_failure_on_other_hosts_counts(screen, monkeypatch, lines, death, code):
    monkeypatch.setattr(Supervisor, "_reasons_to_end", lambda *_: {})
    outcome = run(screen, RELAYS, *lines, flavor=Slurm("pmix"))
    assert (outcome.death, outcome.exit_code, screen.err) == (death, code, [])


def test_an_exit_that_answers_the_cleanup_of_mpirun_hides_no_death(screen):
    rule, said = "-" * 70, "prterun noticed that process rank 1 on node a exited on signal 9"
    code = RELAYS.replace('":" in line', '"status" not in line')
    assert run(screen, code, "status-143", rule, said, rule, flavor=OpenMPI()).death == Death(9, 1)


NOTICES = """
from arignote.base import failure
error = RuntimeError("DataLoader worker (pid 7) is killed by signal: Bus error.")
failure.write_report(failure.describe(error, 0))
"""


@pytest.mark.parametrize(
    ("mark", "is_reported"), [("died-1-15", True), ("died-1-9", False), ("status-3", False)]
)
def test_an_error_of_torch_counts_unless_it_has_a_cause(screen, monkeypatch, mark, is_reported):
    monkeypatch.setattr(Supervisor, "_reasons_to_end", lambda *_: {})
    assert (run(screen, NOTICES + RELAYS, mark).report is not None) == is_reported


def test_the_control_folder_avoids_a_tmpdir_that_shows_another_owner(screen, tmp_path, monkeypatch):
    real = control.is_own_folder
    monkeypatch.setattr(control, "is_own_folder", lambda p: p.parent != tmp_path and real(p))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    run(screen, f"import os; print(os.environ['{env_vars.CONTROL_VARIABLE}'])")
    assert screen.out[0].startswith("/tmp/arignote-")
    assert not list(tmp_path.iterdir())


def test_a_mistake_that_only_another_host_sees_is_the_report(screen):
    code = "import sys; print('arignote: error: no folder', file=sys.stderr); sys.exit({})"
    report = run(screen, code.format(2)).report
    assert (report.message, report.exit_code, screen.err) == ("no folder", 2, [])
    # Such an error may pass, so it must not prevent a restart.
    assert run(screen, code.format(1)).report is None


def test_typed_text_also_comes_from_a_terminal_that_does_not_control_us(monkeypatch, wait_until):
    keyboard, terminal = os.openpty()
    reading, writing = os.pipe()
    with (
        os.fdopen(keyboard, "wb", 0) as user,
        os.fdopen(terminal) as stdin,
        os.fdopen(writing, "wb") as pipe,
    ):
        monkeypatch.setattr(sys, "stdin", stdin)
        user.write(b"yes\n\x04")
        wait_until(lambda: pass_on_keyboard(pipe) or pipe.closed, "the end of the input")
    with os.fdopen(reading, "rb") as worker:
        assert worker.read() == b"yes\n"
