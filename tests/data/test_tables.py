"""A table gives the same samples however it was saved; an ambiguous one is refused."""

from __future__ import annotations

import csv
import gzip
import io
import json
import unicodedata
from pathlib import Path

import numpy as np
import pytest
from archives import png, write

from arignote.base.errors import UserError
from arignote.data import documents
from arignote.data.base import open_data
from arignote.data.reading import describe
from arignote.data.tables import json_rows

TEXTS = ["Très bon, vraiment", 'A "dull" one; too long', "None", "two\nlines", "fine", "bad | sad"]
ROWS = [(text, ("café", "neg")[number % 2]) for number, text in enumerate(TEXTS)]
CLEAN = (("café", "neg"), [0, 1, 0, 1], [0, 1], "très bon vraiment / a dull one too long / none")


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def table(rows=ROWS, header=("text", "label"), **dialect):
    file = io.StringIO()
    csv.writer(file, **{"lineterminator": "\n", **dialect}).writerows([header, *rows])
    return file.getvalue()


def opened(content, name="t.csv", options=""):
    write(Path(), {name: content.encode() if isinstance(content, str) else content})
    return open_data(f"hf:{name},train=train[:4],validation=train[4:]{options}", "none")


def seen(data):
    train = data.train_batch(np.arange(data.train_size), seed=0, epoch=0)
    texts = [" ".join(data.vocabulary[n] for n in row if n) for row in train.inputs[:3].tolist()]
    validation = data.validation_batch(np.arange(data.validation_size))
    return data.classes, train.targets.tolist(), validation.targets.tolist(), " / ".join(texts)


def objects():
    return [{"Text": text, "Label": label} for text, label in ROWS]


SAVED = {
    "clean.csv": table(),
    "windows.CSV": table(lineterminator="\r\n").encode("utf-8-sig"),
    "old-mac.csv": table().replace("\n", "\r"),
    "excel.csv": "sep=;\n" + table(delimiter=";"),
    "tabs.txt": table(delimiter="\t"),
    "bars.csv": table(delimiter="|"),
    "quoted.csv": table(quoting=csv.QUOTE_ALL),
    "nfd.csv": unicodedata.normalize("NFD", table()),
    "one-nfd.csv": table().replace("café", "cafe\u0301", 1),
    "spellings.csv": table(header=(" TEXT", "Label ")).replace(",neg", ", NEG ", 1),
    "title.csv": "Reviews, final\nExported,2024-01-01\n,\n" + table() + "\n,\n\n",
    "wrapped.csv": table(header=("review\ntext", "label\n(two)")),
    "escaped.tsv": table(delimiter="\t", doublequote=False, escapechar="\\", quoting=csv.QUOTE_ALL),
    "ruled.csv": table([("---", "---"), *ROWS[:3], ("", ""), ("text", "label"), *ROWS[3:]]),
    "pandas.csv": table([(n, *row) for n, row in enumerate(ROWS)], ("", "review", "sentiment")),
    "r.csv": table([(n, *row) for n, row in enumerate(ROWS)]),
    "more.csv": table([(t, y, 1) for t, y in ROWS], ("text", "sentiment", "verified")),
    "unusual.csv": table([(n, *row) for n, row in enumerate(ROWS)], ("user_id", "text", "mood")),
    "trailing.csv": table([(*row, "", "") for row in ROWS]),
    "packed.csv.gz": gzip.compress(table().encode()),
    "a, b=c[1].csv": table(),
    "lines.NDJSON": "\ufeff" + "\r\n\r\n".join(map(json.dumps, objects())),
    "array.json": json.dumps(objects(), indent=1),
    "wrapped.json": json.dumps({"version": 1, "data": objects()}),
    "columns.json": json.dumps({k: dict(enumerate(o[k] for o in objects())) for k in objects()[0]}),
}


@pytest.mark.parametrize("name", SAVED)
def test_however_it_was_saved(name):
    assert seen(opened(SAVED[name], name)) == CLEAN


def raw(*texts, separator=","):
    """Return a table of `texts`, which are not quoted, followed by six ordinary rows."""
    rows = [("text", "label"), *((text, n % 2) for n, text in enumerate([*texts, *"uvwxyz"]))]
    return "".join(f"{text}{separator}{label}\n" for text, label in rows)


def test_a_valid_comma_separated_file_is_read_as_the_standard_says():
    content = raw('"good, ""very"" good\nindeed"', "b")
    assert seen(opened(content)) == (
        ("0", "1"),
        *[[0, 1, 0, 1]] * 2,
        "good very good indeed / b / u",
    )


@pytest.mark.parametrize("separator", "\t,;")
def test_quotes_that_can_only_be_text_join_no_rows(separator):
    data = opened(raw('"open', 'a 5" nail', separator=separator))
    assert seen(data) == (("0", "1"), *[[0, 1, 0, 1]] * 2, "open / a 5 nail / u")


