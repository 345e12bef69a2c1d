"""Logical workers on threads. Threads share the random generators, so these models draw nothing."""

import re

import pytest
from safetensors.torch import load_file

from arignote.base.errors import UserError
from arignote.cli import main
from arignote.config.load import nest, resolve, to_toml
from arignote.engine import logical
from arignote.engine.logical import LogicalWorkers, balanced
from arignote.launch.train import check, prepare_run

MODEL = """
import arignote, torch
from torch import nn

class Normalized(arignote.Model):
    def build(self):
        layers = nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten()
        return nn.Sequential(*layers, nn.Linear(144, 10))

class Remembers(Normalized):
    def build(self):
        module = super().build()
        module.register_buffer("first", None)
        module.register_buffer("heat", torch.ones(()))
        return module

    def loss(self, batch):
        if self.module.first is None:
            self.module.first = batch.inputs.abs().mean()
        return super().loss(batch) * self.module.first * self.module.heat

    def on_epoch_end(self, epoch, metrics):
        self.module.heat.mul_(0.5)

class Weighted(Normalized):
    def loss(self, batch):
        penalty = 0.01 * self.module[0].weight.square().sum()
        return self.weighted(super().loss(batch), 0.1 + batch.targets.sum() / 7) + penalty
"""


@pytest.fixture
def settings(tmp_path):
    (tmp_path / "normalized.py").write_text(MODEL)
    return {
        "run.model": f"{tmp_path / 'normalized.py'}:Normalized",
        # The last step has three samples, so two logical workers have none.
        "run.data": "synthetic:1x8x8,10,train=83,validation=23",
        "train.logical_workers": 5,
        "train.batch_size": 4,
        "train.epochs": 2,
        "train.validation_batch_size": 3,
    }


def results(run):
    losses = [event["loss"] for event in run.events if event["event"] == "epoch"]
    return run.sha, run.summary["metrics"], run.summary["samples"], losses


@pytest.mark.parametrize(
    "more",
    [{"optimizer.name": "adamw"}, {"train.clip_norm": 0.1}, {"run.model": "Weighted"}],
    ids=["sharded", "clipped", "weighted"],
)
def test_all_results_are_the_same_with_any_processes(train, settings, more):
    if "run.model" in more:
        more = {"run.model": settings["run.model"].replace(":Normalized", ":Weighted")}
    alone = results(train(1, settings | more, folder="1"))
    for hosts in ("aa", "aba", "aaaaa"):
        assert results(train(len(hosts), settings | more, folder=hosts, hosts=hosts)) == alone


@pytest.mark.parametrize("name", ["Normalized", "Weighted"])
def test_it_computes_what_plain_workers_do(train, settings, relative_difference, tmp_path, name):
    settings["run.model"] = settings["run.model"].replace(":Normalized", f":{name}")
    settings["train.precision"] = "fp64"
    runs = (
        train(2, settings, folder="a"),
        train(5, settings | {"train.logical_workers": 0}, folder="b"),
    )
    weights = [load_file(max(tmp_path.glob(f"{f}/checkpoints/step-*/weights*"))) for f in "ab"]
    assert relative_difference(*weights) < 1e-12
    assert runs[0].summary["metrics"] == pytest.approx(runs[1].summary["metrics"], rel=1e-9)


def test_a_run_goes_on_with_other_processes(train, settings):
    straight = results(train(2, settings, folder="straight"))
    train(4, settings, stop_at=2)
    train(1, settings, resume=True, stop_at=7)
    assert results(train(3, settings, resume=True, hosts="abb")) == straight
    with pytest.raises(
        UserError, match="started with 5 logical workers and cannot be resumed with 4"
    ):
        train(2, settings | {"train.logical_workers": 4}, resume=True)


def test_buffers_that_a_batch_or_a_callback_sets(train, settings):
    settings["run.model"] = settings["run.model"].replace(":Normalized", ":Remembers")
    straight = results(train(1, settings, folder="straight"))
    train(5, settings | {"train.steps": 5})
    assert results(train(2, settings, resume=True)) == straight


def test_fp16_goes_on_in_a_step_without_samples_for_a_process(train, settings):
    settings["train.precision"] = "fp16"
    train(1, settings, stop_at=4)
    assert train(5, settings, resume=True).sha == train(1, settings, folder="straight").sha


