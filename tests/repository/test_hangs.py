"""A hung test ends with its processes, and shows what they have printed."""

import os
import subprocess
import sys
from pathlib import Path

import hangs
import psutil

TESTS = """
import signal, subprocess, threading, time
from pathlib import Path
import pytest

def expire():
    signal.setitimer(signal.ITIMER_REAL, 0.01, 0.5)

@pytest.fixture(scope="session")
def earlier():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        yield process

@pytest.fixture
def endless():
    yield
    assert signal.getitimer(signal.ITIMER_REAL)[0], "no timer"
    expire()
    threading.Event().wait()

@pytest.mark.slow
@pytest.mark.timeout(1)
def test_the_limit(earlier, request):
    assert request.node.get_closest_marker("timeout").args == (2000,)

def test_a_command():
    command = "sh", "-c", "sleep 3600 & echo $! > pid; echo started; wait"
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        signal.setitimer(signal.ITIMER_REAL, 0.01)
        process.communicate()

def test_the_process_of_an_earlier_test(earlier):
    assert earlier.poll() is None

def test_a_fixture_after_a_failure(endless):
    assert False

def test_after_two_hangs():
    pass
"""


def test_hung_tests_fail_and_the_second_one_ends_the_session(tmp_path, wait_until):
    (tmp_path / "test_a.py").write_text(TESTS)
    variables = {"PYTHONPATH": str(Path(hangs.__file__).parent), "COLUMNS": "200"}
    variables |= {"PATH": os.environ["PATH"], "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-phangs", "-ppytest_timeout", "--timeout=1000"]
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert "1 failed, 3 passed" in done.stdout and "2 errors" in done.stdout, done.stdout
    for name in ("a_command", "a_fixture_after_a_failure"):
        assert f"ERROR test_a.py::test_{name} - Failed: it has hung" in done.stdout
    assert "2 tests have hung" in done.stdout and "AssertionError: no timer" not in done.stdout
    pid = int((tmp_path / "pid").read_text())
    wait_until(lambda: has_ended(pid), "the end of the command's child")


def test_a_crashed_xdist_process_ends_the_session(tmp_path, pytestconfig):
    """xdist would give a replacement process the finished files again, and then wait forever."""
    (tmp_path / "test_a.py").write_text("def test_a(): pass")
    (tmp_path / "test_b.py").write_text("import os\ndef test_b(): os._exit(1)")
    variables = {"PATH": os.environ["PATH"], "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-pxdist.plugin", "-n1", "--dist=loadfile"]
    command += pytestconfig.getini("addopts")
    done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert done.returncode == 1 and "1 failed, 1 passed" in done.stdout, done.stdout
    assert "crashed while running 'test_b.py::test_b'" in done.stdout


def has_ended(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True
