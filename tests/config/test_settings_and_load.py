"""Settings: layers, their precedence, their mistakes, and the way to a file and back."""

from __future__ import annotations

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict, ValidationError

from arignote.base.errors import UserError
from arignote.config.load import nest, parse_set, read_file, resolve, to_stored_toml
from arignote.config.settings import Settings
from arignote.config.spec import one_line


def test_a_run_inherits_nothing_from_settings_that_were_resolved_before():
    earlier = resolve([("file", {"train": {"clip_norm": 3.0}, "launch": {"workers": 7}})])
    assert (earlier.train.clip_norm, earlier.launch.workers) == (3.0, 7)
    later = resolve([])
    assert (later.run.rule.text, later.run.exchange.text) == ("bsp", "auto")
    assert (later.train.clip_norm, later.launch.workers) == (0, 1)


def test_precedence():
    layers = [
        ("model.defaults", {"train": {"epochs": 1, "steps": 1, "batch_size": 1}}),
        ("file", {"train": {"epochs": 2, "steps": 2}}),
        ("--set", {"train": {"epochs": 3, "clip_norm": 3.0}}),
        ("", {"train": {"clip_norm": 4.0}}),
    ]
    train = resolve(layers).train
    assert (train.batch_size, train.steps, train.epochs, train.clip_norm) == (1, 2, 3, 4.0)
    assert train.timeout_seconds == Settings().train.timeout_seconds


def test_layers_are_left_as_they_are():
    low, high = {"train": {"epochs": 1}}, {"train": {"epochs": 2}}
    resolve([("a", low), ("b", high)])
    assert (low, high) == ({"train": {"epochs": 1}}, {"train": {"epochs": 2}})


def test_a_list_is_replaced_as_a_whole():
    layers = [("a", {"launch": {"hosts": ["a:1", "b:1"]}}), ("b", {"launch": {"hosts": ["c:1"]}})]
    assert resolve(layers).launch.hosts == ["c:1"]


def test_settings_do_not_change():
    with pytest.raises(ValidationError, match="frozen"):
        Settings().train.epochs = 3


@pytest.mark.parametrize(
    ("layer", "message"),
    [
        ({"trian": {}}, r"here: unknown section 'trian': did you mean 'train'\? known: checkpoint"),
        ({"train": [{"epochs": 3}]}, r"here: \[train\] is a section"),
        ({"train": {"lr": 0.1}}, r"key in \[train\] 'lr': did you mean 'optimizer.learning_rate'"),
        (
            {"train": {"momentum": 0}},
            r"'momentum': did you mean 'optimizer.momentum'\? known: augm",
        ),
        ({"train": {"epocs": 3}}, r"here: unknown key in \[train\] 'epocs': did you mean 'epochs'"),
        ({"train": {"epochs": 0}}, r"here: train\.epochs: got 0, input should be greater than or"),
        ({"train": {"epochs": 1.5}}, r"here: train\.epochs: got 1\.5, .*valid integer"),
        ({"train": {"precision": "fp8"}}, r"got 'fp8', input should be 'auto', 'fp32', 'bf16', "),
        (
            {"train": {"augment": "flip"}},
            r"here: train\.augment: got 'flip', unknown augmentation 'flip': known: color-jitter",
        ),
        ({"run": {"seed": 2**63}}, r"here: run\.seed: got 9223372036854775808, "),
        ({"launch": {"devices": [1]}}, r"launch\.devices: got 1, input should be a valid string"),
        ({"optimizer": {"learning_rate": float("nan")}}, r"got nan, .*finite number"),
        ({"optimizer": {"momentum": 1.0}}, r"optimizer\.momentum: got 1\.0, .*less than 1"),
        ({"schedule": {"milestones": [1, "a"]}}, r"schedule\.milestones: got 'a', .*valid number"),
        # A clash between keys may come from two layers, so none is named.
        (
            {"optimizer": {"nesterov": True}},
            r"^optimizer: nesterov=true requires optimizer\.name='sgd'",
        ),
        (
            {"optimizer": {"name": "rmsprop", "momentum": 0.5, "nesterov": True}},
            r"^optimizer: nesterov=true requires .*'sgd' and a positive optimizer\.momentum",
        ),
        (
            {"optimizer": {"name": "rmsprop", "betas": [0.9, 0.99]}},
            r"^optimizer: rmsprop does not have a betas setting\. Use adam or adamw, or "
            "leave betas at the default of ",
        ),
        ({"optimizer": {"name": "adam", "betas": [0.9]}}, r"optimizer\.betas: got \[0\.9\], "),
        (
            {"optimizer": {"name": "adam", "momentum": 0.9}},
            r"^optimizer: adam does not have a momentum setting.* use sgd or rmsprop",
        ),
        (
            {"optimizer": {"name": "rmsprop", "fused": True}},
            r"^optimizer: there is no fused rmsprop optimizer in PyTorch. Remove",
        ),
        (
            {"schedule": {"name": "step"}},
            r"^schedule: schedule\.name='step' requires schedule\.mile",
        ),
        (
            {"schedule": {"horizon_epochs": 9.0, "name": "step", "milestones": [1.0]}},
            "horizon_epochs only applies to the 'poly' and 'cosine' schedules, but .* is "
            r"'step'\. Set sched",
        ),
        (
            {"schedule": {"horizon_epochs": 9.5, "name": "poly"}},
            r"^schedule\.horizon_epochs=9\.5 is less than train\.epochs=10, so the learning",
        ),
        (
            {"schedule": {"milestones": [1]}},
            r"milestones only applies to schedule\.name='step', but the schedule is 'const",
        ),
        (
            {"schedule": {"name": "step", "milestones": [2, 1]}},
            r"^schedule: schedule\.milestones must be in ascending order, but got \[2\.0, 1\.0\]",
        ),
    ],
)
def test_mistakes(layer, message):
    with pytest.raises(UserError, match=message) as caught:
        resolve([("here", layer)])
    assert "\n" not in str(caught.value)


