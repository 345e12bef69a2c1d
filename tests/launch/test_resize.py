"""Requests to resize a run, and how the launcher reacts; no processes are started."""

from __future__ import annotations

import errno
import os
import signal
import threading
import time

import pytest
from limits import WAIT_SECONDS

from arignote.base.errors import ArignoteError, UserError
from arignote.base.failure import FailureReport
from arignote.config.load import resolve
from arignote.launch import resize
from arignote.launch.outcome import Outcome
from arignote.launch.resize import ANSWER, REQUEST, Answer, Request, Resizer, ask
from arignote.launch_common.folder_lock import only_launcher
from arignote.recorder.events import read_events
from arignote.recorder.summary import SUMMARY_FILE, Summary

BEGIN = {"steps": 7, "train_size": 100, "can_change_workers": True}


@pytest.fixture
def running(tmp_path):
    """The folder of a running run."""
    with only_launcher(tmp_path):
        yield tmp_path


def end(folder, status):
    """Write the summary of workers that saved and stopped at step 7."""
    facts = dict.fromkeys(("model", "data", "rule", "exchange", "library"), "x")
    counts = dict.fromkeys(("parameters", "workers", "epochs", "samples", "wire_bytes"), 1)
    rest = {"images_per_second": 1.0, "seconds": {}, "metrics": {}, "weights_sha256": "0"}
    summary = Summary(status=status, steps=7, **facts, **counts, **rest)
    (folder / SUMMARY_FILE).write_text(summary.model_dump_json())


def left(folder):
    return sorted(path.name for path in folder.glob(".resize*"))


class TestAsking:
    def refused(self, folder, error=UserError, timeout_seconds=WAIT_SECONDS):
        with pytest.raises(error) as caught:
            ask(folder, {"workers": 4}, timeout_seconds=timeout_seconds)
        return str(caught.value).replace(str(folder), "RUN"), caught.value.exit_code

    def test_a_run_that_is_not_running(self, tmp_path):
        assert self.refused(tmp_path) == (
            "RUN is not running. To resume it with a different number of workers, run: arignote "
            "train --resume RUN -n 4",
            2,
        )
        with only_launcher(tmp_path):
            pass
        assert self.refused(tmp_path)[1] == 2
        assert left(tmp_path) == []

    def test_a_second_request_is_refused(self, running):
        (running / REQUEST).write_text("{}")
        assert self.refused(running) == (
            "RUN is already being resized. Wait for that resize to finish.",
            2,
        )
        assert left(running) == [REQUEST]

    def test_a_full_disk(self, running, monkeypatch):
        def full(*paths):
            raise OSError(errno.ENOSPC, "No space left on device")

        monkeypatch.setattr(os, "link", full)
        assert self.refused(running) == (
            "cannot write to the run directory RUN: No space left on device",
            2,
        )
        assert left(running) == []

    def test_a_request_that_takes_too_long_is_withdrawn(self, running):
        assert self.refused(running, ArignoteError, timeout_seconds=0.05) == (
            "RUN was not resized within 0.05 s. Check the run's output for details.",
            1,
        )
        assert left(running) == []

    @pytest.mark.parametrize(
        ("status", "message"),
        [
            ("finished", "the run has ended (finished at step 7)"),
            ("stopped", "the run has ended (stopped at step 7)"),
            (None, "the run has ended (see its output for details)"),
        ],
    )
    def test_a_run_that_ends_before_it_answers(self, tmp_path, monkeypatch, status, message):
        if status:
            end(tmp_path, status)
        seen = iter([True, True, False])
        monkeypatch.setattr(resize, "has_launcher", lambda folder: next(seen))
        assert self.refused(tmp_path, ArignoteError) == (
            f"RUN was not resized, because {message}",
            1,
        )
        assert left(tmp_path) == []

    @pytest.fixture
    def answers(self, running, wait_until):
        """Answer whatever is asked."""
        threads = []

        def later(status, message):
            def work():
                wait_until((running / REQUEST).exists, "a request")
                request = resize._read(running / REQUEST, Request)
                other = Answer(id="other", status="resized", message="of another")
                (running / ANSWER).write_text(other.model_dump_json())
                time.sleep(0.15)
                answer = Answer(id=request.id, status=status, message=message)
                resize._write_temporary(running / ANSWER, answer).replace(running / ANSWER)
                (running / REQUEST).unlink()

            threads.append(threading.Thread(target=work, daemon=True))
            threads[0].start()

        yield later
        threads[0].join(WAIT_SECONDS)
        assert left(running) == []

    def test_the_answer_is_returned(self, running, answers):
        answers("resized", "2 -> 4 workers")
        assert (
            ask(running, {"workers": 4}, timeout_seconds=WAIT_SECONDS)
            == f"{running}: 2 -> 4 workers"
        )

    @pytest.mark.parametrize(("status", "code"), [("refused", 2), ("failed", 1)])
    def test_a_failed_request_raises(self, running, answers, status, code):
        answers(status, "no such luck")
        assert self.refused(running, ArignoteError) == ("RUN was not resized: no such luck", code)


