"""The second promise, for what a release has left in a host's mirror and in `.arignote`."""

import json
import re

import pytest
import stored_mirror

SCRIPT = """
import json
if rank:
    print(json.dumps({str(p): p.read_text() for p in sorted(Path().rglob("*")) if p.is_file()}))
    write("out/model", "today")
meet("read"), write("log", f"today of {rank}")
"""


def texts(folder):
    return {str(one): one.read_text() for one in folder.rglob("*") if one.is_file()}


@pytest.mark.parametrize("program", ["rsync", "tar"])
@pytest.mark.parametrize("version", ["0.6.0", "0.7.0"])
def test_a_run_goes_on_with_the_mirror_of_a_release(site, version, program):
    if not (site.bin / program).exists():
        pytest.skip(f"{program} is not installed")
    (site.bin / ("tar" if program == "rsync" else "rsync")).unlink(missing_ok=True)
    stored_mirror.restore(site, f"mirror-{version}")
    mirror = stored_mirror.places(site)["mirror"]
    work = mirror / "work" / site.project.name
    asides = mirror / "aside", site.project / ".arignote/aside"
    earlier = [texts(folder) for folder in asides]
    unchanged = {name: (work / name).stat() for name in ("data/same", "tool", "out/whole")}
    (site.project / "edited").write_text("later")
    (site.project / "deleted").unlink()

    out, err = site.run(SCRIPT)

    seen = json.loads(out.removeprefix("[worker 1 on me@b] "))
    assert seen.pop("train.py").endswith(SCRIPT) and seen.pop("log") == "whole of 0"
    assert seen == {
        **dict.fromkeys(("data/same", "link", "tool"), "first"),
        "edited": "later",
        "out/model": "whole",
        "out/whole": "of b",
    }
    # Only train.py, edited and out/model travel, and they go to the same mirror.
    assert list(mirror.parent.iterdir()) == [mirror] and "sending 3 files" in err
    for name, before in unchanged.items():
        now = (work / name).stat()
        assert (now.st_ino, now.st_mode) == (before.st_ino, before.st_mode), name
    [kept] = re.findall(r"has not brought back 3 files from me@b; see me@b:(.*)", err)
    assert site.files(site.homes / kept) == {
        "checkpoint-2/trainer_state.json": "{",
        "out/lost": "of b",
        "out/model": "lost",
    }
    assert (site.project / "out/model").read_text() == "today" and "half written" not in err
    for folder, before in zip(asides, earlier, strict=True):
        assert before and before.items() < texts(folder).items()


@pytest.mark.parametrize("version", ["0.7.0"])
def test_a_run_undoes_the_placeholders_that_a_release_has_left_in_a_power_cut(site, version):
    stored_mirror.restore(site, f"placeholders-{version}")
    for name in ("model", "new"):
        assert (site.project / name).is_symlink() and not (site.project / name).exists()
    site.run("assert Path('model').read_text() == 'first' and not os.path.lexists('new')")
    assert site.files() == {"model": "first"}
    assert not list(site.project.glob(".arignote/awaited-*"))
