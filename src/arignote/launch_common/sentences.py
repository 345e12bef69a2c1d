"""Combine the parts of a message, such as a cause and its advice."""

from __future__ import annotations


def join_sentences(*parts: str) -> str:
    """Join the non-empty parts with spaces, adding a period between them where one is missing.

    >>> join_sentences("worker 1 was killed", "", "Try again.")
    'worker 1 was killed. Try again.'
    """
    text = ""
    for part in filter(None, parts):
        text += ("" if not text else " " if text.endswith((".", "?", "!")) else ". ") + part
    return text
