"""Newer formats, damaged ones, and defaults that change after a run was stored."""

import json
from pathlib import Path

import pytest
import stored
from pydantic import create_model
from safetensors.torch import load_file

from arignote.base.errors import DataError, UserError
from arignote.config.augment_options import MIXES, STEPS
from arignote.config.defaults import defaults_of, todays_defaults, with_defaults
from arignote.config.load import (
    read_config,
    read_file,
    read_toml,
    resolve,
    to_stored,
    to_stored_toml,
)
from arignote.config.registry import CODECS, DATA, RULES
from arignote.config.settings import Settings
from arignote.data.base import open_data
from arignote.formats import FORMAT
from arignote.formats import settings as stored_settings
from arignote.formats.checkpoint import renamed
from arignote.formats.defaults import OPTIONS, SETTINGS
from arignote.recorder.events import read_events
from arignote.recorder.summary import read_summary

NEWER = (
    f"uses format version {FORMAT + 1}, but this version of Arignote "
    f"only reads formats up to {FORMAT}. Upgrade Arignote to read it."
)


def replace(path, old, new):
    text = Path(path).read_text()
    assert old in text
    Path(path).write_text(text.replace(old, new))


@pytest.fixture
def run(release):
    """A stopped run of today's format."""
    release(2)
    stored.train(stored.settings_of({}), Path("run"), stop=stored.STOP)
    return Path("run")


def test_newer_settings_are_refused_in_one_line(run, call):
    replace(run / "config.toml", f"version = {FORMAT}", f"version = {FORMAT + 1}")
    replace(run / "config.toml", "verbose = false", "talkative = false")
    for command in (
        "train --resume run",
        "train -c run/config.toml",
        "evaluate run",
        "export run model.safetensors",
        "report run",
    ):
        assert call(*command.split()) == (2, "", f"arignote: error: run/config.toml {NEWER}\n")


def test_newer_events_and_summaries_are_refused(run, call):
    for name in ("events.jsonl", "summary.json"):
        replace(run / name, f'"format": {FORMAT}', f'"format": {FORMAT + 1}')
    for command in ("report", "plot", "watch"):
        assert call(command, "run") == (2, "", f"arignote: error: run/events.jsonl {NEWER}\n")
    with pytest.raises(UserError, match=NEWER):
        read_summary(run)


def test_a_newer_checkpoint_is_not_taken_for_a_damaged_one(run, call):
    """The run would go on from the older one, and delete it."""
    newer = run / "checkpoints/step-00000009"
    newer.mkdir()
    (newer / "manifest.json").write_text(json.dumps({"format": FORMAT + 1}))
    before = stored.contents(run / "checkpoints")
    with pytest.raises(UserError, match=f"step-00000009 {NEWER}"):
        stored.train(stored.settings_of({}), run, resume=True)
    code, _, err = call("evaluate", "run")
    assert (code, err.splitlines()[-1]) == (2, f"arignote: error: {newer} {NEWER}")
    assert stored.contents(run / "checkpoints") == before


def test_newer_prepared_data_is_refused(release):
    release(2)
    replace("prepared/prepare.json", '{"source', f'{{"format": {FORMAT + 1}, "source')
    with pytest.raises(UserError, match=f"prepared {NEWER}"):
        open_data("prepared:prepared", "none")


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (
            f"version = {FORMAT}",
            "version = 'x'",
            "has the invalid format version 'x' .expected a number",
        ),
        ("data_reader = 1", "", r"the \[format\] section of .* is corrupted"),
        ("data_reader = 1", "data_reader = 2", "version 2 of its dataset reader.*Upgrade Arignote"),
    ],
)
def test_a_wrong_format_section(tmp_path, old, new, message):
    (tmp_path / "config.toml").write_text(to_stored_toml(Settings()).replace(old, new))
    with pytest.raises(UserError, match=message):
        read_config(tmp_path)


