"""Hosts that differ from the launcher's, and crashes of our own processes on them."""

import json
import os
import re
from pathlib import Path

import pytest

from arignote.ssh import login
from arignote.ssh.host import environment
from arignote.ssh.tracebacks import crashes_in

ON_HOST = """
import os, sys
def bug(*_, **__):
    raise ZeroDivisionError("our bug")
if os.path.basename(os.environ["HOME"]) == {home!r} and {process!r} in sys.orig_argv[-1]:
    {code}
"""
AGENT, STANDBY = "host.agent", "host.standby"
CRASHES = {
    "before the first answer": (AGENT, "import shutil; shutil.which = bug", 2),
    "at the warm-up": (AGENT, "os.memfd_create = bug", 1),
    "at the start of the workers": (AGENT, "os.mkfifo = bug", 1),
    "in the thread that watches": (AGENT, "import pathlib; pathlib.Path.iterdir = bug", 1),
    "in the thread that reads": (AGENT, "import select; select.poll = bug", 2),
    "in the standby": (STANDBY, "os.chdir = bug", 1),
}


@pytest.mark.parametrize("program", ["rsync", "tar"])
def test_a_python_without_memfd_create_runs(site, program):
    (site.bin / ("tar" if program == "rsync" else "rsync")).unlink(missing_ok=True)
    if not (site.bin / program).exists():
        pytest.skip(f"{program} is not installed")
    site.customize("vars(os).pop('memfd_create', None)")
    site.run("write(f'of {rank}')")
    assert site.files().keys() == {"of 0", "of 1"}


@pytest.mark.parametrize(
    ("when", "host"),
    [
        ("at the warm-up", "localhost"),
        ("in the thread that watches", "localhost"),
        *((when, "me@b") for when in CRASHES),
    ],
)
def test_our_own_crash_shows_its_traceback(site, when, host):
    process, code, exit_code = CRASHES[when]
    home = "b" if host == "me@b" else "shared"
    site.customize(ON_HOST.format(home=home, process=process, code=code))
    _, err = site.run("time.sleep(3600)", "--set=launch.copy_gb=0", code=exit_code)
    assert err.count(f"an Arignote process on {host} crashed:\nTraceback") == 1, err
    assert re.search(r"\n  File .*arignote/ssh/.*, in bug\n", err, re.DOTALL), err
    assert re.match(f"arignote: error: .* on {host} .*our bug", err.splitlines()[-1]), err


@pytest.mark.parametrize("function", ["fork", "setpgid"])
def test_a_crash_of_the_wrapper_shows_its_traceback(site, function):
    torchrun = site.project.parent / "modules/torch/distributed/run.py"
    # The wrapper reads no sitecustomize.py.
    program = (
        f"import os, runpy, sys; del os.{function}; runpy.run_path(sys.argv[1], {{}}, '__main__')"
    )
    torchrun.write_text(f"import sys; sys.argv[-1:-1] = '-c', {program!r}\n{torchrun.read_text()}")
    _, err = site.run("", code=1)
    assert re.search(f"Traceback.*wrapper.py.*no attribute '{function}'", err, re.DOTALL), err


def test_a_crash_that_leaves_torchrun_waiting_is_shown_at_once(site):
    (site.project.parent / "modules/torch/distributed/run.py").write_text(
        "import threading, time; threading.Thread(target=lambda: 1 / 0).start(); time.sleep(3600)"
    )
    with site.start("") as run:
        assert any(line.startswith("ZeroDivisionError") for line in run.stderr)
        run.terminate()
        run.communicate()


def test_a_segmentation_fault_of_the_agent_shows_where_it_was(site):
    code = "import ctypes, resource; resource.setrlimit(resource.RLIMIT_CORE, (0, 0))"
    code += "; os.mkfifo = lambda _: ctypes.string_at(0)"
    site.customize(ON_HOST.format(home="b", process=AGENT, code=code))
    with site.start("time.sleep(3600)") as run:
        _, err = run.communicate()
    assert re.search("Segmentation fault.*streams.py.* crashed", err, re.DOTALL), err


def test_the_errors_of_torchrun_itself_are_no_crashes():
    ours = 'Traceback (most recent call last):\n  File "wrapper.py"\nKeyError: 1'
    theirs = 'Traceback (most recent call last):\n  File "run.py"\ntorch.distributed.DistError: x'
    assert crashes_in(f"a warning\n{ours}\n{theirs}\n") == {"KeyError: 1": ours}


def test_a_traceback_of_a_login_script_is_not_ours(site):
    noise = "Traceback (most recent call last):\n  File conda\nKeyError: 1"
    ssh = site.bin / "ssh"
    ssh.write_text(ssh.read_text().replace("os.chdir(home)", f"os.write(2, {noise.encode()!r})"))
    script = "import psutil; rank and psutil.Process().parents()[2].terminate(); time.sleep(3600)"
    _, err = site.run(script, code=1)
    assert "Traceback" not in err and "connection to me@b was lost" in err


