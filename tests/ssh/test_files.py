"""What is copied, what comes back, and what is never touched."""

import fcntl
import os
import shutil
import time
import zipfile

import pytest

from arignote.base.errors import UserError
from arignote.ssh.disk.journal import UNKNOWN, Journal
from arignote.ssh.disk.listing import entry_at, stays_inside
from arignote.ssh.disk.privacy import why_kept_local
from arignote.ssh.disk.staging import digest_at
from arignote.ssh.disk.tree import Scan, digest, unpacked
from arignote.ssh.files import caches
from arignote.ssh.files.checkpoints import half_written
from arignote.ssh.files.mirror import Mirror
from arignote.ssh.files.mirror_store import open_mirror, prune
from arignote.ssh.files.refusals import check_folder, list_within


def make(root, files):
    for path, text in files.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)
    return root


def texts(root):
    files = (one for one in root.rglob("*") if one.is_file())
    return {str(one.relative_to(root)): one.read_text() for one in files}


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
    make(tmp_path, {".env.example": ""})
    found = dict((scan := Scan(tmp_path, is_filtered=True)).folders())
    listing = unpacked(found, found)
    with_keys = [path for path, entry in listing.items() if why_kept_local(tmp_path, path, entry)]
    assert sorted(with_keys) == sorted(keys)
    copied = [".env.example", "a", "a/keys.py", "a/near", "env", "env/maze.py"]
    assert sorted(listing.keys() - keys) == copied and listing["a/near"].target == "../env"
    assert sorted(scan.left_out) == sorted([*secret, "a/far"])


def test_a_link_stays_inside_only_if_no_other_link_can_lead_it_out():
    assert stays_inside("a/link", "../b/c") and stays_inside("link", ".")
    assert not any(
        stays_inside("a/link", one) for one in ("../..", "/a", "self/../b", "../b/../..")
    )


def test_a_home_folder_and_a_large_one_are_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "me"))
    for root in (tmp_path, tmp_path / "me"):
        with pytest.raises(UserError, match=r"home directories are never copied.*copy_gb=0"):
            check_folder(root, "b")
    make(tmp_path, {"data": "x" * 2000})
    with pytest.raises(UserError, match=r"more than 1e-06 GB.*copy_gb=0"):
        list_within(Scan(tmp_path, is_filtered=True), 1e-6, "b")