@pytest.mark.parametrize("name", stored_settings.DATA_READERS)
def test_a_stored_run_keeps_its_data_reader(tmp_path, name):
    text = to_stored_toml(resolve([("", {"run": {"data": f"{name}:a=b, c"}})]))
    (tmp_path / "config.toml").write_text(text)
    assert read_config(tmp_path)["run"]["data"] == f"{name}:a=b, c"
    newest = stored_settings.DATA_READERS[name]
    for version in range(1, newest):
        older = text.replace(f"data_reader = {newest}", f"data_reader = {version}")
        (tmp_path / "config.toml").write_text(older.replace(f"\nreader = {newest}", ""))
        assert read_config(tmp_path)["run"]["data"] == f"{name}:a=b, c,reader={version}"


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("train-00001.bin", b"x", "train-00001.bin has 1 bytes instead of the expected 1,080"),
        ("train-00001.bin", None, "cannot read .*train-00001.bin"),
        ("train-labels.npy", None, "train-labels.npy is missing"),
        ("train-labels.npy", b"x", "train-labels.npy is corrupted"),
        ("index.json", b"[", "index.json is corrupted"),
        (
            "index.json",
            (b'"train-00001', b'"../train-00001'),
            r"corrupted \(train: shards: 1: file",
        ),
        (
            "index.json",
            (b'"ant",', b""),
            "does not contain the expected 44 int32 labels in the range 0 to 1",
        ),
        ("index.json", None, "an earlier version of Arignote was interrupted"),
    ],
)
def test_damaged_prepared_data_of_format_1(release, name, content, message):
    release(1)
    path = Path("prepared", name)
    if content is None:
        path.rename("prepared/progress.json")
    else:
        is_pair = isinstance(content, tuple)
        path.write_bytes(path.read_bytes().replace(*content) if is_pair else content)
    with pytest.raises(DataError, match=message):
        open_data("prepared:prepared", "none")


def change_default(monkeypatch, owner, **defaults):
    old = owner.options_type
    fields = {key: (old.model_fields[key].annotation, value) for key, value in defaults.items()}
    monkeypatch.setattr(owner, "options_type", create_model("Later", __base__=old, **fields))


@pytest.mark.parametrize("version", [1, 2, FORMAT])
@pytest.mark.parametrize(
    ("name", "registry", "member", "later"),
    [
        ("diloco", RULES, "diloco", {"outer_momentum": 0.5}),
        ("topk", CODECS, "topk", {"k": 0.2, "momentum": 0.5}),
        ("gpt", DATA, "text", {"validation": 0.3}),
    ],
    ids=["rule", "codec", "data"],
)
def test_a_later_default_does_not_change_a_stored_run(
    release, monkeypatch, version, name, registry, member, later
):
    run, case = Path("stopped", name), stored.CASES[name]
    hosts = case.get("hosts", "")
    release(*((version, str(run)) if version < FORMAT else (2,)))
    if version == FORMAT:
        stored.train(stored.settings_of(case), run, hosts=hosts, stop=stored.STOP)
    change_default(monkeypatch, registry.load(member), **later)
    settings = resolve([("", read_config(run))])
    assert settings == resolve([("", read_file(run / "config.toml"))])
    stored.train(settings, run, hosts=hosts, resume=True)
    then = load_file(f"expected/{name}.safetensors")
    undisturbed = renamed(then, stored.final_weights(run))
    stored.assert_close(stored.final_weights(run), undisturbed)
    (event,) = [event for event in read_events(run) if event["event"] == "resume"]
    assert not [text for text in event["changes"] if not text.startswith(("processor", "torch"))]
    if version == FORMAT:
        stored.train(stored.settings_of(case), Path("new"), hosts=hosts)
        with pytest.raises(AssertionError, match="not close"):
            stored.assert_close(stored.final_weights(Path("new")), undisturbed)


def test_specs_stay_short_until_a_default_changes():
    run = {"rule": "bsp/diloco:period=4", "exchange": "asa:topk", "data": "imagefolder:/d"}
    train = {"augment": "resized-crop+mirror+mine.py:blur", "mix": "cutmix"}
    settings = {"run": run, "train": train}
    then = defaults_of(settings)
    assert then["rule"]["diloco"] == {"outer_learning_rate": 0.7, "outer_momentum": 0.9}
    assert with_defaults(settings, then) == settings
    then["rule"]["bsp"]["sharded"], then["rule"]["diloco"]["outer_momentum"] = "off", 0.5
    then["codec"]["topk"]["k"], then["data"]["imagefolder"]["keep"] = 0.5, False
    then["augment"]["resized-crop"]["scale"], then["mix"]["cutmix"]["alpha"] = 0.5, 0.5
    assert with_defaults(settings, then) == {
        "run": {
            "rule": "bsp:sharded=off/diloco:period=4,outer_momentum=0.5",
            "exchange": "asa:topk,k=0.5",
            "data": "imagefolder:/d,keep=false",
        },
        "train": {
            "augment": "resized-crop:scale=0.5+mirror+mine.py:blur",
            "mix": "cutmix:alpha=0.5",
        },
    }


