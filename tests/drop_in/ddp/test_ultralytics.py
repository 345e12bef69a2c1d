"""The choices for Ultralytics. `make test-programs` trains with the real package."""

from types import SimpleNamespace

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
