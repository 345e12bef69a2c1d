"""A run's folder: what is written or kept, its lock, and which model files are trusted."""

from __future__ import annotations

import errno
import fcntl
from contextlib import nullcontext

import pytest

from arignote.base.errors import UserError
from arignote.config.load import NEXT_CONFIG_FILE, read_config, read_file, resolve, to_stored_toml
from arignote.config.settings import Settings
from arignote.formats import FORMAT
from arignote.launch.run_folder import make_run_folder, refuse_foreign_code, restored_unless_begun
from arignote.launch_common.folder_lock import claim_folder, has_launcher, only_launcher
from arignote.recorder.events import append_event, read_events


def settings(**sections):
    return resolve([("", sections)])


def test_a_new_folder_holds_the_settings(tmp_path):
    made = settings(run={"model": "digits-mlp"}, train={"epochs": 3})
    folder = tmp_path / "deep" / "run"
    make_run_folder(folder, made, resume=False)
    assert resolve([("", read_file(folder / "config.toml"))]) == made


def test_an_existing_run_is_not_overwritten(tmp_path):
    make_run_folder(tmp_path, settings(train={"epochs": 3}), resume=False)
    begin = '{"event": "begin", "time": 0}\n'
    (tmp_path / "events.jsonl").write_text(begin)
    before = (tmp_path / "config.toml").read_bytes()
    with pytest.raises(UserError) as caught:
        make_run_folder(tmp_path, Settings(), resume=False)
    assert str(caught.value) == (
        f"{tmp_path} already contains a run. Choose a different --out directory, or delete the "
        "directory (that run saved no checkpoint)."
    )
    assert (tmp_path / "config.toml").read_bytes() == before


START, BEGIN, STEP = (f'{{"event": "{kind}"}}\n' for kind in ("start", "begin", "step"))


@pytest.mark.parametrize("killed", [False, True], ids=["failed", "killed"])
def test_a_start_that_never_began_to_train_leaves_no_trace(tmp_path, killed):
    events = tmp_path / "events.jsonl"
    make_run_folder(tmp_path, settings(train={"epochs": 3}), resume=False)
    (tmp_path / NEXT_CONFIG_FILE).unlink()
    events.write_text(START + BEGIN + STEP)
    (tmp_path / "summary.json").write_text("{}")
    before = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    with nullcontext() if killed else restored_unless_begun(tmp_path):
        make_run_folder(tmp_path, Settings(), resume=True)
        events.write_text(START + BEGIN + STEP + START + '{"event": "placement"}\n')
    if killed:
        with restored_unless_begun(tmp_path):
            pass
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == before


@pytest.mark.parametrize("before", [None, START + BEGIN + START, START + BEGIN + '{"event": "st'])
def test_a_failed_resume_leaves_earlier_events_and_no_lock(tmp_path, before):
    if before is not None:
        (tmp_path / "events.jsonl").write_text(before)
    with only_launcher(tmp_path), restored_unless_begun(tmp_path):
        make_run_folder(tmp_path, Settings(), resume=True)
        append_event(tmp_path, "start")
        assert read_events(tmp_path)[-1]["format"] == FORMAT
    assert [path.read_text() for path in tmp_path.iterdir()] == ([before] if before else [])


def test_workers_that_began_keep_their_events(tmp_path):
    with restored_unless_begun(tmp_path):
        make_run_folder(tmp_path, Settings(), resume=True)
        (tmp_path / "events.jsonl").write_text(START)
        # As the first worker does when all are ready.
        (tmp_path / NEXT_CONFIG_FILE).replace(tmp_path / "config.toml")
    assert (tmp_path / "events.jsonl").read_text() == START


def test_a_truncated_config_is_refused(tmp_path):
    made = settings(run={"model": "digits-mlp"}, train={"epochs": 12}, recorder={"verbose": True})
    text = to_stored_toml(made)
    for length in range(len(text)):
        (tmp_path / "config.toml").write_text(text[:length])
        try:
            layer = read_config(tmp_path)
        except UserError as error:
            assert "is not valid TOML" in str(error) or "is truncated: its last setting" in str(
                error
            )
        else:
            assert resolve([("", layer)]) == made


def test_a_run_that_failed_before_its_first_step_is_overwritten(tmp_path):
    make_run_folder(tmp_path, settings(train={"epochs": 3}), resume=False)
    (tmp_path / "events.jsonl").write_text('{"event": "start", "time": 0}\n')
    make_run_folder(tmp_path, Settings(), resume=False)
    assert not (tmp_path / "events.jsonl").exists()


def test_a_file_in_place_of_the_folder(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(
        UserError, match=r"cannot write to the run directory .*file: Not a directory"
    ):
        make_run_folder(tmp_path / "file", Settings(), resume=False)
    with pytest.raises(
        UserError, match=r"cannot write to the run directory .*run: Not a directory"
    ):
        make_run_folder(tmp_path / "file" / "run", Settings(), resume=False)


def test_one_launcher_at_a_time(tmp_path):
    message = r"is in use by another arignote process"
    with (
        only_launcher(tmp_path),
        pytest.raises(UserError, match=message),
        only_launcher(tmp_path),
    ):
        pass
    with only_launcher(tmp_path):
        pass


def test_whether_there_is_one(tmp_path):
    assert not has_launcher(tmp_path)
    with only_launcher(tmp_path):
        assert has_launcher(tmp_path)
    assert not has_launcher(tmp_path)


def test_a_file_system_without_locks(tmp_path, monkeypatch):
    def refuse(file, operation):
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", refuse)
    with only_launcher(tmp_path), only_launcher(tmp_path):
        assert has_launcher(tmp_path)


NET = "class Net:\n    pass\n"


@pytest.fixture
def project(tmp_path, monkeypatch):
    """A user's current folder, with a run and model files inside and outside of it."""
    here = tmp_path / "project"
    for name in ("net.py", "nets/net.py", "runs/a/net.py", "runs/a/__init__.py", "../net.py"):
        (here / name).parent.mkdir(parents=True, exist_ok=True)
        (here / name).write_text(NET)
    (here / "link.py").symlink_to(tmp_path / "net.py")
    (here / "runs/a/link.py").symlink_to(here / "net.py")
    monkeypatch.chdir(here)
    return here


@pytest.mark.parametrize(
    "model",
    ["digits-mlp", "net.py:Net", "nets/net.py:Net", "nets.net:Net", "click.core:Command"],
)
def test_models_that_are_trusted(project, model):
    refuse_foreign_code(project / "runs/a", {"run.model": model})


@pytest.mark.parametrize(
    ("model", "why"),
    [
        ("runs/a/net.py:Net", "inside the run directory"),
        ("nets/../runs/a/net.py:Net", "inside the run directory"),
        ("runs.a.net:Net", "inside the run directory"),
        # Its package is the run's.
        ("runs.a.link:Net", "inside the run directory"),
        ("../net.py:Net", "outside the current directory"),
        ("link.py:Net", "outside the current directory"),
    ],
)
def test_models_that_may_be_somebody_elses(project, model, why):
    with pytest.raises(
        UserError, match=f"{why} and may contain someone else's code. Review the file, then"
    ):
        refuse_foreign_code(project / "runs/a", {"run.model": model})


def test_runs_that_start_in_the_same_second_get_different_folders(tmp_path):
    claimed = [claim_folder(tmp_path / "runs/net-1200") for _ in range(3)]
    assert [folder.name for folder in claimed] == ["net-1200", "net-1200-2", "net-1200-3"]
    assert all(folder.is_dir() for folder in claimed)
