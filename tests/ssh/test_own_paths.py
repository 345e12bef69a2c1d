"""A host uses the outside path that it has itself, unless `--copy` or an output says otherwise."""

import os

import pytest

from arignote.ssh.files.fingerprint import Fingerprint

SHARES = """
results = Path(sys.argv[2] if sys.argv[2:] else "~/results").expanduser()
write(results / f"of{rank}", str(rank)), barrier()
assert (results / f"of{1 - rank}").read_text() == str(1 - rank)
"""


def make(root, files):
    for path, text in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)
        os.utime(root / path, (1, 1))
    return root


def test_a_different_version_of_an_argument_stops_the_run_and_both_options_work(site, homes):
    for host in ("shared", "b"):
        make(site.homes / host, {"pets/a.jpg": "same", "pets/train/labels": host[0]})
    script = "print(rank, Path(sys.argv[1], 'train/labels').expanduser().read_text())"
    out, err = site.run(script, arguments=["~/pets"], code=2)
    assert "me@b has a different version of ~/pets (train/labels has different contents)" in err
    assert "--copy ~/pets" in err and "--no-copy ~/pets" in err and not out
    for kept in ("~/pets", "~/pets/train", "~/pets/train/labels"):
        assert "1 b" in site.run(script, f"--no-copy={kept}", arguments=["~/pets"])[0]
    assert "1 s" in site.run(script, "--copy=~/pets", arguments=["~/pets"])[0]


@pytest.mark.parametrize("state", ["equal", "empty", "missing", "only on b"])
def test_copy_shares_a_folder_whatever_it_has(site, homes, state):
    for host in {"equal": ("shared", "b"), "only on b": ("b",)}.get(state, ()):
        make(site.homes / host, {"results/old": "same"})
    for host in ("shared", "b") if state == "empty" else ():
        (site.homes / host / "results").mkdir()
    _, err = site.run(SHARES, "--copy=~/results")
    assert {"of0", "of1"} <= site.files(site.homes / "shared/results").keys()
    assert ("--copy ~/results does not exist yet" in err) == (state in ("missing", "only on b"))
    assert ("has its own files in" in err) == (state == "only on b")
    assert not list((site.homes / "b").glob("results/of*"))


def test_equal_files_above_the_limit_serve_instead_of_a_copy(site, homes):
    for host in ("shared", "b"):
        make(site.homes / host, {"data/large": "x" * 200_000})
    script = "assert '/mirrors/' not in os.path.realpath(Path.home() / 'data')"
    site.run(script, "--copy=~/data", "--set=launch.copy_gb=0.0001")


@pytest.mark.parametrize("here", [True, False], ids=["on both", "on b"])
@pytest.mark.parametrize(("option", "is_shared"), [("--output_dir", True), ("--data", False)])
def test_an_empty_folder_for_output_counts_as_missing(site, homes, here, option, is_shared):
    for host in ("b", "shared")[: 1 + here]:
        (site.homes / host / "results").mkdir()
    script = SHARES if is_shared else "assert '/mirrors/' not in sys.argv[2]"
    site.run(script, arguments=[option, "~/results"])


@pytest.mark.parametrize("kept", ["~/data", "~/data/own"])
def test_no_copy_keeps_an_argument_or_a_part_of_it_off_the_host(site, homes, kept):
    make(site.homes / "shared", {"data/own/a": "PRIVATE", "data/b": "1"})
    (site.project / "link").symlink_to(site.homes / "shared/data/own")
    _, err = site.run("", f"--no-copy={kept}", arguments=["~/data"])
    assert b"PRIVATE" not in site.traces_on() and "is missing" not in err
    assert ("~/data to me@b" in err) == (kept != "~/data")


def test_an_identical_checkpoint_is_not_uploaded(site, homes):
    for host in ("shared", "b"):
        make(site.homes / host, {"model/weights": "same"})
    site.run("assert '/mirrors/' not in sys.argv[2]", arguments=["--checkpoint", "~/model"])


def test_the_link_of_another_run_is_no_folder_of_the_host(site, homes):
    make(
        site.homes, {"shared/corpus/a": "text", "b/.cache/arignote/mirrors/other/corpus/a": "text"}
    )
    make(site.homes, {"shared/parts/a": "text"}), (site.homes / "b/parts").mkdir()
    other = site.homes / "b/.cache/arignote/mirrors/other/corpus"
    (site.homes / "b/corpus").symlink_to(other), (site.homes / "b/parts/a").symlink_to(other / "a")
    script = "assert not rank or all('/work/' in word for word in sys.argv[1:])"
    site.run(script, arguments=["~/corpus", "~/parts"])


