"""Make emulated hosts differ as real machines do, using mounts in each host's namespace.

Each host has a private /tmp and /home, stored as `tmpN` and `diskN` in the test's directory. On h0,
root works in `HOME`. The other hosts have the unprivileged user `GUEST`, a different time zone and
uptime, a skewed clock, and no compiler. They can read this Python installation, this repository and
the test's directory.
"""

import ctypes
import json
import os
import pwd
import re
import shlex
import shutil
import struct
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[3]
HOME, GUEST, GUEST_HOME = "/home/first-user", "guest", "/home/guest"
GUEST_ID = min(set(range(2000, 3000)) - {user.pw_uid for user in pwd.getpwall()})
AHEAD_SECONDS = 433
"""The default clock skew: h1 is ahead by this many seconds, and h2 is behind by as many."""
ZONE_SECONDS = -(9 * 3600 + 1800)
OTHER_UPTIME = (
    "unshare --time --monotonic $((N * 90000))" if Path("/proc/self/ns/time").exists() else ""
)
"""A command prefix that gives host $N a different monotonic clock."""
_COMPILERS = r"(.*-)?(cc|c\+\+|c[89]9|gcc|g\+\+|clang|clang\+\+|nvcc)(-[\d.]+)?"
_SEARCH_PATHS = "PYTHONPATH", "LD_LIBRARY_PATH", "LD_PRELOAD"
_MS_BIND, _MS_REC = 0x1000, 0x4000


def command(top, environment, *, installed=(), has_compiler=False, ahead_seconds=AHEAD_SECONDS):
    """Return the shell command that root runs once to set up emulated host $N.

    Args:
        top: the test's folder.
        environment: the variables on h0. Other hosts only have what its search paths name.
        installed: more paths that all hosts have, even below /tmp or a closed folder.
    """
    top.chmod(0o755)
    searched = ":".join(environment.get(name, "") for name in _SEARCH_PATHS)
    # The clone's own folder may be closed.
    everywhere = [top, *ROOT.iterdir(), *_parts_of_python(), *installed, *searched.split(":")]
    named = [path for value in environment.values() for path in value.split(":")]
    plan = {
        "top": str(top),
        "everywhere": _existing(everywhere),
        "on_first": _existing(named),
        "programs": _existing(f"{environment['PATH']}:{os.defpath}:{sys.prefix}/bin".split(":")),
        "compiler": shutil.which("cc"),
        "has_compiler": has_compiler,
        "ahead_seconds": ahead_seconds,
    }
    (top / "hosts.json").write_text(json.dumps(plan))
    return f"{shlex.join([sys.executable, '-ISB', __file__, str(top / 'hosts.json')])} $N"


def typed_on(number, lines):
    """Return a command for root that runs `lines` as a host's user in a shared directory."""
    # On a real shared disk both users have one id, and safetensors lets only the owner read a file.
    reads_all = "--inh-caps=+dac_read_search --ambient-caps=+dac_read_search"
    guest = f"setpriv --reuid={GUEST} --regid={GUEST} --clear-groups {reads_all} env USER={GUEST}"
    user = f"{OTHER_UPTIME} {guest} HOME={GUEST_HOME}" if number else f"env HOME={HOME}"
    return f"chmod 777 .; umask 0; unset TMPDIR; {user} sh -c {shlex.quote(lines)}"


def _parts_of_python():
    yield from (sys.prefix, sys.base_prefix, *sys.path)
    program = Path(sys.executable)
    while program.is_symlink():
        program = program.parent / program.readlink()
        yield program.parents[1]


def _existing(paths):
    found = [path for path in map(Path, paths) if path.is_absolute() and os.access(path, os.F_OK)]
    both = {form(path) for path in found for form in (os.path.normpath, os.path.realpath)}
    return sorted(both - {"/", "/tmp", "/var/tmp", "/home", str(ROOT)})


def _mount(source, target, kind="", options=""):
    flags = ctypes.c_ulong(0 if kind else _MS_BIND | _MS_REC)
    names = map(os.fsencode, (source, target, kind))
    if ctypes.CDLL(None, use_errno=True).mount(*names, flags, options.encode()):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(target))


def _cover(folder, mode="755"):
    _mount("tmpfs", folder, "tmpfs", f"mode={mode}")


def _new_folder():
    folder = Path(tempfile.mkdtemp(dir="/run"))
    folder.chmod(0o755)
    return folder


