"""text: what tokens are, where the cut lies, each window once an epoch, and bad files."""

from __future__ import annotations

import numpy as np
import pytest

from arignote.base.errors import DataError, UserError
from arignote.data.base import open_data
from arignote.data.text import BYTES, decode, encode


@pytest.fixture
def path(tmp_path):
    return tmp_path / "text.txt"


def offset(data, *, seed, epoch):
    """Where the first training window begins, in a text of `numbered`."""
    return int(data.train_batch(np.arange(1), seed=seed, epoch=epoch).inputs[0, 0])


def numbered(path, count, length, validation=0.1):
    """A text whose tokens say where they stand: no character comes twice."""
    path.write_text("".join(chr(0x4E00 + place) for place in range(count)), encoding="utf-8")
    return open_data(f"text:{path},length={length},validation={validation}", "none")


def test_characters(path):
    path.write_bytes("abé\r\nba €!\n".encode() * 10)
    data = open_data(f"text:{path},length=4,validation=0.2,reader=1", "none")
    assert data.classes == data.vocabulary == ("\n", "\r", " ", "!", "a", "b", "é", "€")
    first = data.validation_batch(np.arange(1)).inputs[0]
    assert decode(first.tolist(), data.vocabulary) == "abé\r"
    assert encode("€a", data.vocabulary) == [7, 4]
    assert decode(encode("a €!", data.vocabulary), data.vocabulary) == "a €!"


def test_bytes(path):
    content = bytes(range(256)) * 2
    path.write_bytes(content)
    data = open_data(f"text:{path},level=byte,length=8,validation=0.5", "none")
    assert data.classes == data.vocabulary == BYTES
    assert data.validation_batch(np.array([2])).inputs[0].tolist() == list(range(16, 24))
    assert encode("é", BYTES) == [0xC3, 0xA9]
    assert decode([0xC3, 0xA9, 0x21, 0xFF], BYTES) == "é!\ufffd"


def test_targets_are_the_next_tokens(path):
    data = numbered(path, 400, 7)
    for batch in (
        data.train_batch(np.arange(data.train_size), seed=3, epoch=1),
        data.validation_batch(np.arange(data.validation_size)),
    ):
        assert batch.targets.equal(batch.inputs + 1)


def test_the_first_part_trains_and_the_rest_validates(path):
    data = numbered(path, 400, 7, validation=0.25)
    for epoch in range(20):
        batch = data.train_batch(np.arange(data.train_size), seed=0, epoch=epoch)
        assert batch.targets.max() < 300
    seen = data.validation_batch(np.arange(data.validation_size)).inputs.flatten()
    assert seen.tolist() == list(range(300, 300 + 14 * 7))


def test_each_token_once_an_epoch(path):
    data = numbered(path, 1000, 7)
    seen = data.train_batch(np.arange(data.train_size), seed=5, epoch=2).inputs.flatten().tolist()
    start = offset(data, seed=5, epoch=2)
    assert seen == list(range(start, start + data.train_size * 7))
    assert data.train_size == 900 // 7 - 1


def test_every_offset_is_drawn_and_only_from_seed_and_epoch(path):
    data, other = numbered(path, 1000, 7), numbered(path, 1000, 7)
    offsets = [offset(data, seed=1, epoch=epoch) for epoch in range(200)]
    assert set(offsets) == set(range(7))
    assert offsets == [offset(other, seed=1, epoch=epoch) for epoch in range(200)]
    assert offsets != [offset(data, seed=2, epoch=epoch) for epoch in range(200)]


def test_the_shortest_text(path):
    # 8 train, of which 2 windows leave one for any offset; 6 validate, a window and its target.
    data = numbered(path, 14, 4, 0.4)
    assert (data.train_size, data.validation_size) == (1, 1)
    message = r"text.txt has 7 training tokens and 6 valid.* at least 8 training tokens and 5 "
    with pytest.raises(DataError, match=message):
        numbered(path, 13, 4, 0.4)


def test_a_missing_file(path):
    with pytest.raises(DataError, match=r"cannot read .*text.txt \(No such file .*Check the path"):
        open_data(f"text:{path}", "none")


def test_no_utf8(path):
    path.write_bytes(b"a" * 1500 + b"\xff" + b"a" * 1500)
    message = r"is not valid UTF-8 \(byte 0xff at offset 1,500\)\. Convert it .* level=byte "
    with pytest.raises(DataError, match=message):
        open_data(f"text:{path}", "none")
    assert open_data(f"text:{path},level=byte", "none").train_size == 41


def test_an_unknown_character(path):
    data = numbered(path, 400, 7)
    with pytest.raises(UserError, match="'x' does not appear in the text that the model"):
        encode("x", data.vocabulary)
