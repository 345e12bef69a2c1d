"""What is copied, what comes back, and what is never touched."""

import os
import shutil
import zipfile
from pathlib import Path

import pytest

from arignote.base.errors import UserError
from arignote.ssh.files.aside import Aside
from arignote.ssh.files.checkpoints import half_written
from arignote.ssh.files.listing import Entry, Type, changed, walk
from arignote.ssh.files.merge import Changes, Plan, merge
from arignote.ssh.files.mirror import Mirror
from arignote.ssh.files.refusals import check_folder, list_within
from arignote.ssh.files.returning import Arrived, apply


def make(root, files):
    for path, text in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)
    return root


def texts(root):
    files = (one for one in root.rglob("*") if one.is_file())
    return {str(one.relative_to(root)): one.read_text() for one in files}


def at(seconds):
    return Entry(Type.FILE, int(seconds * 1e9))


def test_caches_stay_behind_silently_and_secrets_by_name(tmp_path):
    silent = [".git/HEAD", "a/__pycache__/a.pyc", "any/pyvenv.cfg", "conda/conda-meta/history"]
    secret = [".env", ".env.local", "a/id_ed25519", "server.pem"]
    make(tmp_path, dict.fromkeys([*silent, *secret, "env/maze.py", "a/keys.py"], ""))
    head = "-----BEGIN PRIVATE KEY-----"
    keys = {"lambda": f"{head}\n{'A' * 64}", "a.json": f'{{"key": "{head}\\n{"A" * 64}"}}'}
    make(tmp_path, keys | {"a/keys.py": f"text.startswith('{head}')"})
    (tmp_path / "a/far").symlink_to("../..")
    (tmp_path / "a/near").symlink_to(f"../../{tmp_path.name}/env")
    os.mkfifo(tmp_path / "pipe")
    listing = dict(walk(tmp_path, left_out := {}))
    assert sorted(listing) == ["a", "a/keys.py", "a/near", "env", "env/maze.py"]
    assert listing["a/near"].target == "../env"
    assert sorted(left_out) == sorted([*secret, *keys, "a/far"])


@pytest.mark.parametrize("word", ["{}", "{}/a b", "--out={}/new", "a.py,{}", '{{"a": "{}/x"}}'])
def test_an_absolute_argument_into_the_folder_is_refused(tmp_path, word):
    (root := tmp_path / "my project").mkdir()
    (tmp_path / "link").symlink_to(root)
    for path in (root, tmp_path / "link"):
        with pytest.raises(UserError, match=r"points into this folder.*copy_gb=0"):
            check_folder(root, [word.format(path)], "b")
    check_folder(root, [word.format(f"{root}2"), "a/b", "https://a.example/b", "/"], "b")


def test_a_home_folder_and_a_large_one_are_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "me"))
    for root in (tmp_path, tmp_path / "me"):
        with pytest.raises(UserError, match=r"no home folder.*copy_gb=0"):
            check_folder(root, [], "b")
    make(tmp_path, {"data": "x" * 2000})
    with pytest.raises(UserError, match=r"more than 1e-06 GB.*copy_gb=0"):
        list_within(tmp_path, 1e-6, "b", {})


def test_the_first_disk_wins():
    disks = [Changes({"a": at(1)}), Changes({"a": at(2), "b": at(2)}), Changes({"b": at(3)})]
    assert merge(disks, 0) == Plan({"a": 0, "b": 1}, [("a", 1), ("b", 2)], [])


def test_only_what_was_written_before_a_deletion_counts_as_deleted():
    first = Changes({}, ["old", "old/0"], {"step": 10.0, "old": 5.0})
    # The second host's clock is an hour ahead.
    second = Changes({"step/1": at(3609), "step/new": at(3611)}, ahead_seconds=3600)
    assert merge([first, second], 0) == Plan({"step/new": 1}, [], [])
    assert merge([first, second], 1).deleted == ["step/1", "old/0", "old"]


@pytest.mark.parametrize("edit", ["before the listing", "after the listing"])
@pytest.mark.parametrize("here", [0, 1])
def test_an_edit_of_the_user_is_never_lost(tmp_path, edit, here):
    root = make(tmp_path / "root", dict.fromkeys(["written", "deleted", "untouched"], "old"))
    base, mine = dict(walk(root)), {"written": "edit 1", "deleted": "edit 2", "new": "edit 3"}
    theirs = make(tmp_path / "b", dict.fromkeys(["written", "new", "untouched"], "theirs"))
    make(root, mine if edit.startswith("before") else {})
    disks = [Changes(dict(walk(theirs)), ["deleted"])]
    disks.insert(here, Changes(changed(dict(walk(root)), base)))
    make(root, mine if edit.startswith("after") else {})
    folders = [root if index == here else theirs for index in range(2)]
    arrived = [Arrived(one.name, d.written, one) for one, d in zip(folders, disks, strict=True)]
    apply(merge(disks, here), arrived, here, base, Aside(root / "aside"), may_be_torn=False)
    found = texts(root)
    assert sorted(found.values()) == [*mine.values(), *["theirs"] * 3]
    assert found["untouched"] == "theirs"
    assert here or (found["written"], found["new"]) == ("edit 1", "edit 3")


