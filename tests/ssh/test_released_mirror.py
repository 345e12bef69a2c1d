"""The second promise, for what a release has left in a host's mirror and in `.arignote`."""

import json
import subprocess
from pathlib import Path

import pytest
import stored_mirror

SCRIPT = """
import json
if rank:
    print(json.dumps({str(p): p.read_text() for p in sorted(Path().rglob("*")) if p.is_file()}))
    write("out/model", "today")
meet("read"), write("log", f"today of {rank}")
"""
READS_ALL = """
import json
def texts(folder):
    paths = [path for path in folder.rglob("*") if ".arignote" not in path.parts]
    return {str(p.relative_to(folder)): p.read_text().strip() for p in paths if not p.is_dir()}
write(f"{os.environ['HOMES']}/seen{rank}", json.dumps([texts(Path()), texts(Path(sys.argv[1]))]))
"""
COMMITS = {"0.7.0": "c1ce300e"}
SETTLED = {
    path: f"{Path(path).name} of step 2"
    for path in ("small", "fetched", "unfetched", "last/shard-here")
}
"""What the interrupted run has left whole in the user's folder."""
ONLY_ON_B = {
    path: f"{Path(path).name} of step 2"
    for path in ("last/shard-b", "model", "new/only", "late", "b.log")
}
RENAMED = {"best": "draft of step 2"}
"""Only b has this file too, but its journal has the name from the host that has renamed it."""
DISPLACED = {"model of the user", "deleted of the user", "shard-b of step 1"}
OUTSIDE = {
    "data": "data of the user",
    "labels": "labels of the user",
    "returned": "returned of step 1",
}
OUTSIDE_ON_B = {"result of step 2", "labels of step 2"}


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
        # Release 0.6.0 has not noted whether its writer had finished.
        "out/model": "whole" if version == "0.6.0" else "lost",
        "out/lost": "of b",
        "out/whole": "of b",
    }
    # Only train.py, edited and that model travel, and they go to the same mirror.
    assert list(mirror.parent.iterdir()) == [mirror]
    assert f"copied {3 if version == '0.6.0' else 2} files" in err
    for name, before in unchanged.items():
        now = (work / name).stat()
        assert (now.st_ino, now.st_mode) == (before.st_ino, before.st_mode), name
    files = site.files()
    assert files["aside/checkpoint-2/trainer_state.json"] == "{" and "half written" in err
    assert ("lost" if version == "0.6.0" else "whole") in texts(asides[1]).values()
    assert files["out/model"] == "today"
    for folder, before in zip(asides, earlier, strict=True):
        assert before and before.items() <= texts(folder).items()


@pytest.mark.parametrize("version", ["0.7.0"])
def test_a_run_undoes_the_placeholders_that_a_release_has_left_in_a_power_cut(site, version):
    stored_mirror.restore(site, f"placeholders-{version}")
    for name in ("model", "new"):
        assert (site.project / name).is_symlink() and not (site.project / name).exists()
    site.run("assert Path('model').read_text() == 'first' and not os.path.lexists('new')")
    assert site.files() == {"model": "first"}
    assert not list(site.project.glob(".arignote/awaited-*"))


def go_on(site, interruption):
    """Run again, check what must hold in any case, and return the files that the workers saw."""
    site.customize(stored_mirror.WITHOUT_OUTSIDE)
    hosts, places = stored_mirror.INTERRUPTIONS[interruption][0], stored_mirror.places(site)
    _, err = site.run(READS_ALL, hosts=hosts, arguments=[str(places["outside"])])

    first, second = (json.loads((site.homes / f"seen{rank}").read_text()) for rank in range(2))
    assert first == second
    seen, seen_outside = first
    assert SETTLED.items() <= seen.items() and OUTSIDE.items() <= seen_outside.items()
    assert seen.keys() <= {*SETTLED, *ONLY_ON_B, *RENAMED, "train.py"}
    assert seen.keys() >= {"model", "last/shard-b"}
    assert seen == {path: (site.project / path).read_text().strip() for path in seen}
    assert not [path for path in site.project.rglob("*") if path.is_symlink()]
    assert not list(site.project.glob(".arignote/awaited-*"))
    assert set(places["mirror"].parent.glob("*-[0-9]")) == {
        places["mirror"],
        places["outside mirror"],
    }

    # What stays on b only counts if a line says where it is.
    named = [folder for folder in places["mirror"].parent.glob("*/aside/*") if str(folder) in err]
    folders = site.project, places["outside"], *named
    whole = {text for folder in folders for text in texts(folder).values()}
    assert all(len(text) == 300_000 for text in whole if text.endswith(" "))
    found = set(map(str.strip, whole))
    lost = {*ONLY_ON_B.values(), *DISPLACED, *OUTSIDE_ON_B} - found
    assert not lost, err
    return seen


@pytest.fixture(params=COMMITS)
def release(request):
    return request.param


@pytest.mark.parametrize(
    "interruption", ["power-cut", pytest.param("lost-host", marks=pytest.mark.slow)]
)
def test_no_file_is_lost_if_the_release_itself_has_just_run(site, release, interruption, tmp_path):
    """Unlike stored files, these have the inodes and ctimes that the release has recorded."""
    command = ["git", "archive", COMMITS[release], "src", "tests/ssh/conftest.py"]
    archive = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True)
    if archive.returncode:
        pytest.skip("needs the history of this repository")
    (clone := tmp_path / "clone").mkdir()
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=clone, check=True)
    stored_mirror.replay(site, clone, interruption)
    assert (site.project / "best").is_symlink() == (interruption == "power-cut")
    go_on(site, interruption)


@pytest.mark.parametrize("interruption", stored_mirror.INTERRUPTIONS)
def test_what_a_release_has_left_on_b_is_back_before_the_workers_start(site, release, interruption):
    """Otherwise they would resume from shards of two steps."""
    stored_mirror.restore(site, f"{interruption}-{release}")
    seen = go_on(site, interruption)
    assert (ONLY_ON_B | RENAMED).items() <= seen.items()


def test_what_the_user_has_written_since_the_power_cut_stays(site, release):
    stored_mirror.restore(site, f"power-cut-{release}")
    (site.project / "model").unlink()
    (site.project / "model").write_text("instead of a link")
    (site.project / "b.log").write_text("through a link")
    seen = go_on(site, "power-cut")
    assert seen["model"] == "instead of a link" and "through a link" in seen["b.log"]


def test_what_the_power_cut_has_torn_is_never_shown(site, release):
    stored_mirror.restore(site, f"power-cut-{release}")
    mirror = stored_mirror.places(site)["mirror"]
    (mirror / "journal").write_bytes((mirror / "journal").read_bytes()[:-20])
    for folder in (mirror / "awaited", *site.project.glob(".arignote/awaited-*")):
        (folder / "arriving-7").write_text("torn")
    seen = go_on(site, "power-cut")
    assert "torn" not in seen.values()