@pytest.fixture
def reads(tmp_path, monkeypatch):
    """The sizes of all pieces that are read."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    sizes, pread = [], os.pread
    monkeypatch.setattr(os, "pread", lambda *a: sizes.append(len(data := pread(*a))) or data)
    return sizes


def contents(folder, gb):
    fingerprint = Fingerprint([str(folder)], gb)
    while not fingerprint.listed().amount.is_whole:
        pass
    return fingerprint.contents()


def test_a_file_is_only_read_again_after_a_change(tmp_path, reads):
    data = make(tmp_path / "data", {"a": "1" * 10, "b": "2" * 100, "c/d": "3" * 1000})
    first = contents(data, 1)
    assert sum(reads) == 1110 and contents(data, 1) == first and sum(reads) == 1110
    (data / "a").unlink(), make(data, {"a": "4" * 10})
    second = contents(data, 1)
    assert sum(reads) == 1120 and [key for key in first if first[key] != second[key]] == ["0/"]


@pytest.mark.parametrize("damage", ["", "[1", "[1]", '{"0/": 7}', '{"0/": {"stat": 1}}'])
def test_damaged_hashes_are_made_anew(tmp_path, reads, damage):
    first = contents(data := make(tmp_path / "data", {"a": "1"}), 1)
    (file,) = tmp_path.glob("cache/arignote/hashes/*")
    file.write_text(damage)
    assert contents(data, 1) == first


@pytest.mark.parametrize("changed", [{"labels": "1"}, {"shard": "y" * 90_000}])
def test_above_the_limit_small_files_and_parts_of_large_ones_are_read(tmp_path, reads, changed):
    files = {"labels": "0", "shard": "x" * 90_000, "other": "x" * 70_000}
    first = contents(make(tmp_path / "here", files), 1e-5)
    assert 0 < sum(reads) <= 10_000 and contents(make(tmp_path / "equal", files), 1e-5) == first
    assert contents(make(tmp_path / "there", files | changed), 1e-5) != first


def test_of_too_many_files_those_with_rare_suffixes_are_read(tmp_path, reads, monkeypatch):
    monkeypatch.setattr("arignote.ssh.files.fingerprint.FILES_PER_GB", 5)
    contents(make(tmp_path / "data", {f"{n}.jpg": "image" for n in range(9)} | {"a.csv": "0"}), 1)
    assert reads == [1]


@pytest.fixture
def many(site, homes):
    """Make a dataset that takes several rounds to list, and return it for each host."""
    site.customize("""
from arignote.ssh.files import fingerprint
fingerprint.FILES_PER_GB, fingerprint.COUNT_SECONDS = 1, 0
""")
    files = {f"{number}/a": "same" for number in range(8)}
    return [make(site.homes / host / "pets", files) for host in ("shared", "b")]


def test_a_dataset_that_is_slow_to_list_is_compared_in_full(site, many):
    _, err = site.run("", arguments=["~/pets"])
    assert "comparing ~/pets with the version on me@b (3 files so far)" in err
    assert "add --no-copy ~/pets." in err
    for folder in many[1].iterdir():
        make(folder, {"a": "stale"})
    assert "me@b has a different version of ~/pets" in site.run("", arguments=["~/pets"], code=2)[1]
    assert "comparing" not in site.run("", "--no-copy=~/pets", arguments=["~/pets"])[1]


def test_the_first_files_show_whether_the_hosts_share_a_dataset(tmp_path, reads, monkeypatch):
    monkeypatch.setattr("arignote.ssh.files.fingerprint.FILES_PER_GB", 2)
    files = {f"{number}/a": "" for number in range(8)}
    paths = [str(make(tmp_path / name, files)) for name in ("here", "there")]
    ours, shared, copy = (Fingerprint([paths[index]], 1).listed() for index in (0, 0, 1))
    assert not ours.amount.is_whole and ours.identity == shared.identity != copy.identity


def test_the_remote_part_of_an_earlier_result_needs_no_warning_until_it_is_outdated(site, homes):
    site.run("write(Path.home() / f'results/part{rank}', 'old')")
    assert "has its own files" not in site.run("", "--copy=~/results")[1]
    make(site.homes / "shared", {"results/part1": "new"})
    assert "has its own files" in site.run("", "--copy=~/results")[1]


def test_equal_first_files_do_not_hide_a_later_edit_on_a_cloned_disk(site, many):
    site.customize("""
from arignote.ssh.files import fingerprint
fingerprint.FILES_PER_GB, fingerprint.COUNT_SECONDS = 1, 0
listed = fingerprint.Fingerprint.listed
def cloned(self):
    found = listed(self)
    return found if found.amount.is_whole else found._replace(identity="cloned")
fingerprint.Fingerprint.listed = cloned
""")
    # Files with a rare extension are hashed, which takes several rounds too.
    make(many[0], {"7/labels.csv": "new"}), make(many[1], {"7/labels.csv": "old"})
    assert "labels.csv has different contents" in site.run("", arguments=["~/pets"], code=2)[1]
