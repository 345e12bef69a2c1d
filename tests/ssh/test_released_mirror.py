"""The second promise, for what a release has left in a host's mirror and in `.arignote`."""

import base64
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
COMMITS = {
    "0.7.0": "c1ce300e",
    "0.8.0": "ea12dc66",
    "0.9.0": "bd396e4a",
    "0.10.0": "64c900c2",
    "0.11.0": "0806e4c4",
    "0.12.0": "8f141868",
}


def versions(releases):
    """Parametrize a test by release. Only the release tests cover the releases in between."""
    oldest, *between, newest = releases
    slow = [pytest.param(version, marks=pytest.mark.slow) for version in between]
    return pytest.mark.parametrize("version", [oldest, *slow, newest])


SINCE_0_8 = versions(list(COMMITS)[1:])
SINCE_0_9 = versions(list(COMMITS)[2:])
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
@versions(["0.6.0", *COMMITS])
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
    # Later releases have already merged the logs, and fetched what their first killed run left.
    is_before_0_8 = version in ("0.6.0", "0.7.0")
    assert seen.pop("train.py").endswith(SCRIPT)
    assert seen.pop("log") == ("whole of 0" if is_before_0_8 else "whole of 0whole of 1")
    assert seen.pop("out/early", None) == (None if is_before_0_8 else "of b")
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
    assert files["aside/checkpoint-2/trainer_state.json"] == "{" and "did not finish writing" in err
    assert {"0.6.0": "lost", "0.7.0": "whole"}.get(version, "early") in texts(asides[1]).values()
    assert files["out/model"] == "today"
    assert [bool(before) for before in earlier] == [is_before_0_8, True]
    for folder, before in zip(asides, earlier, strict=True):
        assert before.items() <= texts(folder).items()


@pytest.mark.parametrize("version", ["0.7.0"])
def test_a_run_undoes_the_placeholders_that_a_release_has_left_in_a_power_cut(site, version):
    stored_mirror.restore(site, f"placeholders-{version}")
    for name in ("model", "new"):
        assert (site.project / name).is_symlink() and not (site.project / name).exists()
    site.run("assert Path('model').read_text() == 'first' and not os.path.lexists('new')")
    assert site.files() == {"model": "first"}
    assert not list(site.project.glob(".arignote/awaited-*"))


def run_again(site, interruption):
    """Return what all workers see in the working folder, and all texts that still exist."""
    site.customize(stored_mirror.WITHOUT_OUTSIDE)
    hosts, places = stored_mirror.INTERRUPTIONS[interruption][0], stored_mirror.places(site)
    _, err = site.run(READS_ALL, hosts=hosts, arguments=[str(places["outside"])])
    print(err)  # noqa: T201

    first, second = (json.loads((site.homes / f"seen{rank}").read_text()) for rank in range(2))
    assert first == second
    seen, seen_outside = first
    assert OUTSIDE.items() <= seen_outside.items()
    assert seen == {path: (site.project / path).read_text().strip() for path in seen}
    assert not [path for path in site.project.rglob("*") if path.is_symlink()]
    assert not [*site.project.glob(".arignote/awaited-*"), *site.project.glob(".arignote/arriv*")]
    # A note that cannot be read would stay.
    assert not list(site.project.glob(".arignote/runs/*"))
    # The outside folder was not copied again. Before 0.9.0, its mirror had another name.
    copies = {path.parents[1] for path in places["mirror"].parent.glob("*/work/*")}
    assert len(copies) == 2 and copies & {places["mirror"], places["outside mirror"]} == {
        places["mirror"]
    }

    # What stays on b only counts if a line says where it is.
    named = [folder for folder in places["mirror"].parent.glob("*/aside/*") if str(folder) in err]
    folders = site.project, places["outside"], *named
    return seen, {text for folder in folders for text in texts(folder).values()}


def go_on(site, interruption):
    """Check what must hold after any run of 0.7.0, and return the files that the workers saw."""
    seen, kept = run_again(site, interruption)
    assert SETTLED.items() <= seen.items()
    assert seen.keys() <= {*SETTLED, *ONLY_ON_B, *RENAMED, "train.py"}
    assert seen.keys() >= {"model", "last/shard-b"}
    assert {len(text) for text in kept if text.endswith(" ")} == {300_000}
    assert {*ONLY_ON_B.values(), *DISPLACED, *OUTSIDE_ON_B} <= set(map(str.strip, kept))
    return seen


def replay(site, version, interruption):
    """Let the release itself run, since stored files lose the inodes and ctimes that it records."""
    command = ["git", "archive", COMMITS[version], "src", "tests/ssh/conftest.py"]
    archive = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True)
    if archive.returncode:
        pytest.skip("needs the history of this repository")
    (clone := site.project.with_name("clone")).mkdir()
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=clone, check=True)
    stored_mirror.replay(site, clone, interruption, version)


