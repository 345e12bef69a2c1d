"""Checkpoints of workers that do not share a folder; each letter is a host with its own disk."""

from __future__ import annotations

import errno
import json
import shutil
from pathlib import Path

import pytest
import torch
from thread_communicator import run_threads, thread_comms

from arignote.base.errors import CheckpointError, UserError
from arignote.engine import checkpoints, transfer
from arignote.engine.checkpoints import CheckpointStore, damage
from arignote.engine.state import newest_state


class Hosts:
    def __init__(self, root):
        self.root, self.said = root, []

    def run(self, hosts, work, **options):
        (self.root / hosts[0]).mkdir(exist_ok=True)

        def on_its_disk(comm):
            folder = self.root / hosts[comm.rank]
            records = {"events": folder / "events"}
            return work(CheckpointStore(folder, comm, keep_last=2, records=records, **options))

        return run_threads(thread_comms(len(hosts), hosts=list(hosts)), on_its_disk)

    def save(self, hosts, step, text=""):
        def work(store):
            rank, weights = store.comm.rank, {"w": torch.arange(1000.0) + step}
            own = [text, step, rank, torch.ones(300 * rank)]
            return store.save(step, weights, {"workers": len(hosts)}, own)

        problems = self.run(hosts, work)
        assert all(problems) or not any(problems)
        return problems[0]

    def load(self, hosts, **options):
        """Return the step and the rank of the state from which each worker goes on."""
        self.said.clear()

        def work(store):
            warn = self.said.append if store.comm.rank == 0 else lambda _: None
            saved = newest_state(store, None, -1, warn)
            step, rank = saved.own_part[1:3]
            assert torch.equal(saved.read_weights()["w"], torch.arange(1000.0) + step)
            return step, rank

        return self.run(hosts, work, **options)

    def path(self, host, step):
        return self.root / host / "checkpoints" / f"step-{step:08d}"

    def steps(self, host):
        """Return the steps on a disk, which must hold sound checkpoints and nothing unfinished."""
        assert not list((self.root / host).rglob(".*"))
        found = sorted((self.root / host).glob("checkpoints/step-*"))
        assert not any(map(damage, found))
        return [int(path.name.removeprefix("step-")) for path in found]


@pytest.fixture
def hosts(tmp_path, monkeypatch):
    monkeypatch.setattr(transfer, "_PIECE_BYTES", 1000)
    return Hosts(tmp_path)


@pytest.mark.parametrize("placement", ["ab", "aabbc", "abab"])
def test_each_disk_gets_whole_checkpoints_and_the_records(hosts, placement):
    for step in (1, 2, 3):
        assert hosts.save(placement, step) == ""
        (hosts.root / "a/events").write_text(f"after {step}")
    for host in set(placement) - {"a"}:
        assert hosts.steps(host) == hosts.steps("a") == [2, 3]
        assert (hosts.root / host / "events").read_text() == "after 2"
    assert hosts.load(placement[::-1]) == [(3, rank) for rank in range(len(placement))]
    assert hosts.said == []


def test_a_shared_folder_is_checked_once_and_nothing_travels(hosts, monkeypatch):
    checked = []
    monkeypatch.setattr(checkpoints, "copy_files", None)
    monkeypatch.setattr(checkpoints, "damage", checked.append)
    for host in "abc":
        (hosts.root / host).symlink_to(hosts.root)
    hosts.save("abc", 1)
    assert hosts.load("abc") == [(1, 0), (1, 1), (1, 2)]
    assert checked == [hosts.path("a", 1)]


def test_hosts_can_be_replaced_one_by_one_without_a_save_in_between(hosts):
    hosts.save("ab", 1)
    (hosts.root / "b/events").write_text("curves")
    assert hosts.load("cb") == [(1, 0), (1, 1)]
    (line,) = hosts.said
    assert line.endswith("is missing or differs on host c, so it was copied from host b")
    assert hosts.load("ddc") == [(1, 0), (1, 1), (1, 0)]
    assert hosts.steps("d") == [1]
    assert (hosts.root / "d/events").read_text() == "curves"


def test_a_host_that_was_away_catches_up_and_may_keep_its_records(hosts):
    hosts.save("ab", 1)
    hosts.save("cb", 2)
    for host in "ab":
        (hosts.root / host / "events").write_text(host)
    assert hosts.load("ab", has_originals=True) == [(2, 0), (2, 1)]
    assert (hosts.root / "a/events").read_text() == "a"


def test_damage_is_repaired_from_another_host_or_else_said(hosts):
    hosts.save("ab", 1)
    hosts.save("ab", 2)
    (hosts.path("b", 2) / "weights.safetensors").write_bytes(b"x")
    assert hosts.load("ab") == [(2, 0), (2, 1)]
    assert hosts.steps("b") == [1, 2]
    (hosts.path("b", 2) / "worker-00000.safetensors").unlink()
    assert hosts.load("cb") == [(1, 0), (1, 1)]
    assert (
        "worker-00000.safetensors is missing on host b. Falling back to an older" in hosts.said[-1]
    )
    shutil.rmtree(hosts.path("b", 1))
    with pytest.raises(CheckpointError, match=r"no valid checkpoint: .* is missing on host b$"):
        hosts.load("db")


