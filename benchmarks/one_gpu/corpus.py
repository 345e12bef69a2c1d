"""Tokenize the Python files of the installed packages, which gives real text without a download."""

from __future__ import annotations

import random
from pathlib import Path

import numpy as np
import torch
from tokenizers import ByteLevelBPETokenizer

_VOCABULARY = 50_304
_CHARACTERS = 48_000_000
"""This is enough for the longest job to see no token twice."""
_MOST_PER_FILE = 16_000
"""Some generated files are so long that they would dominate the text."""


def write_tokens(path: Path) -> None:
    """Train a byte-level tokenizer on a part of the text, and save the tokens of all of it."""
    files = sorted(Path(torch.__file__).parents[1].rglob("*.py"))
    random.Random(0).shuffle(files)
    texts, length = [], 0
    while files and length < _CHARACTERS:
        texts.append(files.pop().read_text(errors="replace")[:_MOST_PER_FILE])
        length += len(texts[-1])
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(texts[1::4], _VOCABULARY, show_progress=False)
    tokens = [np.array(one.ids, np.uint16) for one in tokenizer.encode_batch(texts)]
    np.save(path, np.concatenate(tokens))
