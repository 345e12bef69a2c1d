"""Choose the rows of a table that `validation=0.1` holds out, by a hash within each class."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

import numpy as np
import numpy.typing as npt

from arignote.data.folders import held_out_count
from arignote.data.labels import Labels, clean_name

_GOLDEN = np.uint64(0x9E3779B97F4A7C15)
"""The multiples of this number are evenly spread over the range of 64-bit integers."""


def held_out(keys: Iterable[object], labels: Labels, share: float) -> npt.NDArray[np.bool_]:
    """Return a mask of the validation rows, which are `share` of each class.

    Args:
        keys: what identifies each row, such as its text. Unlike row numbers, such keys keep nearly
            all rows in their split when the user sorts the table, or adds or removes a few rows.
    """
    hashes = np.fromiter(map(_hash, keys), np.uint64, len(labels))
    mask = np.zeros(len(labels), np.bool_)
    order = np.lexsort((hashes, labels))
    for rows in np.split(order, np.flatnonzero(np.diff(labels[order])) + 1):
        # Spread out rows with equal keys, so that one frequent text cannot fill the validation set.
        own = hashes[rows]
        repeats = (np.arange(len(rows)) - np.searchsorted(own, own)).astype(np.uint64)
        ranking = np.argsort(own + repeats * _GOLDEN, kind="stable")
        mask[rows[ranking[: held_out_count(share, len(rows))]]] = True
    return mask


def _hash(key: object) -> int:
    # The hosts' copies of a file may have different line endings or Unicode normalization forms.
    text = clean_name("" if key is None else str(key))
    return int.from_bytes(hashlib.sha256(text.encode(errors="surrogatepass")).digest()[:8], "big")