def test_moves_change_no_bit_and_survive_a_resume(train, settings, monkeypatch):
    straight = results(train(1, settings, folder="straight"))
    divisions = [[1, 1, 3], [3, 1, 1], [1, 3, 1]]

    def move(self, seconds):
        self.move(divisions[self._recorder.steps % 3])

    monkeypatch.setattr(logical, "_MEASURED_STEPS", 1)
    monkeypatch.setattr(LogicalWorkers, "_balance", move)
    train(3, settings, stop_at=3)
    moved = train(3, settings, resume=True)
    assert results(moved) == straight
    seen = [event["logical_workers"] for event in moved.events if event["event"] == "balance"]
    assert all(counts in seen for counts in divisions)


def test_a_faster_process_takes_more(train, settings, monkeypatch):
    gather = LogicalWorkers.gather

    def with_times(self, rows, what):
        timed = [[*row[:3], 1.0 + 3 * self._comm.rank] for row in rows]
        return gather(self, timed if len(rows[0]) == 4 else rows, what)

    monkeypatch.setattr(LogicalWorkers, "gather", with_times)
    events = train(2, settings).events
    assert [event["logical_workers"] for event in events if event["event"] == "balance"] == [[4, 1]]
    assert balanced(3, [1, 100, 100]) == [1, 1, 1]


def resolved(**more):
    given = {"run.model": "digits-mlp", "run.data": "digits", "train.logical_workers": 2}
    return resolve([("", nest(given | more, ""))])


@pytest.mark.parametrize(
    ("more", "message"),
    [
        ({"launch.workers": 3}, "exceeds the number of logical workers .2.. Pass -n 2 or fewer"),
        ({"run.rule": "diloco"}, "not possible with the rule diloco. Use bsp"),
        ({"run.rule": "bsp:factors=on"}, "not possible with bsp:factors=on"),
        ({"run.rule": "bsp:delay=1"}, "not possible with bsp:delay=1"),
        ({"run.exchange": "asa:fp16"}, "not possible with the exchange asa:fp16"),
        ({"run.model": "lsgan-digits"}, "loads its own data"),
        ({"run.exchange": "ring"}, "not possible with the exchange ring:fp32"),
        ({"train.batch_norm": "synchronized"}, "process their batches one after another"),
    ],
)
def test_what_cannot_keep_the_promise_is_refused_before_the_start(more, message):
    with pytest.raises(UserError, match=message):
        check(resolved(**more))


def test_slots_beyond_the_logical_workers_stay_free(capsys):
    with pytest.raises(SystemExit, match="0"):
        main(["train", "digits-mlp", "--logical-workers=3", "--hosts=localhost:8", "--dry-run"])
    assert " -n 3 " in capsys.readouterr().out


def test_threads_do_not_follow_the_number_of_processes(tmp_path):
    def threads(**more):
        return prepare_run(resolved(**more), tmp_path, resume=False).environment["OMP_NUM_THREADS"]

    assert (threads(), threads(**{"launch.threads": 2})) == ("1", "2")


def test_another_processor_is_named_at_a_resume(train, settings, monkeypatch, caplog):
    train(1, settings, stop_at=2)
    monkeypatch.setattr("arignote.comm.location.processor_name", lambda: "Other")
    train(1, settings, resume=True)
    assert re.search(r"processor changed from .+ to Other \([^)]+\) since", caplog.text)
    assert "so the resumed run may not be bitwise reproducible" in caplog.text


DRAWS = """
class Draws(Normalized):
    def loss(self, batch):
        return super().loss(batch) * (1 + torch.rand(()))
"""


def test_a_validation_does_not_advance_the_random_states(train, settings, tmp_path):
    (tmp_path / "draws.py").write_text(MODEL + DRAWS)
    settings["run.model"] = f"{tmp_path / 'draws.py'}:Draws"
    straight = train(1, settings, folder="straight").sha
    # This run validates once more, where it ends within its first epoch.
    train(1, settings | {"train.steps": 2})
    assert train(1, settings, resume=True).sha == straight
    assert train(1, settings | {"train.validate_every_epochs": 2}, folder="seldom").sha == straight


def test_a_run_that_may_lose_hosts_is_replayed_on_one_worker(tmp_path):
    cluster = {"train.logical_workers": 8, "launch.workers": 8, "launch.min_workers": 4}
    (tmp_path / "config.toml").write_text(to_toml(resolved(**cluster)))
    with pytest.raises(SystemExit, match="0"):
        main(["train", "-c", str(tmp_path / "config.toml"), "-n", "1", "--dry-run"])