def test_the_layer_with_the_mistake_is_named():
    good, bad = {"train": {"steps": 5}}, {"train": {"epochs": 0}}
    with pytest.raises(UserError, match=r"^model: train\.epochs"):
        resolve([("model", bad), ("file", good)])
    with pytest.raises(UserError, match=r"^file: train\.epochs"):
        resolve([("model", good), ("file", bad)])
    with pytest.raises(UserError, match=r"^train\.epochs: got 0"):
        resolve([("model", good), ("", bad)])


def test_a_clash_may_be_settled_by_a_later_layer():
    layers = [
        ("model", {"schedule": {"name": "step"}}),
        ("file", {"schedule": {"milestones": [1.0]}}),
    ]
    assert resolve(layers).schedule.milestones == [1.0]


def test_nest():
    assert nest({"train.epochs": 5, "train.steps": 1, "run.seed": 2}, "x") == {
        "train": {"epochs": 5, "steps": 1},
        "run": {"seed": 2},
    }


@pytest.mark.parametrize("name", ["epochs", "train.", ""])
def test_nest_needs_a_section_and_a_key(name):
    with pytest.raises(
        UserError,
        match=r"x: got .*, but expected a name of the form section\.key, such as train\.epochs",
    ):
        nest({name: 1}, "x")


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("3", 3),
        ("0.1", 0.1),
        ("1e-4", 1e-4),
        ("true", True),
        ("True", "True"),
        ("[1, 2]", [1, 2]),
        ('"3"', "3"),
        ("sgd", "sgd"),
        ("a=b", "a=b"),
        ("", ""),
        ("imagefolder:/d,skip_bad=true", "imagefolder:/d,skip_bad=true"),
    ],
)
def test_values_of_set(text, value):
    assert parse_set([f" a.b ={text}"]) == {"a": {"b": value}}


def test_the_last_set_counts():
    assert parse_set(["a.b=1", "a.c=2", "a.b=3"]) == {"a": {"b": 3, "c": 2}}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("train.epochs", r"--set: got 'train\.epochs', but expected section\.key=value"),
        (
            "epochs=3",
            r"--set: got 'epochs', but expected a name of the form section\.key, such as "
            r"train\.epochs",
        ),
        ("=3", r"--set: got '', but expected a name of the form section\.key"),
    ],
)
def test_set_that_is_wrong(text, message):
    with pytest.raises(UserError, match=message):
        parse_set([text])


