"""The tunnels that we open or advise, with a real ssh and sshd."""

import shlex
import shutil
import sys

import pytest
from obstacles import OWN_MACHINE, SSHD

from arignote.comm.connect_mode import tunnel_command

pytestmark = pytest.mark.skipif(
    not all(map(shutil.which, ("nft", SSHD))), reason="needs nft and sshd"
)

USE = """
import subprocess, sys, time
from pathlib import Path
import psutil
from arignote.ssh.host.ports import dial
from arignote.ssh.way import Tunnel

def until(what, condition):
    deadline = time.monotonic() + 30
    while not condition():
        assert time.monotonic() < deadline, what
        time.sleep(0.05)

def commands():
    new = [one for one in psutil.process_iter(["cmdline"]) if one.pid not in before]
    return [one for one in new if one.info["cmdline"] in (["cat"], ["sleep", "infinity"])]

before = psutil.pids()
if sys.argv[1:]:
    close = subprocess.Popen(sys.argv[1:], stdin=subprocess.DEVNULL).kill
else:
    close = Tunnel("b", "-L", 29500, 22).close
until("a command runs", commands)
# A forwarded connection would get the option too.
until("sshd ends Nagle's algorithm", lambda: "setting TCP_NODELAY" in Path("log1").read_text())
assert dial(["127.0.0.1"], 29500, "SSH-2.0", 30)
close()
until("the command ends", lambda: not commands())
"""


def use_tunnel(netlab, config="", command=""):
    """Return the log of b's sshd."""
    top = netlab.folder
    setup = f'cd {top}; SSHD_OPTIONS="-E {top}/log$N -o LogLevel=DEBUG2"\n{OWN_MACHINE}'
    (top / "setup.sh").write_text(setup)
    (top / "use.py").write_text(USE)
    (top / "config").write_text(config)
    lines = f"""for n in 0 1; do ssh h$n N=$n sh -e {top}/setup.sh; done
        cat config ssh_config > both; mv both ssh_config
        PATH={top}/bin:$PATH {shlex.quote(sys.executable)} use.py {command}; echo done"""
    assert netlab("2", "1gbit", "--", "sh", "-ec", lines, timeout=120).out.endswith("done\n")
    return (top / "log1").read_text()


def test_our_tunnel_with_a_configuration_from_a_mac(netlab):
    log = use_tunnel(netlab, "IgnoreUnknown UseKeychain\nUseKeychain yes\nCompression yes\n")
    assert "cipher: aes128-gcm@openssh.com MAC: <implicit> compression: none" in log


def test_our_tunnel_takes_no_cipher_that_the_user_has_ruled_out(netlab):
    assert "cipher: aes256-ctr" in use_tunnel(netlab, "Ciphers aes256-ctr,aes128-ctr\n")


def test_the_tunnel_that_we_advise(netlab):
    use_tunnel(netlab, command=tunnel_command("b", 29500, 22))