@pytest.fixture
def mirror(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)
    mirror = Mirror()
    mirror.open("name", "project", "run", None)
    return mirror


def send(mirror, source):
    answer = mirror.prepare(dict(walk(source)))
    for path in answer["files"]:
        shutil.copy2(source / path, path)
    mirror.commit()
    return answer


@pytest.mark.parametrize("then", [{}, {"link/file": "new"}, {"link": "new"}])
@pytest.mark.parametrize("has_come_back", [False, True])
def test_a_mirror_never_deletes_or_writes_through_a_link(tmp_path, mirror, then, has_come_back):
    outside, source = make(tmp_path / "outside", {"file": "sacred"}), tmp_path / "source"
    send(mirror, make(source, {"link/file": "old"}))
    shutil.rmtree("link"), shutil.rmtree(source / "link")
    Path("link").symlink_to(outside)
    if has_come_back:
        mirror.settle(mirror.changes()["written"], [])
    send(mirror, make(source, then))
    assert texts(outside) == {"file": "sacred"} and texts(Path.cwd()) == then


def test_a_folder_that_becomes_a_cache_is_not_deleted(tmp_path, mirror):
    send(mirror, make(tmp_path / "source", {"data/a": "", "b": ""}))
    make(Path.cwd(), {"data/CACHEDIR.TAG": ""}).joinpath("b").unlink()
    assert mirror.changes()["deleted"] == ["b"]


def test_what_a_broken_transfer_has_left_is_not_the_work_of_a_run(tmp_path, mirror):
    source = make(tmp_path / "source", {"a": "one", "b": "two"})
    mirror.prepare(dict(walk(source)))
    Path("a").write_text("o")
    assert not mirror.changes()["written"]
    assert send(mirror, source) == {"files": ["a", "b"], "kept": 0, "aside": ""}
    assert send(mirror, source)["files"] == []


def checkpoint(out, step, state="{}", ranks=(0, 1)):
    folder = make(out / f"checkpoint-{step}", {"trainer_state.json": state})
    for rank in ranks:
        zipfile.ZipFile(folder / f"rng_state_{rank}.pth", "w").close()
    return folder


def test_a_checkpoint_is_half_written_until_it_has_its_state(tmp_path):
    checkpoint(tmp_path, 1, state="")  # Another run is writing this one.
    whole = checkpoint(tmp_path, 9)
    only_model, cut = checkpoint(tmp_path, 8, ranks=()), checkpoint(tmp_path, 10, state="{")
    assert list(half_written([whole, only_model, cut, tmp_path / "checkpoint-2"], 2, 0)) == [cut]


def test_without_a_random_state_it_only_gives_way_to_a_whole_one(tmp_path):
    last = make(checkpoint(tmp_path, 10, ranks=[0]), {"rng_state_1.pth": "PK"})
    assert list(half_written([last], 2, 0)) == [last / "rng_state_1.pth"]
    checkpoint(tmp_path, 9)
    assert list(half_written([last], 2, 0)) == [last]


def test_the_state_of_an_earlier_save_does_not_make_new_weights_whole(tmp_path):
    folder = make(checkpoint(tmp_path, 10), {"model.safetensors": "torn"})
    os.utime(state := folder / "trainer_state.json", (1, 1))
    assert list(half_written([folder], 2, state.stat().st_ctime + 1)) == [folder]
    # Here a callback has added the weights.
    assert not list(half_written([folder], 2, state.stat().st_ctime - 1))


def test_a_folder_that_cannot_be_read_is_not_deleted(tmp_path, mirror, monkeypatch):
    send(mirror, make(tmp_path / "source", {"closed/a": ""}))
    listdir = os.listdir

    def refusing(path):
        if Path(path).name == "closed":
            raise PermissionError
        return listdir(path)

    monkeypatch.setattr(os, "listdir", refusing)
    assert mirror.changes()["deleted"] == []


def test_a_file_that_has_lost_is_sent_even_with_the_size_and_time_of_the_winner(tmp_path, mirror):
    send(mirror, source := make(tmp_path / "source", {"a": ""}))
    for root, text in ((source, "first"), (Path.cwd(), "other")):
        os.utime(make(root, {"log": text}) / "log", (1, 1))
    mirror.settle(mirror.changes()["written"], ["log"])
    assert send(mirror, source)["files"] == ["log"]
