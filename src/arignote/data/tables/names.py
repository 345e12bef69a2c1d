"""Common names of label, text and image columns, used to detect the columns of a table."""

from __future__ import annotations

import re

from arignote.data.labels import clean_name

_LABELS = (
    ("label", "labels", "cls"),
    (
        *("class", "target", "y", "category", "sentiment", "polarity", "topic", "intent"),
        "emotion",
    ),
)
_ENDINGS = ("", " id", " idx", " index", " name", " label", " code")
LABELS = (
    _LABELS[0],
    (*(n + e for n in _LABELS[1] for e in _ENDINGS), *("label" + e for e in _ENDINGS[1:])),
)
"""Candidate names for the label column, in two groups. The first group has priority."""
TEXTS = (
    ("text", "texts"),
    (
        *("sentence", "review", "content", "body", "title", "headline", "description", "comment"),
        *("message", "tweet", "document", "question", "phrase", "abstract", "review text"),
        "comment text",
    ),
)
IMAGES = (("image",), ("img", "picture", "photo"))
_BOOKKEEPING = re.compile(
    r"|__.*|unnamed.*|(.* )?(id|idx|index|key|path|file|filename|file name|url)"
)


def column_key(name: str) -> str:
    """Normalize a column name for matching, ignoring case and the style of word separators."""
    name = clean_name(name)
    return (
        name if name.startswith("__") else " ".join(re.split(r"[\s_-]+", name.casefold())).strip()
    )


def is_usual(name: str) -> bool:
    """Return whether `name` is a common name for a label, text or image column."""
    return any(column_key(name) in names for names in (*LABELS, *TEXTS, *IMAGES))


def is_bookkeeping(name: str) -> bool:
    """Return whether a column name indicates metadata, such as a row ID, a path or a URL."""
    return _BOOKKEEPING.fullmatch(column_key(name.replace(".", " "))) is not None