def test_the_checkpoints_of_another_training_are_neither_loaded_nor_replaced(hosts):
    hosts.save("ab", 1, "one")
    hosts.save("cd", 9, "another")
    message = "different training runs on hosts a and d. Delete or move"
    with pytest.raises(CheckpointError, match=message):
        hosts.load("ad")
    assert message in hosts.save("ad", 2)
    assert (hosts.steps("a"), hosts.steps("d")) == ([1], [9])


def test_a_disk_that_fills_during_a_copy_leaves_no_part_anywhere(hosts, monkeypatch):
    hosts.save("ac", 1)
    real = Path.open

    def full(path, mode="r", *arguments, **options):
        if mode == "ab" and path.is_relative_to(hosts.root / "b") and path.stat().st_size:
            raise OSError(errno.ENOSPC, "No space left on device")
        return real(path, mode, *arguments, **options)

    monkeypatch.setattr(Path, "open", full)
    assert hosts.save("abc", 2) == "worker 1: [Errno 28] No space left on device"
    with pytest.raises(
        CheckpointError, match=r"on host b, and copying it from host a failed \(wor"
    ):
        hosts.load("abc")
    assert [hosts.steps(host) for host in "abc"] == [[1], [], [1]]


def test_no_disk_changes_if_one_has_no_room_for_the_manifest(hosts, monkeypatch):
    for step in (1, 2):
        hosts.save("abc", step)
    real = Path.write_bytes

    def full(path, content):
        if path.name == "manifest.json" and path.is_relative_to(hosts.root / "b"):
            raise OSError(errno.ENOSPC, "No space left on device")
        return real(path, content)

    monkeypatch.setattr(Path, "write_bytes", full)
    assert hosts.save("abc", 3) == "worker 1: [Errno 28] No space left on device"
    assert [hosts.steps(host) for host in "abc"] == [[1, 2]] * 3


def test_no_disk_gets_ahead_of_that_of_worker_0(hosts, monkeypatch):
    real = checkpoints._rename

    def rename(hidden, final):
        if final.is_relative_to(hosts.root / "a"):
            raise OSError(errno.EIO, "Input/output error")
        real(hidden, final)

    monkeypatch.setattr(checkpoints, "_rename", rename)
    assert "Input/output error" in hosts.save("ab", 1)
    assert hosts.steps("b") == []


@pytest.mark.parametrize("saves_first", [False, True])
def test_a_new_host_gets_the_best_checkpoint_too(hosts, saves_first):
    hosts.save("ab", 1)
    hosts.run("ab", lambda store: store.note_best(1, 0.5, "error"))
    hosts.save("ab", 2)
    # A spare host begins with a checkpoint of what the others have in memory.
    hosts.save("ac" if saves_first else "ab", 3)
    assert hosts.load("ac") == [(3, 0), (3, 1)]
    assert hosts.steps("c") == [1, 3]


def test_copies_of_a_released_run_at_different_steps_are_one_training(hosts):
    hosts.save("ab", 1)
    hosts.save("a", 2)
    for path in hosts.root.rglob("manifest.json"):
        manifest = json.loads(path.read_text())
        del manifest["origin"]
        path.write_text(json.dumps(manifest))
    assert hosts.load("ab") == [(2, 0), (2, 0)]
    assert hosts.save("ab", 3) == ""


SMALL = {"run.data": "synthetic:1x8x8,10,train=64,validation=16", "train.epochs": 3}


def give_worker_1(other, monkeypatch):
    """Let worker 1 of the fixture `train` have the folder `other`."""

    def on_own_disks(run_folder, comm, *, records, **options):
        folder = other if comm.rank else run_folder
        records = {name: folder / name for name in records}
        return CheckpointStore(folder, comm, records=records, **options)

    monkeypatch.setattr("arignote.trainer.worker.CheckpointStore", on_own_disks)


def test_a_run_does_not_begin_if_a_host_cannot_write(train, tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    give_worker_1(tmp_path / "file/runs/x", monkeypatch)
    with pytest.raises(UserError, match=r"is not writable on host b \(.*file: Not a directory"):
        train(2, SMALL, hosts="ab")


def test_a_run_moves_to_another_disk_but_no_older_one_replaces_it(train, tmp_path, monkeypatch):
    settings = SMALL
    straight = train(2, settings, folder="straight")
    with monkeypatch.context() as patch:
        give_worker_1(tmp_path / "other", patch)
        train(2, settings, stop_at=2)
        best = [(tmp_path / run / "checkpoints/best.json").read_text() for run in ("run", "other")]
        assert best[0] == best[1]
        with pytest.raises(
            CheckpointError, match=r"new already contains a run on host .* Resume the run"
        ):
            train(2, settings, folder="new")
    resumed = train(2, settings, folder="other", resume=True)
    assert resumed.sha == straight.sha
    assert [event["epoch"] for event in resumed.events if event["event"] == "epoch"] == [1, 2, 3]
    give_worker_1(tmp_path / "other", monkeypatch)
    message = r"on host b, but only step-00000002 on host a. Resume the run from host b"
    with pytest.raises(CheckpointError, match=message):
        train(2, settings, resume=True, hosts="ab")


def test_a_shared_record_stays_the_file_that_its_writer_has_open(hosts):
    events = hosts.root / "events"
    events.write_text("first")
    before = events.stat().st_ino

    def work(comm):
        files = [{"events": events}, {}]
        return transfer.copy_files(comm, *(files[::-1] if comm.rank else files))

    assert run_threads(thread_comms(2), work) == ["", ""]
    assert events.stat().st_ino == before
    assert list(hosts.root.iterdir()) == [events]