def test_the_defaults_of_an_own_rule_are_kept_without_running_its_file(tmp_path):
    rule = tmp_path / "own.py"
    rule.write_text("from arignote.rules.local_sgd import LocalSGD\nclass Own(LocalSGD): pass\n")
    settings = resolve([("", {"run": {"rule": f"{rule}:Own"}})])
    (tmp_path / "config.toml").write_text(to_stored_toml(settings))
    rule.unlink()
    assert read_config(tmp_path)["run"]["rule"] == f"{rule}:Own:period=8"


OWN_OPTIONS = """
from typing import Literal
from pydantic import Field
from arignote.rules.local_sgd import LocalSGD
class Options(LocalSGD.options_type):
    needed: int
    order: Literal[1, 2] = 1
    limit: float = Field(0, gt=0)
    warmup: int | str = 3
    separator: str = " "
    name: str = ""
class Own(LocalSGD):
    options_type = Options
"""


def test_defaults_of_an_own_rule_that_a_spec_cannot_express_stay_out_of_it(tmp_path):
    rule = tmp_path / "strange.py"
    rule.write_text(OWN_OPTIONS)
    settings = resolve([("", {"run": {"rule": f"{rule}:Own:needed=2"}})])
    (tmp_path / "config.toml").write_text(to_stored_toml(settings))
    resumed = resolve([("", read_config(tmp_path))]).run.rule
    assert resumed.options.model_dump() == settings.run.rule.options.model_dump()
    assert "period=8" in resumed.text


def test_the_frozen_defaults_name_every_option_and_setting(unpacked):
    """One that is missing there would follow its default in old runs."""
    members = {"rule": RULES, "codec": CODECS, "data": DATA}
    names = {family: [entry.name for entry in each] for family, each in members.items()}
    for later in ("sparseloco", "trickle"):  # No run of these formats can have them.
        names["rule"].remove(later)
    for family, each in (names | {"augment": STEPS, "mix": MIXES}).items():
        for name in each:
            # The version of a reader is stored beside the options.
            options = todays_defaults(family, name).keys() - {"reader"}
            assert options == OPTIONS[family].get(name, {}).keys(), name
    sections = to_stored(Settings())
    for folder in unpacked.values():
        then = read_toml(folder / "stopped/bsp/config.toml")
        for section in ("run", "train", "optimizer", "schedule"):
            missing = {
                f"{section}.{key}" for key in sections[section].keys() - then[section].keys()
            }
            assert missing <= SETTINGS.keys()


def test_a_model_that_has_the_old_names_keeps_them():
    weights = {"blocks.0.mlp.0.weight": 1, "blocks.0.mlp_norm.bias": 2, "mlp.0.weight": 3}
    assert renamed(weights, weights) == weights
    today = {"blocks.0.mlp.fc1.weight": 1, "blocks.0.norm2.bias": 2, "mlp.0.weight": 3}
    assert renamed(weights, today) == today


@pytest.mark.parametrize(
    ("rule", "model"),
    [("swap:period=9", "lsgan-digits"), ("local-sgd", "arignote.models.gan:LSGANDigitsCritics")],
)
def test_lsgan_digits_of_format_1_goes_on_exchanging_only_its_critic(rule, model):
    then = {"run": {"model": "lsgan-digits", "rule": rule}, "loading": {"normalise": "loader"}}
    assert stored_settings.upgrade(then, "here", lambda: 0).settings["run"]["model"] == model


def test_more_shards_than_open_files(release, monkeypatch):
    release(1)
    raised = []
    monkeypatch.setattr("resource.setrlimit", lambda _, limits: raised.append(limits))
    monkeypatch.setattr("resource.getrlimit", lambda _: (100, 1000))
    open_data("prepared:prepared", "none")
    assert raised == [(519, 1000)]
    monkeypatch.setattr("resource.getrlimit", lambda _: (100, 200))
    with pytest.raises(
        DataError, match=r"has 7 shards, .* but each process is limited to 200 open files"
    ):
        open_data("prepared:prepared", "none")


def test_a_damaged_record_of_prepared_data(release):
    release(2)
    Path("prepared/prepare.json").write_text("{")
    with pytest.raises(DataError, match=r"cannot read .*prepare\.json\. Copy the file again"):
        open_data("prepared:prepared", "none")