class Screen:
    """What the launcher knows of the workers."""

    def __init__(self):
        self.begun, self.lines = dict(BEGIN), []

    def line(self, text, *, error):
        self.lines.append(text)


@pytest.fixture
def screen():
    return Screen()


@pytest.fixture
def make(tmp_path, screen):
    """The `Resizer` of a run with 2 workers."""

    def build(check=lambda settings: None, **launch):
        settings = resolve([("", {"launch": {"workers": 2} | launch})])
        return Resizer(tmp_path, settings, screen, check)

    return build


def request(folder, **launch):
    resize._post(folder, Request(id="mine", launch=launch))


def answer(folder):
    assert left(folder) == [ANSWER]
    found = resize._read(folder / ANSWER, Answer)
    assert found.id == "mine"
    return found.status, found.message


class TestTheLauncher:
    @pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to another user")
    def test_another_users_request_is_refused(self, make, tmp_path):
        resizer = make()
        for take in (resizer.must_stop, resizer.without_saving):
            request(tmp_path, workers=1)
            os.chown(tmp_path / REQUEST, 65534, -1)
            assert not take()
            assert answer(tmp_path) == (
                "refused",
                "only the user who started the run can resize it",
            )

    def test_the_group_cannot_change_a_request(self, tmp_path):
        before = os.umask(0o002)
        try:
            request(tmp_path, workers=4)
        finally:
            os.umask(before)
        assert not (tmp_path / REQUEST).stat().st_mode & 0o022

    def test_resize_up_and_down(self, make, screen, tmp_path):
        resizer = make()
        for before, now, words in [(2, 4, "4 workers"), (4, 1, "1 worker")]:
            request(tmp_path, workers=now)
            assert resizer.must_stop()
            assert not resizer.must_stop()
            end(tmp_path, "stopped")
            assert resizer.goes_on(Outcome(0))
            assert resizer.settings.launch.workers == now
            screen.begun = None
            assert not resizer.must_stop()
            screen.begun = dict(BEGIN)
            assert not resizer.must_stop()
            status, message = answer(tmp_path)
            assert status == "resized"
            assert message.startswith(f"{before} -> {words} at step 7, paused for 0.")
            assert screen.lines[-2:] == [
                f"resize: {before} -> {words} as soon as the current step is saved",
                f"resize: {message}",
            ]
        events = [(e["event"], e["before"], e["workers"]) for e in read_events(tmp_path)]
        assert events == [("resize", 2, 4), ("resize", 4, 1)]

    def test_only_the_hosts_change(self, make, screen, tmp_path):
        resizer = make()
        request(tmp_path, hosts=["a:1", "b:1"])
        assert resizer.must_stop()
        assert screen.lines == [
            "resize: 2 workers on different hosts or devices as soon as the current step is saved"
        ]

    def test_a_request_waits_until_the_workers_train(self, make, screen, tmp_path):
        resizer = make()
        request(tmp_path, workers=3)
        screen.begun = None
        assert not resizer.must_stop()
        assert left(tmp_path) == [REQUEST]

    def no(self, settings):
        raise UserError("there is no MPI")

    @pytest.mark.parametrize(
        ("launch", "begun", "message"),
        [
            (
                {"workers": 2},
                {},
                "the run already has 2 workers, and no other setting would change",
            ),
            (
                {"workers": 3},
                {"can_change_workers": False},
                "the model partitions the data itself, so the number of workers cannot change in "
                "the middle of an epoch. The run continues with 2 workers.",
            ),
            (
                {"workers": 101},
                {},
                "requested 101 workers, but the dataset has only 100 training samples. Use -n 100 "
                "or fewer workers.",
            ),
            ({"workers": 0}, {}, "launch.workers: got 0, input should be greater than or equal"),
            ({"wokers": 3}, {}, "unknown key in [launch] 'wokers': did you mean 'workers'?"),
            (
                {"mpirun": "evil"},
                {},
                "launch.mpirun cannot be changed by a resize. Stop the run and resume it with the "
                "new setting.",
            ),
            ({"workers": 3}, {}, "there is no MPI"),
        ],
    )
    def test_invalid_requests_are_refused(self, make, screen, tmp_path, launch, begun, message):
        resizer = make(self.no)
        screen.begun |= begun
        request(tmp_path, **launch)
        assert not resizer.must_stop()
        status, said = answer(tmp_path)
        assert status == "refused"
        assert said.startswith(message)
        assert screen.lines == [f"resize: refused: {said}"]
        assert resizer.settings.launch.workers == 2

    def test_a_model_with_a_fixed_number_of_workers_may_change_hosts(self, make, screen, tmp_path):
        resizer = make()
        screen.begun["can_change_workers"] = False
        request(tmp_path, hosts=["a:2"])
        assert resizer.must_stop()

    @pytest.mark.parametrize("text", ["", "{", "[]", '{"id": "a", "launch": 3}'])
    def test_an_unreadable_request_is_dropped(self, make, tmp_path, text):
        (tmp_path / REQUEST).write_text(text)
        assert not make().must_stop()
        assert left(tmp_path) == []

    def test_a_full_disk_only_loses_the_answer(self, make, tmp_path, monkeypatch):
        resizer = make()
        request(tmp_path, workers=2)

        def full(path, content):
            raise OSError(errno.ENOSPC, "No space left on device")

        monkeypatch.setattr("arignote.launch.resize._write_temporary", full)
        assert not resizer.must_stop()
        assert left(tmp_path) == []

    @pytest.mark.parametrize(
        ("status", "outcome"),
        [
            ("finished", Outcome(0)),
            ("stopped", Outcome(0, asked_to_stop=signal.SIGTERM)),
            (None, Outcome(1)),
        ],
        ids=["finished", "Ctrl-C", "died"],
    )
    def test_runs_that_end_while_they_save(self, make, tmp_path, status, outcome):
        resizer = make()
        request(tmp_path, workers=3)
        assert resizer.must_stop()
        if status:
            end(tmp_path, status)
        assert not resizer.goes_on(outcome)
        assert resizer.settings.launch.workers == 2

    @pytest.fixture
    def coming(self, make, screen, tmp_path):
        """The new workers start."""
        resizer = make()
        request(tmp_path, workers=3)
        assert resizer.must_stop()
        end(tmp_path, "stopped")
        assert resizer.goes_on(Outcome(0))
        screen.begun = None
        (tmp_path / SUMMARY_FILE).unlink()
        return resizer

    def test_after_a_failed_start_the_old_number_is_restored(self, coming, screen, tmp_path):
        report = FailureReport(
            rank=2, host="a", exit_code=1, message="T ...\nX: no", expected=False
        )
        assert coming.goes_on(Outcome(1, report=report))
        assert coming.settings.launch.workers == 2
        why = "3 workers failed to start: X: no"
        assert screen.lines[1:] == [report.text(), f"resize: {why}. Reverting to 2 workers."]
        screen.begun = dict(BEGIN)
        assert not coming.must_stop()
        status, message = answer(tmp_path)
        assert status == "failed"
        assert message.startswith(f"{why}. The run paused for 0.")
        assert message.endswith("and continues with 2 workers.")
        problems = [event["problem"] for event in read_events(tmp_path)]
        assert problems == ["", why]
        # The next one is a new story.
        request(tmp_path, workers=4)
        assert coming.must_stop()
        end(tmp_path, "stopped")
        assert coming.goes_on(Outcome(0))
        assert read_events(tmp_path)[-1]["problem"] == ""

    def test_a_second_failed_start_ends_the_run(self, coming):
        assert coming.goes_on(Outcome(255))
        assert not coming.goes_on(Outcome(255))

    def test_a_stop_while_they_start(self, coming):
        assert not coming.goes_on(Outcome(-15, asked_to_stop=signal.SIGINT))

    def test_a_worker_that_dies_after_the_first_step_ends_the_run(self, coming, screen, tmp_path):
        # It began to train, and died before anybody looked again.
        screen.begun = dict(BEGIN)
        assert not coming.goes_on(Outcome(137))
        assert answer(tmp_path)[0] == "resized"


def test_files_of_a_killed_launcher_are_removed(tmp_path):
    for name in (REQUEST, ANSWER):
        (tmp_path / name).touch()
    resize.forget_requests(tmp_path)
    assert left(tmp_path) == []
    resize.forget_requests(tmp_path)
