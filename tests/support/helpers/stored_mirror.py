"""What a release leaves in a host's mirror and in the working folder, stored as one JSON file.

To store a release's, run this file with a Python that has a clone of that release installed with
`pip install --editable`. The runs use the stand-in for ssh in that clone's tests.
"""

import hashlib
import json
import os
import platform
import runpy
import sys
import time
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


def places(site):
    """Return the working folder, and the folder in which 0.6.0 keeps its mirror on `me@b`."""
    key = hashlib.sha256(ascii([platform.node(), str(site.project), "me@b"]).encode()).hexdigest()
    return {
        "project": site.project,
        "mirror": site.homes / f"b/.cache/arignote/mirrors/{key[:10]}-1",
    }


def restore(site, version):
    """Put the stored files into the site, with their modes and times."""
    stored = json.loads((RELEASES / f"mirror-{version}.json").read_text())
    for place, top in places(site).items():
        top.mkdir(parents=True, exist_ok=True)
        for name, entry in stored[place].items():
            if "link" in entry:
                (top / name).symlink_to(entry["link"].replace("{top}", str(top)))
                continue
            (top / name).write_text(entry["text"]) if "text" in entry else (top / name).mkdir()
            (top / name).chmod(entry["mode"])
        for name, entry in stored[place].items():
            os.utime(top / name, ns=(entry["mtime_ns"],) * 2, follow_symlinks=False)


def _entry(path, top):
    status = path.lstat()
    entry = {"mtime_ns": status.st_mtime_ns, "mode": status.st_mode & 0o777}
    if path.is_symlink():
        return entry | {"link": str(path.readlink()).replace(str(top), "{top}")}
    return entry | ({"text": path.read_text()} if path.is_file() else {})


def _write(top):
    import arignote

    [conftest] = Path(arignote.__file__).parents[2].glob("tests/**/ssh/conftest.py")
    site = runpy.run_path(str(conftest))["Site"](top)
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
    stored = {
        place: {
            str(one.relative_to(folder)): _entry(one, folder) for one in sorted(folder.rglob("*"))
        }
        for place, folder in places(site).items()
    }
    text = json.dumps(stored, indent=1)
    assert str(top) not in text and sys.prefix not in text and "record.json" in stored["mirror"]
    (RELEASES / f"mirror-{arignote.__version__}.json").write_text(f"{text}\n")


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        _write(Path(folder).resolve())
