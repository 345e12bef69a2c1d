"""A dataset's text is UTF-8 unless the user passes `encoding=`. Nothing is guessed."""

from __future__ import annotations

import gzip
import json
from pathlib import Path

import pytest
from archives import write

from arignote.base.errors import DataError
from arignote.config.data_spec import is_same_data, read_like
from arignote.data.base import open_data


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def saved(kind, word, encoding):
    """Write a dataset whose texts are all `word`, and return its spec."""
    labels = "abab"
    if kind == "textfolder":
        names = [f"{split}/{label}/1.txt" for split in ("train", "val") for label in labels]
        write(Path("d"), dict.fromkeys(names, f"{word} {word}\n".encode(encoding)))
        return "textfolder:d"
    if kind == "jsonl":
        rows = [json.dumps({"text": word, "label": y}, ensure_ascii=False) for y in labels]
    else:
        rows = ["text,label", *(f"{word},{y}" for y in labels)]
    content = "\n".join(rows).encode(encoding)
    Path(f"t.{kind}").write_bytes(gzip.compress(content) if kind.endswith("gz") else content)
    return f"hf:t.{kind},validation=0.5"


@pytest.mark.parametrize("kind", ["csv", "csv.gz", "jsonl", "textfolder"])
@pytest.mark.parametrize(
    ("word", "encoding"),
    [
        ("café", "cp1252"),
        ("erős", "cp1250"),
        ("café", "utf-16"),
        ("plain", "utf-16-le"),
        ("хорошо", "utf-16-be"),
    ],
)
def test_another_encoding_must_be_specified(kind, word, encoding):
    spec = saved(kind, word, encoding)
    with pytest.raises(DataError, match=r"\.(txt|csv|gz|jsonl) is not valid UTF-8.*encoding=NAME"):
        open_data(spec, "none")
    assert open_data(f"{spec},encoding={encoding}", "none").vocabulary[2:] == (word,)


@pytest.mark.parametrize("kind", ["csv", "textfolder"])
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_a_unicode_file_is_not_read_in_a_code_page(kind, encoding):
    with pytest.raises(DataError, match="is not valid cp1252 text"):
        open_data(f"{saved(kind, 'café', encoding)},encoding=cp1252", "none")


@pytest.mark.parametrize("kind", ["csv", "jsonl", "textfolder"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_utf8_needs_no_option(kind, encoding):
    assert open_data(saved(kind, "erős", encoding), "none").vocabulary[2:] == ("erős",)


@pytest.mark.parametrize("name", ["t.csv", "t.csv.gz"])
def test_the_error_names_a_line_far_into_the_file(name):
    content = b"\xef\xbb\xbftext,label\n" + b"fine,a\n" * 5000 + b"caf\xe9,b\n" * 5000
    Path(name).write_bytes(gzip.compress(content) if name.endswith("gz") else content)
    with pytest.raises(DataError, match="byte 0xe9 on line 5,002"):
        open_data(f"hf:{name},validation=0.5", "none")


def test_a_stray_nul_is_text_but_utf16_is_not():
    Path("t").write_text("some\0" + "text " * 400)
    assert "\0" in open_data("text:t", "none").vocabulary
    Path("t").write_text("text " * 400, "utf-16-le")
    with pytest.raises(DataError, match="t is not valid UTF-8 text"):
        open_data("text:t", "none")


def test_a_stored_run_keeps_its_reader_when_the_user_adds_an_encoding():
    stored = "hf:t.csv,reader=2"
    resumed = read_like("hf:t.csv,encoding=cp1252", stored)
    assert resumed == "hf:t.csv,encoding=cp1252,reader=2"
    # A resume checks the vocabulary only if the data is the same, and so catches a wrong encoding.
    assert is_same_data(resumed, stored)
    assert not is_same_data("hf:other.csv,reader=2", stored)
    assert read_like("wds:d", "hf:t.csv,reader=3") == "wds:d,reader=2"