def _overlay(folder, files):
    """Mount an overlay on `folder` that adds `files` and hides the names that map to None."""
    layer = _new_folder()
    for name, content in files.items():
        if content is None:
            subprocess.run(["mknod", layer / name, "c", "0", "0"], check=True)
        else:
            (layer / name).write_bytes(content)
    _mount("overlay", folder, "overlay", f"lowerdir={layer}:{folder}")


def _give_to_guest(folder):
    subprocess.run(["chown", "-hR", f"{GUEST_ID}:{GUEST_ID}", folder], check=True)


def _mount_own_disks(top, number, kept):
    """Mount a private /tmp and /home for a host, keeping the paths in `kept` accessible."""
    disk, temporary = top / f"disk{number}", top / f"tmp{number}"
    for folder in (disk, temporary):
        folder.mkdir(exist_ok=True)
    temporary.chmod(0o1777)
    sources = {Path(path): Path(path) for path in kept} | {
        Path(GUEST_HOME if number else HOME): disk
    }
    handles = {path: os.open(source, os.O_PATH) for path, source in sources.items()}
    _mount(temporary, "/tmp")
    _cover("/var/tmp", "1777")
    _cover("/home")
    for path, handle in sorted(handles.items()):
        for parent in reversed(path.parents):
            if number and parent.exists() and not parent.stat().st_mode & 1:
                _cover(parent)
        source, target = Path(f"/proc/self/fd/{handle}"), path.resolve()
        if not (target.exists() and target.samefile(source)):
            target.parent.mkdir(parents=True, exist_ok=True)
            target.mkdir(exist_ok=True) if source.is_dir() else target.touch()
            _mount(source, target)


def _build_clock(compiler, seconds):
    library, source = _new_folder() / "wrong_clock.so", Path(__file__).with_name("wrong_clock.c")
    options = "-shared", "-fPIC", f"-DAHEAD=({seconds})"
    subprocess.run([compiler, *options, source, "-o", library], check=True)
    return library


def _change_settings(clock):
    def with_guest(name, fields):
        return f"{GUEST}:*:{GUEST_ID}:{fields}\n".encode() + Path("/etc", name).read_bytes()

    # This is the format of RFC 8536, with one kind of time and no transitions.
    zone = struct.pack(">4s16x6llBB4s", b"TZif", 0, 0, 0, 0, 1, 4, ZONE_SECONDS, 0, 0, b"FAR")
    files = {
        "passwd": with_guest("passwd", f"{GUEST_ID}::{GUEST_HOME}:/bin/bash"),
        "group": with_guest("group", ""),
        # An overlay does not show what netlab has mounted below it.
        "hosts": Path("/etc/hosts").read_bytes(),
        "localtime": zone,
        "ld.so.preload": os.fsencode(clock),
    }
    _overlay("/etc", files)


def _hide_compilers(folders):
    for folder in {Path(folder).resolve() for folder in folders}:
        if names := [path.name for path in folder.glob("*") if re.fullmatch(_COMPILERS, path.name)]:
            _overlay(folder, dict.fromkeys(names))


def _copy_compiled_loops():
    """Give the guest user a writable copy of Numba's cache, since a read-only cache is ignored."""
    for cache in {index.parent for index in ROOT.glob("src/**/*.nbi")}:
        # Other tests may be writing to it.
        subprocess.run(["cp", "-aT", cache, copy := _new_folder()], check=False)
        _give_to_guest(copy)
        _mount(copy, cache)


def _set_up(number, plan):
    top = Path(plan["top"])
    os.umask(0o022)
    _cover("/run")
    # netlab's own ssh and MPI's files lie beside what it has mounted as /etc/hosts.
    labs = [path.parent for path in Path("/tmp").glob("arignote-netlab-*/hosts") if _is_ours(path)]
    if number == 0:
        _mount_own_disks(top, 0, _existing([*plan["everywhere"], *plan["on_first"], *labs]))
        return
    clock = _build_clock(plan["compiler"], plan["ahead_seconds"] * (1 if number % 2 else -1))
    _mount_own_disks(top, number, _existing([*plan["everywhere"], *labs]))
    for name in ("disk0", "tmp0"):
        _cover(top / name)
    _give_to_guest(GUEST_HOME)
    _copy_compiled_loops()
    if not plan["has_compiler"]:
        _hide_compilers(plan["programs"])
    _change_settings(clock)


def _is_ours(hosts):
    try:
        return hosts.samefile("/etc/hosts")
    except FileNotFoundError:
        return False


if __name__ == "__main__":
    _set_up(int(sys.argv[2]), json.loads(Path(sys.argv[1]).read_text()))
