"""--log: the scalars of a run in TensorBoard, Weights & Biases and MLflow."""

from __future__ import annotations

import pytest
from made_run import events, write_run

from arignote.base.errors import UserError
from arignote.recorder import loggers
from arignote.recorder.events import EventTail, append_event
from arignote.recorder.loggers import logged, require_package


def log(name, folder):
    with logged(name, folder, EventTail(folder)):
        pass


def test_tensorboard(tmp_path, capsys):
    # Step 16 is repeated after a failure, with another loss.
    again = {"event": "step", "time": 40, "step": 16, "loss": 5.0, "learning_rate": 0.1}
    made = [*events()[:-1], again | {"images_per_second": 32.0}]
    folder = write_run(tmp_path / "run", made)
    log("tensorboard", folder)
    assert capsys.readouterr().err == ""
    accumulators = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    read = accumulators.EventAccumulator(str(folder / "tensorboard"))
    read.Reload()
    found = {tag: read.Scalars(tag) for tag in read.Tags()["scalars"]}
    assert [point.value for point in found["validation/accuracy"]] == pytest.approx([0.9])
    assert found["seconds/calc"][0].value == 2.0
    assert {"train/epoch_loss", "train/learning_rate", "train/samples_per_second"} <= {*found}
    losses = {point.step: point.value for point in found["train/loss"]}
    assert losses == pytest.approx({step: 1 / step for step in range(1, 16)} | {7: 100, 16: 5})


def test_weights_and_biases(tmp_path, capsys, monkeypatch):
    pytest.importorskip("wandb")
    monkeypatch.setenv("WANDB_MODE", "offline")
    # It sets this one itself, and it must be gone after the test.
    monkeypatch.setenv("WANDB_SERVICE", "")
    monkeypatch.delenv("WANDB_SERVICE")
    folder = write_run(tmp_path / "run", events())
    log("wandb", folder)
    assert "ended" not in capsys.readouterr().err
    [file] = folder.glob("wandb/offline-run-*/run-*.wandb")
    assert b"validation/accuracy" in file.read_bytes()
    # A resumed run has the same id.
    log("wandb", folder)
    assert {one.name for one in folder.glob("wandb/offline-run-*/run-*.wandb")} == {file.name}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of SQLAlchemy, about MLflow's tables
def test_mlflow(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("MLFLOW_DISABLE_TELEMETRY", "true")
    mlflow = pytest.importorskip("mlflow")
    # Without a URI, it takes its default store in the current folder.
    monkeypatch.delenv("MLFLOW_TRACKING_URI", raising=False)
    monkeypatch.chdir(tmp_path)
    folder = write_run(tmp_path / "run", events()[:-1])
    log("mlflow", folder)
    [run] = mlflow.search_runs(output_format="list")
    assert run.info.status == "FAILED"
    # A resumed run goes on in the same run of MLflow.
    append_event(folder, "end", status="finished")
    log("mlflow", folder)
    assert "arignote:" not in capsys.readouterr().err
    [run] = mlflow.search_runs(output_format="list")
    assert run.info.status == "FINISHED"
    assert len(mlflow.MlflowClient().get_metric_history(run.info.run_id, "train/loss")) == 60


@pytest.mark.parametrize("status", ["finished", "stopped", "failed", None])
def test_a_logger_outlives_failed_calls_and_learns_how_the_run_ended(
    tmp_path, capsys, monkeypatch, status
):
    seen = []

    class Flaky:
        def __init__(self, run_folder, begin):
            pass

        def write(self, step, time, values):
            if step in (2, 3):
                raise ConnectionError("no\nanswer")
            seen.append(step)

        def close(self, status):
            seen.append(status)

    monkeypatch.setitem(loggers.LOGGERS, "wandb", Flaky)
    *made, end = events()
    log("wandb", write_run(tmp_path / "run", [*made, end | {"status": status}] if status else made))
    assert (seen[:2], seen[-2:]) == ([1, 4], [30, status or "failed"])
    assert capsys.readouterr().err.splitlines() == [
        "arignote: failed to send some metrics to wandb, but logging will continue: no answer",
        "arignote: 6 metric values could not be sent to wandb, but they are still available "
        "in events.jsonl",
    ]


def test_a_logger_that_fails_does_not_end_the_run(tmp_path, capsys, monkeypatch):
    def fails(run_folder, begin):
        raise ValueError("no\nkey")

    monkeypatch.setitem(loggers.LOGGERS, "wandb", fails)
    log("wandb", write_run(tmp_path / "run", events()))
    assert capsys.readouterr().err == (
        "arignote: logging to wandb stopped because of an error, but training continues: no key\n"
    )


def test_a_missing_package(monkeypatch):
    monkeypatch.setattr(loggers, "find_spec", lambda name: None)
    with pytest.raises(
        UserError, match=r"requires the mlflow package. Install it with `pip install mlflow"
    ):
        require_package("mlflow")
    require_package("none")
