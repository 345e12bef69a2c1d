"""`--rule`: registered rules, rules of two levels and a user's own."""

from __future__ import annotations

import subprocess
import sys

import pytest

from arignote.base.errors import UserError
from arignote.config.load import parse_toml, resolve, to_toml
from arignote.config.registry import RULES
from arignote.config.rule_spec import RuleSpec, rule_spec
from arignote.rules.bsp import BSP, BSPOptions

OWN = """\
from arignote.config.spec import Period
from arignote.rules.base import Rule, RuleOptions

class PairOptions(RuleOptions):
    period: Period = 3

class Pair(Rule):
    options_type = PairOptions

class Thing:
    pass
"""


def test_the_launcher_reads_options_without_torch_and_mpi():
    """Of every registered rule, in a process of its own."""
    names = [entry.name for entry in RULES if entry.name != "two-level"]
    program = f"""
import sys
from arignote.config.rule_spec import RuleSpec
for text in {[*names, "bsp/diloco"]}:
    assert RuleSpec(text).options == RuleSpec(text).type.options_type(), text
    loaded = {{"torch", "mpi4py"}} & set(sys.modules)
    assert not loaded, (text, loaded)
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize(
    ("text", "values"),
    [
        ("bsp", ("auto", "auto", "auto")),
        ("bsp:scheme=weights", ("weights", "auto", "auto")),
        ("bsp:sharded=on,overlap=off", ("auto", "on", "off")),
        ("bsp:overlap=on,sharded=off", ("auto", "off", "on")),
    ],
)
def test_options(text, values):
    scheme, sharded, overlap = values
    rule = RuleSpec(text)
    assert (rule.name, rule.type, str(rule)) == ("bsp", BSP, text)
    assert rule.options == BSPOptions(scheme=scheme, sharded=sharded, overlap=overlap)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("bps", r"unknown rule 'bps': did you mean 'bsp'\? known: .*bsp"),
        ("", r"got '', but expected name\[:argument\]"),
        (
            "bsp:weights",
            r"rule bsp: got 'weights', but expected key=value. The valid keys are: scheme",
        ),
        ("bsp:schem=weights", r"rule bsp: unknown key 'schem': did you mean 'scheme'\?"),
        (
            "bsp:scheme=w",
            r"rule bsp: scheme: got 'w', input should be 'auto', 'gradient' or 'weights'",
        ),
        ("bsp:scheme=weights,scheme=gradient", r"sets 'scheme' twice"),
        (
            "bsp:sharded=on,overlap=on",
            r"rule bsp: .*sharded=on cannot be combined with overlap=on.* Remove one",
        ),
        (
            "bsp:scheme=weights,sharded=on",
            r"rule bsp: .*sharded=on requires scheme=gradient. Remove",
        ),
        (
            "bsp:sharded=on,delay=1",
            r"delay=1 cannot be combined with scheme=weights, sharded=on, overlap=on",
        ),
        # With these nothing would ever be exchanged.
        ("easgd:alpha=0", r"got '0', input should be greater than 0$"),
        ("gosgd:p=0", r"got '0', input should be greater than 0$"),
        ("streaming-diloco:own=2", r"got '2', input should be less than or equal to 1$"),
        ("two-level", r"write a two-level rule as INNER/OUTER, for example bsp/diloco:period=50"),
        ("easgd/diloco", r"^rule easgd/diloco: easgd cannot be used within hosts. Choose one of"),
        ("bsp/bsp", r"^rule bsp/bsp: bsp cannot be used across hosts. Choose one of"),
        ("bsp/local-sgd/diloco", r"two-level cannot be used across hosts. Choose one of"),
        ("bsp/diloco:period=x", r"^rule diloco: period: got 'x', input should be a valid integer"),
        ("bsp:sharded=on/diloco", r"^rule .*: bsp:sharded=on cannot be used within hosts"),
        ("bsp:delay=1/diloco", r"^rule .*: bsp:delay=1 cannot be used within hosts"),
        ("own.py:Pear", r"own\.py: unknown class 'Pear': did you mean 'Pair'\? known: Pair, "),
        ("own.py", r"rule 'own\.py' does not specify a class\. Write it as own\.py:Class"),
        ("own.py:Pair,period=4", r"got 'own.py:Pair,period=4', but expected own\.py:Class\[:key="),
        ("own.py:Pair:perod=4", r"rule own\.py:Pair: unknown key 'perod': did you mean 'period'"),
        (
            "own.py:Thing",
            r"own\.py:Thing is not a valid rule, because the class does not inherit from "
            r"arignote\.",
        ),
        ("broken.py:Pair", r"cannot import the rule broken\.py:Pair: NameError: name 'Rule' is "),
        (
            "missing.py:Pair",
            r"cannot find the rule file 'missing\.py'\. Check the path before the ':'",
        ),
    ],
)
def test_mistakes(text, message, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "own.py").write_text(OWN)
    (tmp_path / "broken.py").write_text("class Pair(Rule):\n    pass\n")
    with pytest.raises(UserError, match=message) as caught:
        _ = RuleSpec(text).options
    assert "\n" not in str(caught.value)


def test_a_rule_of_the_users_own(tmp_path, monkeypatch):
    (tmp_path / "rules").mkdir()
    (tmp_path / "rules" / "own.py").write_text(OWN)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    for text in ("rules/own.py:Pair:period=4", "rules.own:Pair:period=4"):
        rule = RuleSpec(text)
        assert (rule.type.__name__, rule.options.steps_apart) == ("Pair", 4)
        # The same class again, as `isinstance` needs it.
        assert RuleSpec(text).type is rule.type


def test_a_class_that_is_at_hand():
    rule = rule_spec(BSP, scheme="weights")
    assert (str(rule), rule.type, rule.options.carries) == ("BSP:scheme=weights", BSP, "weights")
    assert rule_spec(rule) is rule
    assert rule_spec("bsp") == RuleSpec("bsp")


def test_settings_hold_rules_and_write_them_as_text():
    """Reading the settings of a run does not execute a file that they name."""
    settings = resolve([("", {"run": {"rule": "nowhere/own.py:Pair:period=4"}})])
    assert settings.run.rule == RuleSpec("nowhere/own.py:Pair:period=4")
    assert parse_toml(to_toml(settings))["run"]["rule"] == "nowhere/own.py:Pair:period=4"
    assert resolve([("", parse_toml(to_toml(settings)))]) == settings
    with pytest.raises(UserError, match=r"run\.rule: got 3, input should be a valid string"):
        resolve([("", {"run": {"rule": 3}})])