@pytest.mark.parametrize(
    "content",
    [
        raw('"open', "b", 'close"', separator="\t"),
        raw('"open', "b", 'close"', separator=";"),
        raw('"open', "b", 'close"', 'a 5" nail'),
        raw('"open', "b", 'close"', '"Up" is good'),
        raw('"open', "b", 'a \\"close\\" call"'),
    ],
    ids=["tabs", "semicolons", "bare quote", "text after a quote", "backslashes"],
)
def test_ambiguous_quoting_is_an_error(content):
    with pytest.raises(UserError, match=r"t\.csv, line 2: the quoting is ambiguous"):
        opened(content)


def test_a_bare_quote_at_the_end_of_a_field_is_not_standard():
    with pytest.raises(UserError, match=r"t\.csv, line 2: the quoting is ambiguous"):
        opened(raw('"open', "b", 'close"', 'screen 5"', separator=","))


def test_a_skipped_blank_row_is_no_ambiguity():
    content = raw('"Great" film', "bad", separator=",").replace("\nbad", '\n"",""\nbad')
    assert "" not in opened(content).classes


@pytest.mark.parametrize("separator", "\t,")
def test_stored_runs_keep_literal_quotes(separator):
    data = opened(raw('"open', "b", 'close"', separator=separator), options=",reader=2")
    assert seen(data)[1::2] == ([0, 1, 0, 1], "open / b / close")


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("t.csv", raw("a" * 200), "line 2 is longer than the limit of 100 characters"),
        ("t.csv", raw(*"a" * 300, "a" * 200), "line 302 is longer than the limit"),
        ("t.jsonl", '\n{"a": 1}\n' + "a" * 200, "line 3 is longer than the limit"),
        ("t.json.gz", gzip.compress(b"[" + b"1," * 999), "single JSON document larger"),
        ("t.json.gz", gzip.compress(b"[" + b"1,\n" * 999), "single JSON document larger"),
    ],
    ids=range(5),
)
def test_size_limits(monkeypatch, name, content, message):
    monkeypatch.setattr(documents, "LONGEST_LINE", 100)
    monkeypatch.setattr(json_rows, "_LARGEST_DOCUMENT", 1000)
    monkeypatch.setattr(json_rows, "_CHUNK", 10)
    with pytest.raises(UserError, match=message):
        opened(content, name)


@pytest.mark.parametrize(
    ("labels", "options", "classes"),
    [
        (["0.0", "1,0", "+0", " 1"], "", ("0", "1")),
        (["0E+00", "1.000000e+00", "0", "\uff11"], "", ("0", "1")),
        (["bad", "good", "bad.", "\uff47ood"], "", ("bad", "good")),
        (["1", "2.0"], "", ("1", "2")),
        (["False", "True", "FALSE", "True", "False"], "", ("False", "True")),
        (["Mild", "None"], "", ("Mild", "None")),
        (["A", "a"], "", ("A", "a")),
        (["-1", "1"], ",as_names=true", ("-1", "1")),
        (["EU", "NA"], ",as_names=true", ("EU", "NA")),
    ],
)
def test_labels(labels, options, classes):
    labels = (labels + labels[1:2] * (len(labels) % 2)) * 3
    data = opened(table(zip(TEXTS, labels, strict=False)), options=options)
    assert seen(data)[:3] == (classes, [0, 1, 0, 1], [0, 1])


def with_label(value):
    return table([(text, value if n == 2 else n % 2) for n, text in enumerate(TEXTS)])


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (with_label(""), r"train row 2 \(line 4 of t.csv\) has no label\. "),
        (with_label("NaN"), r"row 2 .* has the label NaN, .*missing value.*as_names=true"),
        (with_label(-1), r"row 2 .*: the label -1 is negative, .*as_names=true"),
        (with_label(0.5), r"row 2 .*: the label 0.5 is not an integer"),
        (table().replace("None,café", "None,N/A"), r"row 2 .* has the label N/A, .* missing"),
        (table([(t, y, 1) for t, y in ROWS], ("text", "mood", "verified")), "with label=COLUMN"),
        (table([(t, y, y) for t, y in ROWS], ("text", "label", "Label")), "Rename one"),
        (table([(n, y) for n, (_, y) in enumerate(ROWS)], ("id", "label")), "needs an image"),
        (table([(n, y) for n, (_, y) in enumerate(ROWS)]), "column text does not contain text"),
        (table([(f"{n}.wav", n % 2) for n in range(6)], ("clip", "label")), "names of files"),
        (table([(f"{n}.jpg", n % 2) for n in range(6)]), "row 0 .*: the image '0.jpg' was not"),
        (table(ROWS[1:], ROWS[0]), r"no header row .* columns=text\+label"),
        (
            table().replace("None,café", "None,#VALUE!"),
            r"row 2 .* has the label #VALUE!, .* missing",
        ),
        ("label,text\n0,a\n1,b\nc\n", "line 4: the row has one field, but the header has 2"),
        (
            table() + table(header=("label", "text")),
            "line 9 repeats the header with the columns in",
        ),
        (table().replace("fine,", "fine, really,"), r"line 7: the row has 3 fields, .* has 2"),
        (table().replace("fine,", '"fine,'), r"line 7: .*Enclose any field"),
        (table().encode().replace(b"fine", b"fin\xe9"), r"not valid UTF-8 \(byte 0xe9 on line 7\)"),
        ("one column\nof text\n", "no header row with at least two column names"),
        ("", "no header row with at least two column names"),
    ],
    ids=lambda value: value[:30] if isinstance(value, str) and "\n" not in value else "",
)
def test_what_is_ambiguous_or_wrong(content, message):
    with pytest.raises(UserError, match=message) as caught:
        opened(content)
    assert "\n" not in str(caught.value)


