"""The choices for Ultralytics. `make test-programs` trains with the real package."""

import json
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from arignote.base.errors import UserError
from arignote.drop_in.frameworks import ultralytics


@pytest.mark.parametrize(
    ("listed", "gpus"),
    [("", [0]), ("1", [1]), ("", [0, 1]), ("0", [0, 1]), ("3,2", [3, 2]), ("2,3", [2])],
)
def test_each_worker_of_a_host_gets_its_own_gpu(monkeypatch, listed, gpus):
    monkeypatch.setenv("LOCAL_WORLD_SIZE", str(len(gpus)))
    for local_rank, gpu in enumerate(gpus):
        monkeypatch.setenv("LOCAL_RANK", str(local_rank))
        assert ultralytics._own_gpu(listed) == torch.device("cuda", gpu)


@pytest.mark.parametrize(
    ("device", "batch", "rect", "line"),
    [
        ("cpu", 16, False, "device=cpu. Give each worker a GPU"),
        ("cuda", -1, False, "batch=-1. .* batch=32"),
        ("cuda", 0.7, False, "batch=0.7"),
        ("cuda", 1, False, "batch=1"),
        ("cuda", 16, True, "rect=True.*Pass rect=False"),
    ],
)
def test_options_for_a_single_worker_are_refused(monkeypatch, device, batch, rect, line):
    def stop(text):
        raise UserError(text)

    monkeypatch.setattr(ultralytics, "stop", stop)
    options = SimpleNamespace(batch=batch, rect=rect)
    with pytest.raises(UserError, match=f"on 2 workers with {line}"):
        ultralytics._check_options(options, torch.device(device), 2)


class Metric(SimpleNamespace):
    pass


@pytest.fixture
def final_metrics(monkeypatch):
    """Return a function that gives worker 1's metrics after the final evaluation."""

    def run(first, second):
        sent = []

        def broadcast(value):
            sent.append(json.dumps(value))
            return json.loads(sent[0])

        monkeypatch.setattr(ultralytics, "broadcast_json", broadcast)
        for rank, metrics in enumerate((first, second)):
            monkeypatch.setattr(ultralytics, "dist", SimpleNamespace(get_rank=lambda r=rank: r))
            validator = SimpleNamespace(metrics=metrics, confusion_matrix=Metric(matrix=None))
            ultralytics._evaluate_for_all(SimpleNamespace(validator=validator), lambda: None)
        return validator.metrics

    return run


@pytest.mark.parametrize(
    "value",
    [
        np.arange(6.0).reshape(2, 3).T,
        np.zeros((0, 10), np.int32),
        np.float64(0.1),
        np.array(True),
        torch.tensor([1.5, 2]),
        {0: "cat", (1, 2): [None, float("inf")]},
        Path("runs/train"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_all_workers_get_the_final_metrics_with_their_types(final_metrics, capsys, value):
    first = Metric(box=Metric(p=value), confusion_matrix=Metric(matrix=value))
    found = final_metrics(first, Metric(box=Metric(p=[])))
    assert repr(found) == repr(first) and not capsys.readouterr().err


def test_a_custom_metric_that_cannot_be_sent_is_named_and_the_others_arrive(final_metrics, capsys):
    first = Metric(top1=0.5, new=Metric(), objects=np.array([None]), callback=print)
    first.itself = first
    found = final_metrics(first, Metric(top1=0, callback=len))
    assert found.top1 == 0.5 and found.callback is len
    names = "metrics.new, metrics.objects, metrics.callback, metrics.itself"
    assert (
        f"only worker 0 has the final value of the validator's {names}" in capsys.readouterr().err
    )
