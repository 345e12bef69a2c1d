"""Record and restore the files that earlier releases leave on the local and remote hosts.

The snapshots are JSON files that cover the working directory and its copy on the remote host (the
mirror). To record a release, run this file with the `src` directory of its clone on PYTHONPATH.
The runs use the fake ssh from that clone's tests. Existing snapshots are not overwritten.
"""

import base64
import hashlib
import json
import os
import platform
import runpy
import shutil
import signal
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil

import arignote

RELEASES = Path(__file__).parents[2] / "formats/releases"
SCRIPT = """
write("log", f"{sys.argv[1]} of {rank}") if sys.argv[1] == "whole" else None
if rank:
    write(f"out/{sys.argv[1]}", "of b"), write("out/model", sys.argv[1])
if rank and sys.argv[1] == "lost":
    write("checkpoint-2/trainer_state.json", "{")
    Path(os.environ["ARIGNOTE_CONTROL"], "saves/2").symlink_to(Path("checkpoint-2").resolve())
if sys.argv[1] != "whole":
    meet(sys.argv[1]), rank or print("written"), time.sleep(100)
"""
AWAITING = """
for name in ("model", "new") if rank else ():
    write(name, "x" * 300_000)
barrier(), rank or print("written"), time.sleep(100)
"""
"""These files are so large that the first host only gets placeholders for them."""
INTERRUPTED = """
step, outside = sys.argv[1], Path(sys.argv[2])
host = "b" if Path.home().name == "b" else "here"
def save(path):
    write(path, f"{Path(path).name} of step {step}".ljust(300_000))
save(f"last/shard-{host}")
if step == "1":
    host == "b" and write(outside / "returned", "returned of step 1")
    sys.exit()
if host == "b":
    save("model"), save("new/only"), save("draft"), os.remove("deleted")
    write("small", "small of step 2"), write("b.log", "b.log of step 2")
else:
    save("fetched"), save("unfetched")
barrier()
Path("fetched").read_text() if host == "b" else os.rename("draft", "best")
barrier()
if host == "b":
    save("late"), save(outside / "results/result"), write(outside / "labels", "labels of step 2")
meet("written"), rank or print("written"), time.sleep(100)
"""
"""Step 1 runs to completion. Step 2 is interrupted while files are being transferred."""
IN_FLIGHT = """
step, outside = sys.argv[1], Path(sys.argv[2])
on_b, homes = Path.home().name == "b", Path(os.environ["HOMES"])
def save(path):
    write(path, f"{Path(path).name} of step {step}".ljust(1_100_000))
if step == "1":
    save(f"last/shard{rank}.pt"), on_b or save("unread.pt")
    on_b and write(outside / "returned", "returned of step 1")
    sys.exit()
on_b and (save("arrived"), os.remove("deleted"))
with open("both", "w") as file:
    meet("opened"), file.write(f"both of {rank}".ljust(1_100_000))
barrier(), meet("arrived"), (homes / "stalled").touch(), save(f"last/shard{rank}.pt")
if on_b:
    save("model"), save("new/only"), save(outside / "results/result")
    (file := open("open", "wb", 0)).write(b"open of step 2")
    mirrors = Path(os.readlink("/proc/self/cwd")).parents[2]
    journals = lambda: "".join(path.read_text() for path in mirrors.glob("*/journal"))
    lines, deadline = ('"closed", "new/only"', '"open", "open"'), time.monotonic() + 280
    if sys.argv[3] != "0.8.0":  # Later releases also keep a journal for the outside directory.
        lines += (f'"closed", "{outside.name}/results/result"',)
    while not ((homes / "at transfer").exists() and all(n in journals() for n in lines)):
        if time.monotonic() > deadline:
            (homes / "stalled").unlink(), sys.exit("the files are not in flight")
        time.sleep(0.01)
meet("written"), rank or print("written"), time.sleep(100)
"""
"""Replaces `INTERRUPTED` from 0.8.0 on, where files are sent immediately unless stalled."""
OUTSIDE = "only here"
WITHOUT_OUTSIDE = f"""
if os.path.exists(os.path.expanduser("~/own-disk")):
    def hiding(look):
        is_hidden = lambda path: "/{OUTSIDE}" in str(path) and "/mirrors/" not in str(path)
        return lambda path, *rest, **more: not is_hidden(path) and look(path, *rest, **more)
    os.path.lexists, os.access = hiding(os.path.lexists), hiding(os.access)
"""
"""`sitecustomize` code that hides the external directory from the remote host."""
STALLED = """
import sys, time
if os.path.exists(os.path.expanduser("~/own-disk")) and "agent import main" in sys.orig_argv[-1]:
    def pread(handle, size, offset, real=os.pread, homes=os.environ["HOMES"]):
        while offset and os.path.exists(f"{homes}/stalled"):
            open(f"{homes}/at transfer", "w").close(), time.sleep(0.01)
        return real(handle, size, offset)
    os.pread = pread
"""
"""`sitecustomize` code that stalls the remote host's file transfers while `stalled` exists."""


