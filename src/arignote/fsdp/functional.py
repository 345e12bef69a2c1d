"""Functional collectives are patched with the others, in `base/internals/ddp.py`."""

from __future__ import annotations


def install() -> None:
    """Do nothing."""
