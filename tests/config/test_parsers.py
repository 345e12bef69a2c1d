"""Seeded property tests of our own parsers: specs, hostfiles and settings in TOML."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from arignote.base.errors import UserError
from arignote.config.data_spec import parse_data_spec
from arignote.config.load import parse_set, read_file, resolve, to_toml
from arignote.config.spec import Spec, parse_spec
from arignote.launch_common.hosts import Host, merge_hosts, read_hostfile

ENCODINGS = st.sampled_from(["utf-8", "utf-8-sig"])
LINE_ENDS = st.sampled_from(["\n", "\r\n", "\r"])
WORD = st.text("abmx_019", min_size=1, max_size=6)


def examples(*strategies):
    return lambda test: seed(0)(settings(max_examples=80, database=None)(given(*strategies)(test)))


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    return tmp_path_factory.mktemp("parsers") / "file"


@examples(WORD, st.lists(WORD, max_size=2), st.dictionaries(WORD, WORD, max_size=3))
def test_a_spec_is_read_as_it_was_written(name, arguments, options):
    spec = Spec(name, tuple(arguments), options)
    assert parse_spec(str(spec)) == spec


@examples(
    st.lists(st.text("a ,=:é'[", min_size=1, max_size=6), min_size=1, max_size=3),
    st.dictionaries(st.sampled_from(["size", "keep", "validation"]), WORD),
)
def test_a_data_path_may_have_any_character(folders, options):
    spec = Spec("imagefolder", (f"/no/{'/'.join(folders)}/such".replace(",,", ", ,"),), options)
    if ",," not in spec.arguments[0]:
        assert parse_data_spec(str(spec)) == spec


@examples(st.sampled_from(["", "hf:", "bsp:", "a.py:"]), st.text("a:,= ~/.1\n\0", max_size=12))
def test_any_text_is_a_spec_or_is_refused_in_one_line(start, rest):
    for parse in (parse_spec, parse_data_spec):
        try:
            assert parse(start + rest).name
        except UserError as error:
            assert "\n" not in str(error)


FORMS = [
    *("{0} slots={1}", "{0}:{1}", " {0}\tslots = {1} max-slots=999 # big", "{0} max_slots={1}"),
    *("{0} {1} all.q@{0} UNDEFINED", "{0} cpu={1} // é", "{0}:{1} ifhn={0}-ib"),
]
NAME = st.from_regex(r"(me@)?(max|slots|n)[a-z0-9.-]{0,4}", fullmatch=True)


@examples(
    st.lists(st.tuples(NAME, st.integers(1, 999), st.sampled_from(FORMS)), min_size=1, max_size=4),
    ENCODINGS,
    LINE_ENDS,
)
def test_a_hostfile_gives_its_hosts_in_any_form(file, lines, encoding, end):
    text = (end * 2).join(form.format(name, slots) for name, slots, form in lines)
    file.write_bytes(text.encode(encoding))
    assert read_hostfile(file) == merge_hosts(Host(name, slots) for name, slots, _ in lines)


@examples(st.lists(st.sampled_from(["max", "n1", "slots", "slot", "4", *" =:@^-"]), max_size=8))
def test_a_host_is_never_a_part_of_a_word(file, pieces):
    line = "".join(pieces)
    file.write_text(line)
    with suppress(UserError):
        (host,) = read_hostfile(file)
        assert host.name == line.replace(":", " ").split()[0] and host.slots > 0


@examples(st.text("a é\"'\\#\n\t好", max_size=8), st.floats(1e-9, 9), ENCODINGS, LINE_ENDS)
def test_settings_survive_any_editor(file, text, rate, encoding, end):
    layer = {"train": {"weights": f"{text}a.pt"}, "optimizer": {"learning_rate": rate}}
    written = resolve([("", layer)])
    file.write_bytes(to_toml(written).replace("\n", end).encode(encoding))
    read = resolve([("", read_file(file))])
    assert (read.train, read.optimizer) == (written.train, written.optimizer)


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-32"])
@pytest.mark.parametrize(("read", "text"), [(read_hostfile, "a:2\n"), (read_file, "[train]\n")])
def test_another_encoding_is_named_as_the_cause(file, read, text, encoding):
    file.write_bytes(text.encode(encoding))
    with pytest.raises(UserError, match="Save it as UTF-8"):
        read(file)


@examples(st.text("[]=\"'.1e-# \ntrainepochs", max_size=20))
def test_any_text_is_settings_or_is_refused(file, text):
    file.write_text(text)
    with suppress(UserError):
        assert resolve([("", read_file(file))]).train.epochs >= 0
    assert list(parse_set([f"run.data={text}"])["run"]) == ["data"]
