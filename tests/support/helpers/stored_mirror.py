"""What a release leaves in a host's mirror and in the working folder, stored as JSON files.

To store a release's, run this file with a Python that has a clone of that release installed with
`pip install --editable`. The runs use the stand-in for ssh in that clone's tests.
"""

import base64
import hashlib
import json
import os
import platform
import runpy
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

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


def places(site):
    """Return the working folder, and the folder in which a release keeps its mirror on `me@b`."""
    key = hashlib.sha256(ascii([platform.node(), str(site.project), "me@b"]).encode()).hexdigest()
    return {
        "project": site.project,
        "mirror": site.homes / f"b/.cache/arignote/mirrors/{key[:10]}-1",
    }


def restore(site, stem):
    """Put the stored files into the site, with their modes and times."""
    stored = json.loads((RELEASES / f"{stem}.json").read_text())
    for place in stored:
        top = places(site)[place]
        top.mkdir(parents=True, exist_ok=True)
        for name, entry in stored[place].items():
            if "link" in entry:
                (top / name).symlink_to(entry["link"].replace("{top}", str(top)))
                continue
            if "base64" in entry:
                (top / name).write_bytes(base64.b64decode(entry["base64"]))
            elif "text" in entry:
                (top / name).write_text(entry["text"].replace("{top}", str(top)))
            else:
                (top / name).mkdir()
            (top / name).chmod(entry["mode"])
        for name, entry in stored[place].items():
            os.utime(top / name, ns=(entry["mtime_ns"],) * 2, follow_symlinks=False)


def _entry(path, top):
    status = path.lstat()
    entry = {"mtime_ns": status.st_mtime_ns, "mode": status.st_mode & 0o777}
    if path.is_symlink():
        return entry | {"link": str(path.readlink()).replace(str(top), "{top}")}
    if not path.is_file():
        return entry
    try:
        return entry | {"text": path.read_text().replace(str(top), "{top}")}
    except UnicodeDecodeError:
        return entry | {"base64": base64.b64encode(path.read_bytes()).decode()}


def _leave_mirror(site):
    (site.project / "data").mkdir()
    for name in ("data/same", "tool", "edited", "deleted"):
        (site.project / name).write_text("first")
    (site.project / "tool").chmod(0o755)
    (site.project / "link").symlink_to("data/same")
    site.run(SCRIPT, arguments=["whole"])
    # The second of these runs keeps aside what the first has not brought back.
    for name in ("early", "lost"):
        with site.start(SCRIPT, arguments=[name]) as run:
            assert run.stdout.readline() == "written\n"
            run.kill()
        while site.processes():
            time.sleep(0.1)
    assert (places(site)["mirror"] / "record.json").exists()
    return places(site)


def _leave_placeholders(site):
    (site.project / "model").write_text("first")
    with site.start(AWAITING) as run:
        assert run.stdout.readline() == "written\n"
        # As in a power cut, no process may clean up after another one.
        processes = site.processes()
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for process in processes:
                with suppress(ProcessLookupError):
                    os.kill(process.pid, number)
    assert (site.project / "model").is_symlink()
    return {"project": site.project}


def _write(kind, leave, top):
    import arignote

    [conftest] = Path(arignote.__file__).parents[2].glob("tests/**/ssh/conftest.py")
    stored = {
        place: {
            str(one.relative_to(folder)): _entry(one, folder) for one in sorted(folder.rglob("*"))
        }
        for place, folder in leave(runpy.run_path(str(conftest))["Site"](top)).items()
    }
    text = json.dumps(stored, indent=1)
    assert str(top) not in text and sys.prefix not in text
    (RELEASES / f"{kind}-{arignote.__version__}.json").write_text(f"{text}\n")


if __name__ == "__main__":
    for kind, leave in {"mirror": _leave_mirror, "placeholders": _leave_placeholders}.items():
        with TemporaryDirectory() as folder:
            _write(kind, leave, Path(folder).resolve())