def restore(site, version, interruption):
    stored_mirror.restore(site, f"{interruption}-{version}")


@pytest.mark.parametrize(
    "interruption", ["power-cut", pytest.param("lost-host", marks=pytest.mark.slow)]
)
def test_no_file_is_lost_if_the_release_itself_has_just_run(site, interruption):
    replay(site, "0.7.0", interruption)
    assert (site.project / "best").is_symlink() == (interruption == "power-cut")
    go_on(site, interruption)


@pytest.mark.parametrize("interruption", stored_mirror.INTERRUPTIONS)
def test_what_a_release_has_left_on_b_is_back_before_the_workers_start(site, interruption):
    """Otherwise they would resume from shards of two steps."""
    restore(site, "0.7.0", interruption)
    seen = go_on(site, interruption)
    assert (ONLY_ON_B | RENAMED).items() <= seen.items()


def test_what_the_user_has_written_since_the_power_cut_stays(site):
    restore(site, "0.7.0", "power-cut")
    (site.project / "model").unlink()
    (site.project / "model").write_text("instead of a link")
    (site.project / "b.log").write_text("through a link")
    seen = go_on(site, "power-cut")
    assert seen["model"] == "instead of a link" and "through a link" in seen["b.log"]


def test_what_the_power_cut_has_torn_is_never_shown(site):
    restore(site, "0.7.0", "power-cut")
    mirror = stored_mirror.places(site)["mirror"]
    (mirror / "journal").write_bytes((mirror / "journal").read_bytes()[:-20])
    for folder in (mirror / "awaited", *site.project.glob(".arignote/awaited-*")):
        (folder / "arriving-7").write_text("torn")
    seen = go_on(site, "power-cut")
    assert "torn" not in seen.values()


@SINCE_0_8
@pytest.mark.parametrize("interruption", stored_mirror.INTERRUPTIONS)
@pytest.mark.parametrize("leave", [restore, pytest.param(replay, marks=pytest.mark.slow)])
def test_the_files_that_a_release_had_in_flight_arrive(site, version, interruption, leave):
    leave(site, version, interruption)
    assert (site.project / "model").read_text() == "model of the user"
    seen, kept = run_again(site, interruption)
    del seen["train.py"]
    closed = ("arrived", "last/shard0.pt", "last/shard1.pt", "model", "new/only")
    assert seen == {
        **{path: f"{Path(path).name} of step 2" for path in closed},
        "both": "both of 0",
        "unread.pt": "unread.pt of step 1",
    }
    assert {len(text) for text in kept if text.endswith(" ")} == {1_100_000}
    aside = {"both of 1", "open of step 2", "model of the user", "deleted of the user"}
    assert aside <= set(map(str.strip, kept))
    outside = stored_mirror.places(site)["outside"]
    assert "result of step 2" in map(str.strip, texts(outside).values())


@SINCE_0_9
def test_the_note_of_a_release_leads_a_renamed_folder_to_its_mirrors(site, version):
    restore(site, version, "power-cut")
    outside = stored_mirror.places(site)["outside"]
    site.customize(stored_mirror.WITHOUT_OUTSIDE)
    site.project = site.project.rename(site.project.with_name("renamed"))
    site.run("")
    for path in ("last/shard1.pt", "model", "new/only"):
        assert (site.project / path).read_text().strip() == f"{Path(path).name} of step 2"
    assert "result of step 2" in map(str.strip, texts(outside).values())


@SINCE_0_8
def test_a_stale_shard_is_refused_while_its_host_is_absent(site, version):
    restore(site, version, "lost-host")
    _, err = site.run("", hosts="localhost,me@c", code=2)
    assert "last/shard1.pt is from an earlier save than last/shard0.pt" in err


@SINCE_0_8
def test_a_file_stays_aside_if_its_journal_is_torn_or_the_user_has_written_since(site, version):
    restore(site, version, "power-cut")
    journal = stored_mirror.places(site)["mirror"] / "journal"
    journal.write_text(journal.read_text().partition("new/only")[0])
    (site.project / "model").write_text("later")
    seen, kept = run_again(site, "power-cut")
    assert seen["model"] == "later" and "new/only" not in seen
    assert {"model of step 2", "only of step 2"} <= set(map(str.strip, kept))


def test_the_stored_mirrors_name_no_temporary_folder():
    for file in stored_mirror.RELEASES.glob("*.json"):
        for entries in json.loads(file.read_text()).values():
            for name, entry in entries.items():
                content = base64.b64decode(entry.get("base64", ""))
                assert "/tmp/" not in f"{entry} {content}", (file.name, name)