def test_a_mac_is_refused_as_a_host(site):
    code = "import ctypes, psutil; sys.platform = 'darwin'; ctypes.CDLL = bug"
    site.customize(ON_HOST.format(home="b", process=AGENT, code=code))
    _, err = site.run("", code=2)
    assert re.fullmatch(
        "arignote: error: me@b: .* runs macOS. Remove this host from the --hosts option.\n", err
    )


@pytest.mark.parametrize(
    ("host", "said", "advice"),
    [
        ("b", "me@b: Permission denied (publickey,gssapi-with-mic).", "ssh-copy-id b"),
        ("b", "ssh: connect to host b port 22: Permission denied", "ssh -v b"),
        ("b", "/bin/zsh: Permission denied", "ssh -v b"),
        ("b", "nu: Permission denied (os error 13)", "ssh -v b"),
        ("pod-1@ssh.runpod.io", "", "expose TCP port 22"),
    ],
)
def test_the_advice_after_a_failed_login(host, said, advice):
    assert advice in login.why_no_login(host, [said])


def test_a_proxy_that_needs_a_terminal_is_known_under_any_name(site):
    (site.bin / "ssh").write_text('#!/bin/sh\necho "Error: Your SSH client doesn\'t support PTY"')
    assert "expose TCP port 22" in site.run("", code=2)[1]


@pytest.mark.parametrize(
    ("library", "value", "goes"),
    [
        *(("GLOO", value, True) for value in ("enp5s0", "lo,enp5s0")),
        *(("GLOO", value, False) for value in ("enp4s0", "enp", "lo,enp4s0", "unplugged")),
        *(("NCCL", value, True) for value in ("enp", "=enp5s0", "enp4s0,enp5s0", "^docker")),
        *(("NCCL", value, False) for value in ("enp4s0", "=enp", "eth,")),
    ],
)
def test_a_host_only_gets_the_name_of_an_interface_that_it_has(monkeypatch, library, value, goes):
    interfaces = {"lo": ["127.0.0.1"], "enp5s0": ["10.0.0.2"], "unplugged": []}
    monkeypatch.setattr(environment, "interface_addresses", lambda: interfaces)
    name = f"{library}_SOCKET_IFNAME"
    expected = ({name: value}, []) if goes else ({}, [name])
    assert environment.with_offered({}, {name: value}) == expected
    assert environment.with_offered({name: "own"}, {name: value}) == ({name: "own"}, [])


def test_a_container_keeps_caches_and_the_mirror_on_its_large_disk(site):
    (volume := site.homes / "workspace").mkdir()
    (site.homes / "b/.cache").mkdir()
    (site.homes / "b/.cache/arignote").symlink_to(volume)
    site.environment |= {
        "HF_HOME": f"{volume}/.cache/huggingface",
        "TRITON_PTXAS_PATH": f"{volume}/cuda/ptxas",
        "GLOO_SOCKET_IFNAME": "enp99s0",
    }
    _, err = site.run("import json; rank and write('got', json.dumps(dict(os.environ)))")
    got = json.loads(site.files()["got"])
    assert got["HF_HOME"] == site.environment["HF_HOME"] and Path(got["PWD"]).is_relative_to(volume)
    assert "TRITON_PTXAS_PATH" not in got and got["GLOO_SOCKET_IFNAME"] == "lo"
    assert "GLOO_SOCKET_IFNAME is not forwarded to me@b, because the network interface" in err


@pytest.mark.parametrize(
    ("name", "folder"),
    [
        ("HF_HOME", "huggingface"),
        ("HF_HUB_CACHE", "huggingface"),
        ("TORCH_HOME", "torch"),
        ("XDG_CACHE_HOME", "huggingface"),
    ],
)
def test_a_new_cache_does_not_hide_the_one_that_a_host_has(monkeypatch, tmp_path, name, folder):
    monkeypatch.setenv("HOME", str(tmp_path))
    offered = {name: f"{tmp_path}/volume/cache"}
    assert environment.with_offered({}, offered) == (offered, [])
    (tmp_path / "elsewhere" / folder).mkdir(parents=True)
    own = {"XDG_CACHE_HOME": f"{tmp_path}/elsewhere"}
    assert environment.with_offered(own, offered) == (own, [name])
    (tmp_path / "elsewhere").rename(tmp_path / ".cache")
    assert environment.with_offered({}, offered) == ({}, [name])


def test_a_missing_installation_is_not_taken_for_a_cache(tmp_path):
    assert environment.with_offered({}, {"CUDA_HOME": f"{tmp_path}/cuda"}) == ({}, ["CUDA_HOME"])


def test_a_cache_is_not_placed_where_the_account_cannot_write(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    offered = {"HF_HOME": f"{tmp_path}/another user/cache"}
    assert environment.with_offered({"HF_HOME": "own"}, offered)[0] == {"HF_HOME": "own"}
    real = os.access
    monkeypatch.setattr(os, "access", lambda path, mode: mode == os.F_OK and real(path, mode))
    found, lacking = environment.with_offered({}, offered)
    assert "HF_HOME" not in found and lacking == ["HF_HOME"]
