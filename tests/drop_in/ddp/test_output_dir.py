"""The workers of a Trainer agree on a folder that their clocks have named."""

import time
from datetime import datetime
from pathlib import Path
from types import SimpleNamespace

import pytest

from arignote.drop_in.frameworks import output_dir

FORMS = [
    *("%Y-%m-%d_%H-%M-%S", "%Y%m%d-%H%M", "%y%m%d%H%M%S", "%H-%M-%S", "%H:%M", "%Y-%m-%d", "%s"),
    *("%b%d_%H-%M-%S", "%Y-%m-%d/%H-%M-%S", "%d.%m.%Y %H:%M", "%m%d_%H%M", "%Y-%m-%dT%H:%M:%S.%f"),
]


@pytest.fixture
def agree(tmp_path, monkeypatch, capsys):
    """Return worker 1's folder, and what worker 0 says."""
    folders = tmp_path / "project", tmp_path / "arignote/mirrors/a1-1/work/project"

    def run(*names):
        sent = {}
        for rank in (0, 1, 0, 1):
            folders[rank].mkdir(parents=True, exist_ok=True)
            monkeypatch.chdir(folders[rank])

            def gather(own, rank=rank):
                sent[rank] = own
                return [sent[0], sent.get(1, own)]

            group = SimpleNamespace(is_initialized=lambda: True, get_rank=lambda rank=rank: rank)
            monkeypatch.setattr(output_dir, "all_gather_json", gather)
            monkeypatch.setattr(output_dir, "dist", group)
            output_dir.agree(arguments := SimpleNamespace(world_size=2, output_dir=names[rank]))
        return arguments.output_dir, capsys.readouterr().err

    return run


@pytest.mark.parametrize("form", FORMS)
def test_all_take_the_time_of_worker_0(agree, form):
    moments = datetime(2030, 12, 31, 23, 59, 58, 17), datetime(2031, 1, 1, 0, 7, 11, 530_000)
    first, second = (moment.strftime(f"out/bert-L6-{form}") for moment in moments)
    taken, said = agree(first, second)
    assert taken == first and "will use the directory of worker 0" in said


@pytest.mark.parametrize(
    "names", [("a", "b"), ("seed-17", "seed-9042"), ("0-2030-01-01", "1-2030-01-02")]
)
def test_any_other_difference_gets_a_warning(agree, names):
    taken, said = agree(*names)
    assert taken == names[1] and "Use the same output_dir on all workers" in said


def test_one_folder_under_two_names_gets_no_line(agree, tmp_path):
    assert agree(f"{tmp_path}/project/out", "out") == ("out", "")


@pytest.mark.parametrize("form", [*FORMS, "%d%m-%H%M", "%b%d_%H%M"])
def test_a_restart_looks_into_the_folders_of_earlier_times(tmp_path, monkeypatch, form):
    monkeypatch.chdir(tmp_path)
    earlier = datetime(2030, 12, 31, 19, 40, 5)
    for stage in "ab":
        Path(earlier.strftime(f"[{form}]/{stage}")).mkdir(parents=True)
    for hour in range(24):
        now = datetime(2031, 1, 2, hour, 43, 7)
        monkeypatch.setattr(output_dir, "_STARTED_AT", now.timestamp())
        monkeypatch.setattr(time, "time", now.timestamp)
        found = output_dir.earlier_names(now.strftime(f"[{form}]/a"))
        assert found == [Path(earlier.strftime(f"[{form}]/a"))], now


def test_the_date_of_a_stage_is_not_taken_for_the_clock(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("2019-03-01").mkdir()
    for now in (datetime(2031, 1, 19, 3, 2), datetime(2031, 3, 2, 20, 19)):
        monkeypatch.setattr(output_dir, "_STARTED_AT", now.timestamp())
        monkeypatch.setattr(time, "time", now.timestamp)
        for stage in ("2019-03-02", "03-02-2019", "03022019"):
            assert output_dir.earlier_names(stage) == []
