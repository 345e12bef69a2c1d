"""The tunnels that we open or advise, with a real ssh and sshd."""

import shlex
import sys

from arignote.comm.connect_mode import tunnel_command

USE = """
import socket, subprocess, sys, time
from pathlib import Path
import psutil
from arignote.ssh.connection import AgentConnection
from arignote.ssh.tunnels import Forward, Tunnel

def until(what, condition):
    deadline = time.monotonic() + 280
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
    close = Tunnel(AgentConnection("b", None), [Forward("-L", 29500, 22)]).close
until("a command runs", commands)
# A forwarded connection would get the option too.
until("sshd ends Nagle's algorithm", lambda: "setting TCP_NODELAY" in Path("log1").read_text())
assert socket.create_connection(("127.0.0.1", 29500), 30).recv(7) == b"SSH-2.0"
close()
until("the command ends", lambda: not commands())
"""


def use_tunnel(lab, config="", command=""):
    """Return the log of b's sshd."""
    (lab.top / "config").write_text(config)
    lines = f"""cd $TOP; cat config ssh_config > both; mv both ssh_config
        {shlex.quote(sys.executable)} "$OLDPWD/train.py" {command} || exit"""
    lab(lines, USE, sshd=f"-E {lab.top}/log$N -o LogLevel=DEBUG2")
    return (lab.top / "log1").read_text()


def test_our_tunnel_with_a_configuration_from_a_mac(lab):
    log = use_tunnel(lab, "IgnoreUnknown UseKeychain\nUseKeychain yes\nCompression yes\n")
    assert "cipher: aes128-gcm@openssh.com MAC: <implicit> compression: none" in log


def test_our_tunnel_takes_no_cipher_that_the_user_has_ruled_out(lab):
    assert "cipher: aes256-ctr" in use_tunnel(lab, "Ciphers aes256-ctr,aes128-ctr\n")


def test_the_tunnel_that_we_advise(lab):
    use_tunnel(lab, command=tunnel_command("b", 29500, 22))
