"""Settings in the spelling of the first release."""

from __future__ import annotations

import importlib
import sys

import pytest

from arignote.base.aliases import ALIASES
from arignote.base.errors import UserError
from arignote.compat.theano_mpi.session_cfg import parse_session
from arignote.config.load import nest, resolve
from arignote.config.model_source import find_model
from arignote.config.settings import Settings
from arignote.formats import spellings
from arignote.formats.spellings import respell


def run(rule, exchange):
    return {"run.rule": rule, "run.exchange": exchange}


@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        ({"loading.normalise": "device"}, {"loading.normalize": "device"}, "loading.normalize"),
        ({"loading.start": "mpi_spawn"}, {}, "ignored"),
        ({"loading.augment": "device"}, {}, "ignored"),
        ({"launch.fork_workers": None}, {}, "true or false"),
        ({"train.batch_norm": "synchronised"}, {"train.batch_norm": "synchronized"}, "nized"),
        (
            {"run.data": "shards:shards:,size=8"},
            {"run.data": "prepared:shards:,size=8"},
            "prepared",
        ),
        ({"run.model": "theanompi.models.alex_net:AlexNet"}, {"run.model": "alexnet"}, "alexnet"),
        (run("swap:period=3", "pair:fp16"), run("swap:period=3", "asa:fp16"), "asa:fp16"),
        (run("bsp:scheme=weights", "swap"), run("swap:period=1", "asa:fp32"), "swap:period=1"),
    ],
)
def test_old_spellings(old, new, named):
    given = dict(old)
    found, (note,) = respell(given)
    assert (found, given) == (new, old)
    assert named in note
    assert respell(found) == (found, [])
    resolve([("", nest(found, ""))])


@pytest.mark.parametrize(
    "settings",
    [
        {f"{s}.{k}": v for s, keys in Settings().model_dump().items() for k, v in keys.items()},
        {"run.data": "hf:shards", "launch.fork_workers": False},
        {"loading.start": "nonsense", "run.model": ["no", "text"]},
        run("local-sgd", "pair"),
        run("bsp", "swap"),
    ],
)
def test_what_is_new_or_wrong_stays(settings):
    assert respell(settings) == (settings, [])


def test_the_new_key_wins_over_the_old_one():
    both = {"loading.normalise": "device", "loading.normalize": "loader"}
    for settings in (both, dict(reversed(both.items()))):
        assert respell(settings)[0] == {"loading.normalize": "loader"}


def test_every_old_model_exists():
    for old in spellings._RENAMED_VALUES["run.model"]:
        find_model(respell({"run.model": old})[0]["run.model"])


@pytest.mark.parametrize(
    ("module", "name"),
    {
        "data.open": "open_data",
        "models.gpt": "GPTNano",
        "models.lsgan": "LSGANDigits",
        "models.lstm": "CharLSTM",
        "models.mlp": "MLP56M",
        "models.wgan": "WGAN",
        "models.wide_resnet": "WideResNet16x4",
        "trainer.attach": "attach",
    }.items(),
)
def test_moved_modules(module, name):
    path = f"arignote.{module}"
    sys.modules.pop(path, None)
    with pytest.warns(DeprecationWarning, match=f"{path} has moved. Import from arignote") as seen:
        old = __import__(path, fromlist=[name])
    assert getattr(old, name) is getattr(importlib.import_module(ALIASES[path]), name)
    assert seen[0].filename == __file__


def test_session_file():
    text = """
        # The first device is the server's.
        export RULE=EASGD
        MODELFILE="my.py"
        MODELCLASS=Net
        SIZE=4
        DEVICES=('a:cuda0,cuda1'   # two hosts
                 'b:cuda:0,cpu0')
        BSP_EXCH_STRATEGY=asa16
    """
    assert parse_session(text, "s.cfg") == {
        "run": {"rule": "easgd", "model": "my.py:Net", "exchange": "asa16"},
        "launch": {
            "servers": 1,
            "workers": 3,
            "hosts": ["b:2", "a:2"],
            "devices": ["cuda:0", "cpu", "cuda:1"],
        },
    }
    assert parse_session("BSP_SYNC_TYPE=swap\nDEVICES=cuda:0,cuda:1", "") == {
        "run": {"rule": "swap"},
        "launch": {"devices": ["cuda:0", "cuda:1"], "workers": 2},
    }


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("echo hello", "expected KEY=value on line 1, but got 'echo hello'"),
        ("RULES=BSP", "unknown key 'RULES': did you mean 'RULE'"),
        ("BSP_SYNC_TYPE=sum", "unknown BSP_SYNC_TYPE 'sum'"),
        ("MODELFILE=a.py", "both modelfile and modelclass are required"),
        ("DEVICES=(cuda0", "is missing its closing parenthesis"),
        ("DEVICES='cuda0", "cannot parse DEVICES"),
        ("RULE=ASGD\nDEVICES=cuda0", "leaves no device for a worker"),
    ],
)
def test_mistakes_in_a_session_file(text, message):
    with pytest.raises(UserError, match=message):
        parse_session(text, "s.cfg")
