"""Checkpoints: kept, pruned, damaged, refused, on a full disk."""

from __future__ import annotations

import errno
import json
import os
import re
from pathlib import Path
from typing import Any

import pytest
from thread_communicator import Hub

from arignote.base.errors import CheckpointError, LostWorkerError, RunFolderError
from arignote.engine.checkpoints import CheckpointStore

SMALL = {
    "run.model": "digits-mlp",
    "run.data": "synthetic:1x8x8,10,train=64,validation=16",
    "train.batch_size": 16,
    "train.epochs": 3,
}


def names(folder: Path) -> list[str]:
    return sorted(p.name for p in (folder / "checkpoints").iterdir() if p.name.startswith("step-"))


def test_keep_last_and_best(train: Any, tmp_path: Path) -> None:
    train(1, SMALL | {"checkpoint.every_steps": 3, "checkpoint.keep_last": 2})
    best = json.loads((tmp_path / "run/checkpoints/best.json").read_text())
    assert set(names(tmp_path / "run")) == {"step-00000009", "step-00000012", best["name"]}


@pytest.mark.parametrize("number", ["error", "loss"])
def test_the_model_chooses_the_metric_of_the_best_checkpoint(
    train: Any, tmp_path: Path, number: str
) -> None:
    (tmp_path / "mine.py").write_text(
        "from arignote.models.digits import DigitsMLP\n"
        f"class Mine(DigitsMLP):\n    best_by = {number!r}\n"
    )
    ran = train(1, SMALL | {"run.model": f"{tmp_path}/mine.py:Mine"})
    best = json.loads((tmp_path / "run/checkpoints/best.json").read_text())
    assert best["value"] == min(e[number] for e in ran.events if e["event"] == "validation")


def test_the_end_is_saved_even_without_epoch_checkpoints(train: Any, tmp_path: Path) -> None:
    train(1, SMALL | {"checkpoint.every_epochs": 0})
    # The end is always saved.
    assert names(tmp_path / "run") == ["step-00000012"]


def test_checkpoints_every_few_steps(train: Any, tmp_path: Path) -> None:
    result = train(2, SMALL | {"checkpoint.every_steps": 2, "checkpoint.every_epochs": 0})
    assert [e["step"] for e in result.events if e["event"] == "checkpoint"] == [2, 4, 6]


