"""Specs: `name:argument,key=value`."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict

from arignote.base.errors import UserError
from arignote.config.spec import Spec, parse_options, parse_spec

NAME = st.text(alphabet="abcdefghij0123456789_-/", min_size=1)
WORD = st.text(alphabet="abcdefghij0123456789_-./", min_size=1)


@pytest.mark.parametrize(
    ("text", "spec"),
    [
        ("bsp", Spec("bsp")),
        (" bsp :scheme=weights", Spec("bsp", (), {"scheme": "weights"})),
        ("imagefolder:/d,skip_bad=true", Spec("imagefolder", ("/d",), {"skip_bad": "true"})),
        ("synthetic:3x32x32,10", Spec("synthetic", ("3x32x32", "10"))),
        ("a:b=c=d", Spec("a", (), {"b": "c=d"})),
        ("a: b = c ,d", Spec("a", ("d",), {"b": "c"})),
        ("data:/with:colon", Spec("data", ("/with:colon",))),
        ("a:b=", Spec("a", (), {"b": ""})),
        ("own/rule.py:Pair", Spec("own/rule.py:Pair")),
        ("own.rules:Pair:k=5", Spec("own.rules:Pair", (), {"k": "5"})),
    ],
)
def test_parts(text, spec):
    assert parse_spec(text) == spec
    assert parse_spec(str(spec)) == spec


@pytest.mark.parametrize("text", ["", ":", "  ", ":a=b"])
def test_a_spec_needs_a_name(text):
    with pytest.raises(UserError, match=r"expected name\[:argument\]\[,key=value...\]") as caught:
        parse_spec(text)
    assert repr(text) in str(caught.value)


@pytest.mark.parametrize(
    ("text", "meant"), [("bsp:", "bsp"), ("a:b,", "a:b"), ("a:,b", "a:b"), ("a:b,,c=d", "a:b,c=d")]
)
def test_an_empty_part_is_ignored(text, meant):
    assert parse_spec(text) == parse_spec(meant)


def test_a_part_of_spaces_is_refused():
    text = "a: "
    with pytest.raises(
        UserError, match=f"'{text}' contains an empty option. Fill it in, or remove the"
    ):
        parse_spec(text)


def test_an_option_given_twice():
    with pytest.raises(UserError, match="'a:b=1,b=2' sets 'b' twice"):
        parse_spec("a:b=1,b=2")


@given(NAME, st.lists(WORD), st.dictionaries(WORD, WORD))
def test_what_is_joined_is_split_again(name, arguments, options):
    spec = Spec(name, tuple(arguments), options)
    assert parse_spec(str(spec)) == spec


class Options(BaseModel):
    model_config = ConfigDict(extra="forbid")

    size: int = 3
    skip: bool = False


def test_options_are_read_from_text():
    options = parse_options(Options, parse_spec("x:size=7,skip=true"), "thing x")
    assert options == Options(size=7, skip=True)
    assert parse_options(Options, parse_spec("x"), "thing x") == Options()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("x:sice=7", r"thing x: unknown key 'sice': did you mean 'size'\? known: size, skip"),
        ("x:size=big", r"thing x: size: got 'big', input should be a valid integer"),
        ("x:skip=perhaps", r"thing x: skip: got 'perhaps', input should be a valid boolean"),
    ],
)
def test_options_that_are_wrong(text, message):
    with pytest.raises(UserError, match=message) as caught:
        parse_options(Options, parse_spec(text), "thing x")
    assert "\n" not in str(caught.value)