def test_a_row_of_data_is_not_taken_for_the_header():
    rows = [(f"said {number}", ("question", "other")[number % 2]) for number in range(6)]
    data = opened("Survey,2024\n" + table(rows, ("said", "act")), options=",text=said")
    assert seen(data)[:3] == (("other", "question"), [1, 0, 1, 0], [1, 0])


def test_a_file_without_a_header():
    assert seen(opened(table(ROWS[1:], ROWS[0]), options=",columns=text+label")) == CLEAN


def test_a_label_may_be_called_an_id():
    rows = [(text, number % 2, "x") for number, text in enumerate(TEXTS)]
    assert opened(table(rows, ("text", "category_id", "author"))).classes == ("0", "1")


@pytest.mark.parametrize("reader", [1, 2])
def test_strings_of_digits_may_be_names(reader):
    rows = (json.dumps({"text": "a", "label": label}) for label in ["-1", "10", "2"] * 2)
    assert opened("\n".join(rows), "t.jsonl", f",reader={reader}").classes == ("-1", "10", "2")


@pytest.mark.parametrize("validation", ["0.3,reader=2", "train[4:]"])
def test_the_validation_is_no_part_of_the_training(validation):
    Path("t.csv").write_text(table())
    assert seen(open_data(f"hf:t.csv,validation={validation}", "none")) == CLEAN


def test_splits_with_similar_names_stay_apart():
    names = ["train-1", "train-2", "backup/train-1", "test_matched", "test_mismatched", "holdout"]
    write(Path("d"), {f"{name}.csv": table().encode() for name in names})
    write(Path("d"), {"plots/a.png": png(1), "docs/b.png": png(2)})
    with pytest.raises(UserError, match="test_matched, test_mismatched could be the validation"):
        open_data("hf:d", "none")
    for name in ("test_matched", "holdout"):
        data = open_data(f"hf:d,validation={name}", "none")
        assert (data.train_size, data.validation_size) == (12, 6)


def test_a_folder_of_tables():
    files = {"Train.csv": table(), "valid.csv": table(ROWS[1:2], ("TEXT", "Label"), delimiter=";")}
    files |= {"test.csv": "text,id\n", "train_small.csv": table(), "sample_submission.csv": "a,b"}
    write(Path("d"), {name: text.encode() for name, text in files.items()})
    data = open_data("hf:d", "none")
    assert seen(data)[1:3] == ([0, 1] * 3, [1])
    assert describe(data)["message"] == (
        "data: 6 texts for training (d/Train.csv), 1 for validation (d/valid.csv) · shape 200 · "
        "columns text (input) and label (label) · 16 tokens · 2 classes: café, neg · 3 files "
        "skipped (3 .csv) · not read: sample_submission.csv, test.csv, train_small.csv"
    )


@pytest.mark.parametrize("name", ["img/{}.png", "{}.png", "{}", "img\\{}.png"])
def test_a_column_of_file_names_gives_their_images(name):
    write(Path("img"), {f"{value}.png": png(value) for value in range(6)})
    data = opened(table([(name.format(n), n % 2) for n in range(6)], ("filename", "label")))
    images = np.empty((2, 8, 8, 3), np.uint8)
    data.load_images("validation", np.arange(2), images)
    assert images[:, 0, 0, 0].tolist() == [4, 5]


def test_the_first_reader_keeps_its_columns_and_its_spellings():
    content = table([(t, y, n // 3) for n, (t, y) in enumerate(ROWS)], ("text", "topic", "seen"))
    assert seen(opened(content, options=",reader=1"))[:2] == (("0", "1"), [0, 0, 0, 1])
    content = table().replace(",neg", ",NEG", 1)
    assert opened(content, options=",reader=1").classes == ("NEG", "café", "neg")