@pytest.mark.parametrize("what", ["cut", "flipped", "missing", "manifest"])
def test_a_damaged_checkpoint_is_reported_and_an_older_one_used(
    train: Any, tmp_path: Path, what: str, caplog: pytest.LogCaptureFixture
) -> None:
    straight = train(2, SMALL, folder="straight")
    train(2, SMALL, folder="run", stop_at=5)
    newest = tmp_path / "run/checkpoints/step-00000005"
    file = newest / "worker-00001.safetensors"
    if what == "cut":
        file.write_bytes(file.read_bytes()[:-9])
    if what == "flipped":
        content = bytearray(file.read_bytes())
        content[len(content) // 2] ^= 1
        file.write_bytes(bytes(content))
    if what == "missing":
        file.unlink()
    if what == "manifest":
        (newest / "manifest.json").write_text("{")
    resumed = train(2, SMALL, folder="run", resume=True)
    assert resumed.sha == straight.sha
    (warning,) = [e["message"] for e in resumed.events if e["event"] == "warning"]
    assert "checkpoint step-00000005 is corrupted" in warning
    assert "Falling back to an older checkpoint" in warning
    assert warning in caplog.text
    (event,) = [e for e in resumed.events if e["event"] == "resume"]
    assert event["checkpoint"] == "step-00000004"


def test_resuming_without_an_undamaged_checkpoint_fails(train: Any, tmp_path: Path) -> None:
    with pytest.raises(
        CheckpointError, match="no checkpoint to resume from, because the run never"
    ):
        train(1, SMALL, resume=True)
    train(1, SMALL, stop_at=1)
    (tmp_path / "run/checkpoints/step-00000001/weights.safetensors").unlink()
    with pytest.raises(
        CheckpointError, match=r"step-00000001 is corrupted: weights\.safetensors is"
    ):
        train(1, SMALL, resume=True)


def test_a_checkpoint_of_another_model_is_refused(train: Any) -> None:
    train(1, SMALL, stop_at=1)
    with pytest.raises(
        CheckpointError, match=r"a different model \(digits-mlp\): 0\.bias is missing in the check"
    ):
        train(1, SMALL | {"run.model": "digits-cnn"}, resume=True)


def test_a_checkpoint_with_other_shapes_is_refused(train: Any) -> None:
    train(1, SMALL, stop_at=1)
    other = SMALL | {"run.data": "synthetic:1x9x9,10,train=64,validation=16"}
    with pytest.raises(
        CheckpointError, match=r"1\.weight is \(128, 64\) in the checkpoint but \(128, 81\)"
    ):
        train(1, other, resume=True)


def test_a_full_disk_gives_a_warning_and_training_continues(
    train: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    straight = train(2, SMALL, folder="straight")
    real, calls = os.fsync, []

    def full(handle: int) -> None:
        path = str(Path(f"/proc/self/fd/{handle}").readlink())
        if ".saving-step-00000004" in path:
            calls.append(path)
            raise OSError(errno.ENOSPC, "No space left on device")
        real(handle)

    monkeypatch.setattr(os, "fsync", full)
    result = train(2, SMALL, folder="run")
    assert calls
    assert result.summary["status"] == "finished"
    assert result.sha == straight.sha
    assert re.search(
        r"checkpoint for step 4 was NOT SAVED \(worker [01]: \[Errno 28\] No space", caplog.text
    )
    assert names(tmp_path / "run") == ["step-00000002", "step-00000006"]
    left = [p.name for p in (tmp_path / "run/checkpoints").iterdir() if p.name.startswith(".sav")]
    assert left == []


def test_damaged_checkpoints_do_not_replace_undamaged_ones(train: Any, tmp_path: Path) -> None:
    keep = SMALL | {"checkpoint.keep_last": 1, "checkpoint.keep_best": False}
    train(1, SMALL | {"checkpoint.every_steps": 1}, folder="run", stop_at=7)
    (tmp_path / "run/checkpoints/step-00000007/weights.safetensors").write_bytes(b"x")
    train(1, keep | {"train.steps": 7, "train.epochs": 3}, resume=True)
    # And the best so far, which was noted before.
    assert names(tmp_path / "run") == ["step-00000004", "step-00000007"]
    straight = train(1, SMALL, folder="straight")
    assert train(1, keep, resume=True).sha == straight.sha


@pytest.mark.parametrize("content", ["{", "[]", '{"name": 3}', ""])
def test_a_damaged_record_of_the_best_checkpoint_is_ignored(
    train: Any, tmp_path: Path, content: str
) -> None:
    train(1, SMALL, folder="run", stop_at=5)
    (tmp_path / "run/checkpoints/best.json").write_text(content)
    assert train(1, SMALL, resume=True).summary["status"] == "finished"
    assert json.loads((tmp_path / "run/checkpoints/best.json").read_text())["name"]


def test_the_last_checkpoint_can_be_the_best(train: Any, tmp_path: Path) -> None:
    train(1, SMALL | {"checkpoint.every_epochs": 0})
    best = json.loads((tmp_path / "run/checkpoints/best.json").read_text())
    assert best["name"] == "step-00000012"


def test_the_folder_changes_only_when_all_workers_are_ready(
    train: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = tmp_path / "run"
    train(2, SMALL, stop_at=5)
    (run / "config.toml").write_text("old")
    (run / ".config-next.toml").write_text("new")
    before = (run / "summary.json").read_bytes()
    load = CheckpointStore.load

    def missing(self: CheckpointStore, name: str, part: str) -> Any:
        if part == "worker-00001.safetensors":
            raise CheckpointError("worker 1 does not see its file")
        return load(self, name, part)

    with monkeypatch.context() as patch:
        patch.setattr(CheckpointStore, "load", missing)
        patch.setattr("thread_communicator.Hub.wait_for", soon(Hub.wait_for))
        with pytest.raises((CheckpointError, LostWorkerError)):
            train(2, SMALL, resume=True)
    assert (run / "config.toml").read_text() == "old"
    assert (run / "summary.json").read_bytes() == before
    train(2, SMALL, resume=True)
    assert (run / "config.toml").read_text() == "new"
    assert not (run / ".config-next.toml").exists()


def soon(wait_for: Any) -> Any:
    """The same with a short deadline."""
    return lambda hub, condition, lost, _: wait_for(hub, condition, lost, 1.0)


def test_the_summary_says_if_the_last_checkpoint_failed(train: Any, tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    (tmp_path / "run/checkpoints").touch()
    assert "File exists" in train(1, SMALL).summary["not_saved"]
    assert train(1, SMALL, folder="other").summary["not_saved"] == ""


def test_a_run_continues_if_the_best_checkpoint_cannot_be_marked(
    train: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(CheckpointStore, "note_best", full)
    assert train(1, SMALL).summary["status"] == "finished"
    assert "not mark step 4 as the best checkpoint so far: [Errno 28] No space" in caplog.text


def test_a_deleted_run_folder_ends_the_run_and_does_not_reappear(
    train: Any, tmp_path: Path
) -> None:
    (tmp_path / "mine.py").write_text(
        "import shutil\nfrom arignote.models.digits import DigitsMLP\n"
        "class Mine(DigitsMLP):\n    def loss(self, batch):\n"
        f"        shutil.rmtree({str(tmp_path / 'run')!r}, ignore_errors=True)\n"
        "        return super().loss(batch)\n"
    )
    with pytest.raises(RunFolderError, match=r"run no longer exists, so step 4 cannot be saved"):
        train(1, SMALL | {"run.model": f"{tmp_path}/mine.py:Mine"})
    assert not (tmp_path / "run").exists()