def _is_launcher(process, run):
    # The tests of releases up to 0.13.0 never fork the launcher.
    return process.pid == getattr(run, "real_pid", run.pid)


INTERRUPTIONS = {
    "power-cut": ("localhost,me@b", lambda process, run: True),
    "power-cut-b-first": ("me@b,localhost", lambda process, run: True),
    "killed-command": ("localhost,me@b", _is_launcher),
    "lost-host": ("localhost,me@b", lambda process, run: process.environ()["HOME"].endswith("/b")),
}
"""The hosts of a run, and which of its processes are killed."""


def places(site):
    """Return the working directory, an external directory, and their copies on the remote host."""

    def mirror_of(folder, *title):
        words = [platform.node(), str(folder), "me@b", *title]
        key = hashlib.sha256(ascii(words).encode()).hexdigest()
        return site.homes / f"b/.cache/arignote/mirrors/{key[:10]}-1"

    outside = site.project.with_name(OUTSIDE)
    return {
        "project": site.project,
        "mirror": mirror_of(site.project),
        "outside": outside,
        "outside mirror": mirror_of(outside),
        "outside mirror since 0.9.0": mirror_of(outside.parent, f"{OUTSIDE}/"),
    }


def _placeholders(site, place):
    """Map placeholder names to the paths that differ between test environments.

    Each path comes before its parent directories.
    """
    folders, above = places(site), site.project.parent
    paths = {"top": folders[place], **folders, "site": above, "work": f"work/{above.name}"}
    return {f"{{{name}}}": str(path) for name, path in paths.items()}


def _filled(text, placeholders):
    for placeholder, path in placeholders.items():
        text = text.replace(placeholder, path)
    return text


def _portable(text, placeholders):
    for placeholder, path in placeholders.items():
        text = text.replace(path, placeholder)
    return text


def restore(site, stem):
    """Restore a snapshot's files into the test environment, with their modes and timestamps."""
    stored = json.loads((RELEASES / f"{stem}.json").read_text())
    for place in stored:
        top, placeholders = places(site)[place], _placeholders(site, place)
        top.mkdir(parents=True, exist_ok=True)
        entries = {_filled(name, placeholders): entry for name, entry in stored[place].items()}
        for name, entry in entries.items():
            if "link" in entry:
                (top / name).symlink_to(_filled(entry["link"], placeholders))
                continue
            if "base64" in entry:
                (top / name).write_bytes(base64.b64decode(entry["base64"]))
            elif "text" in entry:
                text = _filled(entry["text"], placeholders)
                (top / name).write_text(text + " " * entry.get("spaces", 0))
            else:
                (top / name).mkdir()
            (top / name).chmod(entry["mode"])
        for name, entry in entries.items():
            os.utime(top / name, ns=(entry["mtime_ns"],) * 2, follow_symlinks=False)


def replay(site, clone, interruption, version):
    """Run and interrupt the release in `clone`, so that its files have real inodes and ctimes."""
    top = site.project.with_name("release")
    released = _site_of(clone, top)
    released.project, released.homes = site.project, site.homes
    released.environment |= {name: site.environment[name] for name in ("HOME", "HOMES")}
    _interrupt(released, interruption, version)
    shutil.rmtree(top)
    # The workers of the next run must not mistake these marker files for their own.
    for mark in site.homes.glob("*0-[01]"):
        mark.unlink()


def _site_of(clone, top):
    [conftest] = clone.glob("tests/**/ssh/conftest.py")
    site = runpy.run_path(str(conftest))["Site"](top)
    (top / "modules/arignote").symlink_to(clone / "src/arignote")
    site.customize(WITHOUT_OUTSIDE + STALLED)
    return site