def test_a_file(tmp_path):
    path = tmp_path / "c.toml"
    path.write_text("[train]\nepochs = 7\n[launch]\nhosts = ['a:1']\n")
    assert read_file(path) == {"train": {"epochs": 7}, "launch": {"hosts": ["a:1"]}}


def test_files_that_are_wrong(tmp_path):
    with pytest.raises(UserError, match=r"cannot find the config file '.*nothing\.toml'"):
        read_file(tmp_path / "nothing.toml")
    with pytest.raises(UserError, match=r"cannot read the config file '.*': .*Not a regular file"):
        read_file(tmp_path)
    (tmp_path / "bytes.toml").write_bytes(b"\n\xff")
    with pytest.raises(UserError, match=r"bytes\.toml', because line 2 is not valid UTF-8"):
        read_file(tmp_path / "bytes.toml")
    (tmp_path / "no.toml").write_text("[train\n")
    with pytest.raises(UserError, match=r"no\.toml' is not valid TOML: .*line 1") as caught:
        read_file(tmp_path / "no.toml")
    assert "\n" not in str(caught.value)


def test_round_trip(tmp_path):
    settings = resolve(
        [
            ("", {"run": {"model": 'quote".py:Ünï', "seed": 2**63 - 1}}),
            ("", {"launch": {"hosts": ["a:1"], "devices": [], "mpirun_arguments": ["-x", "A\\B"]}}),
            ("", {"schedule": {"name": "step", "milestones": [1.5, 2.0]}}),
            ("", {"optimizer": {"learning_rate": 1e-17}}),
        ]
    )
    path = tmp_path / "config.toml"
    path.write_text(to_stored_toml(settings), encoding="utf-8")
    assert resolve([(str(path), read_file(path))]) == settings


@given(
    rate=st.floats(min_value=1e-300, max_value=1e300),
    text=st.text(alphabet=st.characters(exclude_categories=["Cs"], exclude_characters="\0")),
    milestones=st.lists(st.floats(0, 1e6), min_size=1).map(sorted),
)
@example(rate=1.0, text="textfolder", milestones=[0.0])
@example(rate=1.0, text="npy:a,b", milestones=[0.0])
def test_any_settings_survive_a_file(rate, text, milestones, tmp_path_factory):
    settings = resolve(
        [
            ("", {"run": {"data": text}, "optimizer": {"learning_rate": rate}}),
            ("", {"schedule": {"name": "step", "milestones": milestones}}),
        ]
    )
    path = tmp_path_factory.getbasetemp() / "any.toml"
    path.write_text(to_stored_toml(settings), encoding="utf-8", newline="")
    assert resolve([("", read_file(path))]) == settings


def test_every_setting_is_explained():
    for name, section in Settings.model_fields.items():
        for key, field in section.annotation.model_fields.items():
            assert field.description, f"{name}.{key}"


class Inner(BaseModel):
    model_config = ConfigDict(extra="forbid")

    depth: int = 1


class Outer(BaseModel):
    model_config = ConfigDict(extra="forbid")

    inner: Inner = Inner()
    other: Inner | None = None


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (
            {"inner": {"dept": 1}},
            "unknown key in [inner] 'dept': did you mean 'depth'? known: depth",
        ),
        (
            {"other": {"dept": 1}},
            "unknown key in [other] 'dept': did you mean 'depth'? known: depth",
        ),
        ({"iner": {}}, "unknown section 'iner': did you mean 'inner'? known: inner, other"),
        ({"inner": {"depth": "x"}}, "inner.depth: got 'x', input should be a valid integer"),
    ],
)
def test_one_line(value, message):
    with pytest.raises(ValidationError) as caught:
        Outer.model_validate(value)
    line = one_line(caught.value, Outer, prefix="p: ")
    assert line.startswith(f"p: {message}")
    assert "\n" not in line


def test_one_line_of_a_model_without_sections():
    with pytest.raises(ValidationError) as caught:
        Inner.model_validate({"dept": 1})
    assert one_line(caught.value, Inner) == "unknown key 'dept': did you mean 'depth'? known: depth"
