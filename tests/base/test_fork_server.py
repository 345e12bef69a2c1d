"""Who finds a fork server. Each test has its own /tmp, and a stand-in for the server's program."""

import fcntl
import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from arignote.base import fork_server
from arignote.base.channel import peer_of
from arignote.base.env_vars import LAUNCHER_VARIABLE
from arignote.base.fork_server import connect, end_server, start_server

CLIENT = """
import sys
from arignote.base import fork_server
fork_server.start_server = lambda *arguments: None
print("found" if fork_server.connect(sys.argv[1]) else "not found")
"""


@pytest.fixture
def servers(tmp_path, monkeypatch):
    """The servers that have been started; they are ended after the test."""
    (tmp_path / "stand_in.py").write_text("import time\ntime.sleep(3600)\n")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(fork_server, "FORK_SERVER", "stand_in")
    monkeypatch.delenv(fork_server.SHARED_SERVER, raising=False)
    started, popen = [], subprocess.Popen
    with ExitStack() as stack:

        def start(*arguments, **options):
            started.append(stack.enter_context(popen(*arguments, **options)))
            stack.callback(started[-1].kill)
            return started[-1]

        monkeypatch.setattr(subprocess, "Popen", start)
        yield started


@pytest.fixture
def temporary(monkeypatch):
    """What stands for /tmp. The path of a socket must be short."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        monkeypatch.setattr(fork_server, "_TEMPORARY", folder, raising=False)
        monkeypatch.delenv("TMPDIR", raising=False)
        yield Path(folder)


def test_a_container_on_the_same_network_does_not_find_the_server(servers, temporary, tmp_path):
    # It has the same user, host name and run folder, and only its /tmp is its own.
    container = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"']
    container.append(str(temporary))
    if subprocess.run([*container, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this user cannot mount")
    start_server(str(tmp_path), os.environ)
    code = CLIENT.replace("print", f"fork_server._TEMPORARY = {str(temporary)!r}\nprint")
    client = [sys.executable, "-c", code, str(tmp_path)]
    assert subprocess.check_output(client, text=True) == "found\n"
    assert subprocess.check_output([*container, *client], text=True) == "not found\n"


def test_a_server_belongs_to_a_launcher_whatever_its_folder(
    servers, temporary, tmp_path, monkeypatch
):
    run = tmp_path / "run"
    monkeypatch.setenv(LAUNCHER_VARIABLE, "one")
    connect(str(run)).close()
    # Other hosts get the folder with the first checkpoint.
    run.mkdir()
    connect(str(run)).close()
    assert len(servers) == 1
    monkeypatch.setenv(LAUNCHER_VARIABLE, "another")
    connect(str(run)).close()
    assert len(servers) == 2


def test_the_folder_goes_with_the_last_server(servers, temporary):
    first, last = (start_server(name, os.environ) for name in ("first", "last"))
    end_server(first, "first", os.environ)
    assert list(temporary.glob("*/*")) == [fork_server._address("last")]
    end_server(last, "last", os.environ)
    assert not list(temporary.iterdir())


def test_a_server_starts_if_the_folder_goes_while_it_waits(servers, temporary, monkeypatch):
    def flock_after_removal(file, how):
        monkeypatch.setattr(fcntl, "flock", flock)
        fork_server.remove_sockets()
        assert not list(temporary.iterdir())
        flock(file, how)

    flock = fcntl.flock
    monkeypatch.setattr(fcntl, "flock", flock_after_removal)
    start_server("run", os.environ)
    assert fork_server._address("run").is_socket()


def test_the_sockets_of_killed_servers_are_removed(servers, temporary):
    for name in ("alive", "killed", "replaced"):
        start_server(name, os.environ)
    for server in servers[1:]:
        server.kill()
        server.wait()
    with connect("replaced") as channel:
        assert peer_of(channel)[1] == os.getuid()
    (folder,) = temporary.iterdir()
    assert folder.stat().st_mode & 0o777 == 0o700
    assert set(folder.iterdir()) == {fork_server._address(name) for name in ("alive", "replaced")}
    with pytest.raises(OSError, match="in use"):
        start_server("alive", os.environ)


@pytest.mark.parametrize("fault", ["open", "link", "foreign"])
def test_a_folder_that_is_not_private_is_not_used(servers, temporary, fault, monkeypatch, capsys):
    folder = fork_server._private_folder()
    if fault == "open":
        folder.chmod(0o777)
    elif fault == "link":
        folder.symlink_to(folder.rename(temporary / "elsewhere"))
    elif os.geteuid():
        pytest.skip("only root can give a folder to another user")
    else:
        os.chown(folder, 65534, -1)
    assert connect("run") is None
    with pytest.raises(PermissionError):
        start_server("run", os.environ, lasts=True)
    assert capsys.readouterr().err.count("is not a private directory of this user") == 1
    assert not servers
    (temporary / "t").mkdir()
    monkeypatch.setenv("TMPDIR", str(temporary / "t"))
    connect("run").close()
    assert len(servers) == 1


@pytest.mark.slow
def test_a_server_that_ends_by_itself_leaves_nothing(temporary, tmp_path, monkeypatch):
    (tmp_path / "impatient.py").write_text(
        "import sys\n"
        "from arignote.base import fork_server\n"
        "from arignote.launch.forkserver import server\n"
        f"fork_server._TEMPORARY = {str(temporary)!r}\n"
        "server.IMPORTED, server._IDLE_SECONDS = (), 0.0\n"
        "server.main(int(sys.argv[1]))\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(fork_server, "FORK_SERVER", "impatient")
    assert start_server("run", os.environ).wait() == 0
    assert not list(temporary.iterdir())