def _entry(path, placeholders):
    status, top = path.lstat(), placeholders["{top}"].encode()
    entry = {"mtime_ns": status.st_mtime_ns, "mode": status.st_mode & 0o777}
    if path.is_symlink():
        return entry | {"link": _portable(str(path.readlink()), placeholders)}
    if not path.is_file():
        return entry
    try:
        whole = _portable(path.read_text(), placeholders)
    except UnicodeDecodeError:
        # The trees hold the placeholders' targets. Their lengths count, but their folder does not.
        content = path.read_bytes().replace(top, b"/".ljust(len(top), b"x"))
        return entry | {"base64": base64.b64encode(content).decode()}
    text = whole.rstrip(" ")
    return entry | {"text": text} | ({} if text == whole else {"spaces": len(whole) - len(text)})


def _kill(processes):
    """Stop all processes before killing them, so that none can clean up, as in a power failure."""
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)


def _leave_mirror(site):
    (site.project / "data").mkdir()
    for name in ("data/same", "tool", "edited", "deleted"):
        (site.project / name).write_text("first")
    (site.project / "tool").chmod(0o755)
    (site.project / "link").symlink_to("data/same")
    site.run(SCRIPT, arguments=["whole"])
    if arignote.__version__ not in ("0.6.0", "0.7.0"):
        log = (site.project / "log").read_text()
        assert log == "whole of 0whole of 1", "worker 0 emptied the log too late: run this again"
    # The second of these runs finds what the first has not brought back.
    for name in ("early", "lost"):
        with site.start(SCRIPT, arguments=[name]) as run:
            assert run.stdout.readline() == "written\n"
            run.kill()
        while site.processes():
            time.sleep(0.1)
    assert not (site.project / "checkpoint-2").exists(), "the kill came too late: run this again"
    assert (places(site)["mirror"] / "record.json").exists()
    return places(site)


def _leave_placeholders(site):
    (site.project / "model").write_text("first")
    with site.start(AWAITING) as run:
        assert run.stdout.readline() == "written\n"
        _kill(site.processes())
    assert (site.project / "model").is_symlink()
    return {"project": site.project}


def _interrupt(site, interruption, version):
    script = INTERRUPTED if version == "0.7.0" else IN_FLIGHT
    hosts, is_killed = INTERRUPTIONS[interruption]
    (outside := places(site)["outside"]).mkdir()
    for path in (
        site.project / "model",
        site.project / "deleted",
        outside / "data",
        outside / "labels",
    ):
        path.write_text(f"{path.name} of the user")
    site.run(script, hosts=hosts, arguments=["1", str(outside)])
    with site.start(script, hosts=hosts, arguments=["2", str(outside), version]) as run:
        assert run.stdout.readline() == "written\n", run.communicate()
        _kill([process for process in site.processes() if is_killed(process, run)])
        (site.homes / "stalled").unlink(missing_ok=True)
        run.communicate()
    while site.processes():
        time.sleep(0.1)
    return places(site)


def _write(kind, leave, top):
    if (file := RELEASES / f"{kind}-{arignote.__version__}.json").exists():
        return
    site, stored = _site_of(Path(arignote.__file__).parents[2], top), {}
    for place, folder in leave(site).items():
        if folder.exists():
            placeholders = _placeholders(site, place)
            stored[place] = {
                _portable(str(path.relative_to(folder)), placeholders): _entry(path, placeholders)
                for path in sorted(folder.rglob("*"))
            }
    text = json.dumps(stored, indent=1)
    assert top.name not in text and sys.prefix not in text
    file.write_text(f"{text}\n")


if __name__ == "__main__":
    sys.path.append(str(Path(__file__).parents[1] / "lean"))  # The fake ssh's file imports from it.
    kinds = {"mirror": _leave_mirror}
    if arignote.__version__ == "0.7.0":
        kinds["placeholders"] = _leave_placeholders
    for name in INTERRUPTIONS:
        kinds[name] = partial(_interrupt, interruption=name, version=arignote.__version__)
    for kind, leave in kinds.items():
        with TemporaryDirectory() as folder:
            _write(kind, leave, Path(folder).resolve())
