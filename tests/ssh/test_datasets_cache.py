"""Clearing the local `datasets` cache also discards what our runs have cached on remote hosts."""

import os
import shutil

from arignote.ssh.files.datasets_cache import drop_outdated
from arignote.ssh.worker.datasets_ledger import note_rename

CACHE = ".cache/huggingface/datasets"
SCRIPT = f"""
cache, found = Path.home() / {CACHE!r}, []
for name in ("json", "wiki"):
    # As in `datasets`, a result has another name on each host, and is renamed when it is complete.
    if not (table := cache / name / f"default/0.0.0/ab/cache-{{rank}}.arrow").exists():
        write(table.with_name("tmp"), sys.argv[1])
        shutil.move(table.with_name("tmp"), table)
    found.append(table.read_text())
if not (built := cache / "generator/default/0.0.0").exists():
    write(f"{{built}}.incomplete/train.arrow", sys.argv[1])
    shutil.move(f"{{built}}.incomplete", built)
write(str(rank), " ".join([*found, (built / "train.arrow").read_text()]))
"""


def results(site, version, **given):
    site.run(SCRIPT, arguments=[version], **given)
    assert site.files()["0"] == site.files()["1"]
    return site.files()["1"]


def test_remote_results_last_as_long_as_the_local_results(site):
    own = site.homes / "b" / CACHE / "json/default/0.0.0/ab/cache-own.arrow"
    own.parent.mkdir(parents=True), own.write_text("the remote user's")
    local = site.homes / "shared"
    assert results(site, "1") == results(site, "2") == "1 1 1"
    shutil.rmtree(local / CACHE / "json")
    assert results(site, "3") == results(site, "4") == "3 1 1"
    shutil.rmtree(local / ".cache")
    assert results(site, "5") == "5 5 5" and own.exists()


def test_a_cache_that_the_hosts_share_is_left_alone(site):
    site.environment["HOME"] = str(site.homes / "b")
    script = SCRIPT.replace("cache, found", "rank or meet('turn')\ncache, found") + "meet('turn')"
    site.run(script, arguments=["1"])
    (site.homes / "b" / CACHE / "json/default/0.0.0/ab/cache-0.arrow").unlink()
    site.run(script, arguments=["2"])
    assert site.files() == {"0": "2 1 1", "1": "1 1 1"}


def test_the_ledger_of_0_13_0_is_read(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    for folder in ("json/default/0.0.0/ab", "arignote/datasets"):
        (tmp_path / folder).mkdir(parents=True)
    (table := tmp_path / "json/default/0.0.0/ab/cache-ours.arrow").touch()
    os.utime(table, ns=(0, 10**18))
    (tmp_path / "arignote/datasets/from-launcher.jsonl").write_text(f'["{table}", {10**18}, 5]\n')
    drop_outdated("launcher", 7, {"all": 5}, [])
    assert table.exists()
    drop_outdated("launcher", 7, {"all": 6}, [])
    assert not table.exists()


def test_only_our_unchanged_results_are_deleted(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    ((name, setup),) = drop_outdated("launcher", 1, {"all": 0}, []).items()
    monkeypatch.setenv(name, setup)
    (folder := tmp_path / "json/default/0.0.0/ab").mkdir(parents=True)
    for file in ("cache-ours.arrow", "cache-replaced.arrow", "cache-own.arrow", "train.arrow"):
        (folder / file).touch()
        if "own" not in file:
            note_rename(str(folder / file))
    os.utime(folder / "cache-replaced.arrow", (1, 1))
    # A killed worker may leave half a line.
    with (tmp_path / "arignote/datasets/from-launcher.jsonl").open("a") as ledger:
        ledger.write('["/half')
    before = set(folder.iterdir())
    drop_outdated("launcher", 2, {"all": 0}, []), drop_outdated("other", 2, {"all": 2}, [])
    assert set(folder.iterdir()) == before
    drop_outdated("launcher", 3, {"all": 2}, [])
    assert before - set(folder.iterdir()) == {folder / "cache-ours.arrow"}
