"""The hosts of `lab` differ in all that real machines do."""

import json
import shlex
import sys

import pytest
from unlike_hosts import AHEAD_SECONDS, GUEST_HOME, HOME, OTHER_UPTIME, ZONE_SECONDS, typed_on

PYTHON = shlex.quote(sys.executable)
FACTS = f"""
import getpass, json, multiprocessing, os, shutil, socket, subprocess, tempfile, threading, time
from pathlib import Path

def printed(*command):
    return int(subprocess.check_output(command))

mark = Path(tempfile.gettempdir(), f"mark-" + socket.gethostname())
mark.touch()
with open("new", "w") as file:
    times = [time.time(), os.fstat(file.fileno()).st_mtime, os.lstat("new").st_ctime]
times += [mark.stat().st_mtime, printed("date", "+%s"), printed("stat", "-c%Y", "new")]
os.utime("new", (5000, 5000))
subprocess.run(["cp", "-p", "new", "copy"], check=True)
# With a deadline that the kernel takes for its own time, these would outlast the lab.
threading.Event().wait(0.01), multiprocessing.Semaphore(0).acquire(timeout=0.01)
facts = dict(
    user=getpass.getuser(), home=str(Path.home()), is_root=os.getuid() == 0,
    sees_first_home=os.path.exists("{HOME}"), may_add_home=os.access("/home", os.W_OK),
    marks=list(map(str, Path("/tmp").glob("mark-*"))), zone=time.localtime().tm_gmtoff,
    compilers=[name for name in ("cc", "gcc", "g++", "clang") if shutil.which(name)],
    kept_time=os.stat("copy").st_mtime, installed=os.stat({__file__!r}).st_mtime,
)
print("\\n" + json.dumps([facts, times, time.monotonic()]))
"""


IS_FORKED = "import warm_start.stub  # torch\nassert warm_start.stub.is_warm\n"


@pytest.mark.parametrize("is_forked", [False, True], ids=["cold", "forked"])
def test_users_folders_clocks_and_compilers_differ(request, lab, is_forked):
    if is_forked and request.config.getoption("cold"):
        pytest.skip("--cold")
    (lab.top / "facts.py").write_text(IS_FORKED * is_forked + FACTS)
    logins = "", "ssh b", "ssh c", ""
    lines = [f"{login} {PYTHON} $TOP/facts.py | tail -n 1" for login in logins]
    out = lab("\n".join(lines), hosts=3, timeout=AHEAD_SECONDS / 2)
    (_, before, _), b, c, (first, after, uptime) = map(json.loads, out.splitlines())
    assert (first["user"], first["home"], first["marks"]) == ("root", HOME, ["/tmp/mark-h0"])
    assert "cc" in first["compilers"] and first["zone"] != ZONE_SECONDS
    for name, (facts, times, its_uptime), ahead in (
        ("h1", b, AHEAD_SECONDS),
        ("h2", c, -AHEAD_SECONDS),
    ):
        assert facts == {
            **dict.fromkeys(("is_root", "sees_first_home", "may_add_home"), False),
            "user": "guest",
            "home": GUEST_HOME,
            "marks": [f"/tmp/mark-{name}"],
            "zone": ZONE_SECONDS,
            "compilers": [],
            "kept_time": 5000,
            "installed": first["installed"],
        }
        assert all(min(before) <= time - ahead <= max(after) for time in times)
        assert its_uptime > uptime or not OTHER_UPTIME


def test_a_test_can_give_a_compiler_and_the_disks_outlast_a_call(lab):
    lab("ssh b 'cat > /tmp/seven.c' < train.py", "int main(void) { return 7; }")
    assert lab("ssh b 'cc /tmp/seven.c && ./a.out'; echo $?", has_compiler=True).endswith("7\n")


def test_a_guest_who_types_in_a_shared_folder_reads_the_first_hosts_files(lab):
    (lab.top / "weights").write_text("saved by root\n")
    (lab.top / "weights").chmod(0o600)
    typed = f"N=1; cd {lab.top}; {typed_on(1, 'cp weights copy; cat copy; whoami')}"
    assert lab(f"$ON h1 {shlex.quote(typed)}") == "saved by root\nguest\n"