@pytest.fixture
def mirror(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return open_mirror("name", "project", "run", None)[1]


def prepare(mirror, source):
    """Return the mirror's answer, with the folders that it has asked for."""
    found, scanned = dict(Scan(source, is_filtered=True).folders()), mirror.scan()
    differing = mirror.compare({folder: digest(packed) for folder, packed in found.items()})
    folders = {one: found[one] for one in differing if one in found}
    outdated = caches.outdated(source, scanned.cache_paths, scanned.idle_seconds)
    return mirror.prepare(folders, outdated, [])._asdict() | {"asked": set(folders)}


def send(mirror, source):
    answer = prepare(mirror, source)
    answer["files"] += [p for p, old in answer["doubtful"].items() if old != digest_at(source / p)]
    for path in answer["files"]:
        shutil.copy2(source / path, mirror.work / path)
    mirror.commit([])
    return answer


def test_only_the_folders_that_have_changed_are_listed_to_the_mirror(tmp_path, mirror):
    source = make(tmp_path / "source", {f"data/{n}/{m}": "" for n in "abc" for m in "xy"})
    assert len(send(mirror, source)["asked"]) == 5
    assert send(mirror, source)["asked"] == set()
    make(source, {"data/a/x": "edited here"})
    (mirror.work / "data/b/y").unlink()
    answer = send(mirror, source)
    assert answer["files"] == ["data/a/x", "data/b/y"] and "data/c/" not in answer["asked"]
    assert texts(mirror.work) == texts(source) and send(mirror, source)["asked"] == set()


@pytest.mark.parametrize("then", [{}, {"link/file": "new"}, {"link": "new"}])
@pytest.mark.parametrize("has_come_back", [False, True])
def test_a_mirror_never_deletes_or_writes_through_a_link(tmp_path, mirror, then, has_come_back):
    outside, source = make(tmp_path / "outside", {"file": "sacred"}), tmp_path / "source"
    send(mirror, make(source, {"link/file": "old"}))
    shutil.rmtree(mirror.work / "link"), shutil.rmtree(source / "link")
    (mirror.work / "link").symlink_to(outside)
    if has_come_back:
        journal, entry = Journal(mirror.journal), entry_at(mirror.work, "link")
        journal.add("synced", "link", entry, entry), journal.save()
    send(mirror, make(source, then))
    assert texts(outside) == {"file": "sacred"} and texts(mirror.work) == then


def test_what_a_broken_transfer_has_left_is_not_the_work_of_a_run(tmp_path, mirror):
    prepare(mirror, source := make(tmp_path / "source", {"a": "one", "b": "two"}))
    (mirror.work / "a").write_text("o")
    answer = send(mirror, source)
    assert (answer["files"], answer["kept"]) == (["a", "b"], 0)
    assert send(mirror, source)["files"] == []


def test_the_newest_file_by_ctime_is_the_same_one(tmp_path, mirror):
    def newest(root):
        patterns = "out/step_*", "runs/*", "runs/*/model"
        return [max(root.glob(one), key=os.path.getctime).relative_to(root) for one in patterns]

    source = tmp_path / "source"
    for step in (800, 900, 1000):
        make(source, {f"out/step_{step}": "", f"runs/{step}/model": ""}), time.sleep(0.02)
    send(mirror, make(source, {f"data/{number}": "" for number in range(300)}))
    assert newest(mirror.work) == newest(source)
    # Nothing needs to be sent for such a change.
    (source / "out/step_900").chmod((source / "out/step_900").stat().st_mode)
    assert send(mirror, source)["files"] == [] and newest(mirror.work) == newest(source)


def test_a_cache_loses_what_the_user_has_deleted_or_rebuilt(tmp_path, mirror):
    cached = dict.fromkeys([".cache/kept", ".cache/a/deleted", ".cache/rebuilt", "b/.cache/x"], "")
    send(mirror, source := make(tmp_path / "source", cached))
    make(mirror.work, cached), time.sleep(0.02), mirror.note_use(), time.sleep(0.02)
    shutil.rmtree(source / ".cache/a"), shutil.rmtree(source / "b/.cache")
    send(mirror, make(source, {".cache/rebuilt": "new"}))
    assert list(texts(mirror.work)) == [".cache/kept"]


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


def test_a_file_that_has_lost_is_sent_even_with_the_size_and_time_of_the_winner(tmp_path, mirror):
    send(mirror, source := make(tmp_path / "source", {"a": ""}))
    for root, text in ((source, "first"), (mirror.work, "other")):
        os.utime(make(root, {"log": text}) / "log", (1, 1))
    journal = Journal(mirror.journal)
    journal.add("synced", "log", entry_at(mirror.work, "log"), UNKNOWN), journal.save()
    assert send(mirror, source)["files"] == ["log"]


def test_only_old_mirrors_without_an_only_copy_are_pruned(tmp_path):
    source, mirrors = make(tmp_path / "source", {"a": ""}), tmp_path / "mirrors"
    extras = {"result": "work/p/new", "beside": "work/out/a", "loser": "held/1/own/a"}
    extras |= {"old": "aside/1/a", "recent": "lock", "locked": "lock", "damaged": "record.json"}
    for name, extra in extras.items():
        send(Mirror(make(mirrors / name, {"lock": ""}), "p", "run"), source)
        make(mirrors / name, {extra: ""})
        used_at = time.time() - (29 if name == "recent" else 31) * 86400
        os.utime(mirrors / name / "record.json", (used_at, used_at))
    with (mirrors / "locked/lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        prune(mirrors)
    assert [name for name in extras if not (mirrors / name / "work/p/a").exists()] == ["old"]
    assert (mirrors / "old/aside/1/a").exists()


@pytest.mark.parametrize(
    ("name", "temporary"),
    [("a", ".a.x7Qk2Z"), (".hidden", ".hidden.x7Qk2Z"), ("n" * 255, f".{'n' * 247}.x7Qk2Z")],
    ids=["plain", "hidden", "long"],
)
def test_a_temporary_file_of_rsync_is_no_result(tmp_path, name, temporary):
    source = make(tmp_path / "source", {f"data/{name}": "whole"})
    prepare(Mirror(root := make(tmp_path / "mirror", {"lock": ""}), "p", "first"), source)
    make(root / "work/p", {f"data/{temporary}": "wh", "data/.other.x7Qk2Z": "a program's"})
    mirror = Mirror(root, "p", "second")
    mirror.scan()
    assert list(mirror.leftovers()) == ["data/.other.x7Qk2Z"]
    assert send(mirror, source)["kept"] == 1
    assert [path.name for path in (mirror.work / "data").iterdir()] == [name]
