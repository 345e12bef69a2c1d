"""Find the models and data sets of the Hugging Face Hub that a command names, in this host's cache.

    hub/models--OWNER--NAME/    or datasets--OWNER--NAME
        refs/main               the hash of a commit
        snapshots/COMMIT/FILE   a link to a blob, which may lie outside this entry
    datasets/OWNER___name/      the tables that `load_dataset` has made of a data set

The libraries also accept files in place of these links, so no blob needs to travel as such.
"""

from __future__ import annotations

import codecs
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

_ID = re.compile(r"[\w./-]+")
_BETWEEN_PATHS = re.compile(r"[=,:;\"'\[\]@]")
_MOST_BYTES, _MOST_FILES = 1 << 20, 100
"""A larger file is data, and neither a script nor a configuration."""


def folders(environment: Mapping[str, str]) -> dict[str, Path]:
    """Return the paths that the libraries would use with these variables."""

    def first(*names: str, default: str) -> str:
        value = next(filter(None, map(environment.get, names)), default)
        return os.path.expandvars(os.path.expanduser(value))  # noqa: PTH111

    home = first("HF_HOME", default=f"{first('XDG_CACHE_HOME', default='~/.cache')}/huggingface")
    found = {
        "home": home,
        "hub": first("HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE", default=f"{home}/hub"),
        "datasets": first("HF_DATASETS_CACHE", default=f"{home}/datasets"),
        "token": first("HF_TOKEN_PATH", default=f"{home}/token"),
    }
    return {name: Path(os.path.realpath(path)) for name, path in found.items()}


def token_files() -> set[Path]:
    """Return the files in which `hf auth login` keeps this host's tokens."""
    tokens = {folders(os.environ)["token"], folders({})["token"]}
    return tokens | {token.with_name("stored_tokens") for token in tokens}


def ids_in(words: Sequence[str]) -> set[str]:
    """Return all that could be an id, or a commit, in a command and in the files that it names."""
    paths = [part for word in words for part in (word, word.partition("=")[2])]
    paths += [part for word in words for part in _BETWEEN_PATHS.split(word)]
    if words[0] == "-m":
        paths += [words[1].replace(".", "/") + end for end in (".py", "/__main__.py")]
    files = list(filter(os.path.isfile, dict.fromkeys(map(os.path.expanduser, paths))))
    texts = [*words, *map(_text_of, files[:_MOST_FILES])]
    # JSON may escape a slash.
    return {found for text in texts for found in _ID.findall(text.replace("\\/", "/"))}


def entries(ids: set[str]) -> Iterator[tuple[str, list[tuple[str, str]]]]:
    """Yield the title of each entry with one of these ids, and its folders as (cache, name)."""
    names: list[str] = []
    with suppress(OSError):
        names = sorted(entry.name for entry in folders(os.environ)["hub"].iterdir())
    for name in names:
        kind, *parts = name.split("--")
        if (its := "/".join(parts)) in ids and kind == "models":
            yield f"the model {its}", [("hub", name)]
        elif its in ids and kind == "datasets":
            snake = re.sub(r"(?<=[A-Z])(?=[A-Z][a-z])|(?<=[a-z\d])(?=[A-Z])", "_", parts[-1])
            tables = "___".join([*parts[:-1], snake.lower()])
            yield f"the dataset {its}", [("hub", name), ("datasets", tables)]


def refs_in(entry: Path) -> dict[str, str]:
    """Return the commit of each branch of an entry."""
    refs = (ref for ref in (entry / "refs").rglob("*") if ref.is_file())
    return {str(ref.relative_to(entry)): _text_of(str(ref)).strip() for ref in refs}


def is_needed(cache: str, path: str, commits: set[str]) -> bool:
    """Return whether a file of an entry must travel; without `commits`, those of all do."""
    top, _, rest = path.partition("/")
    if cache == "datasets":
        # Each host repeats `map`, whose results may be larger than the data.
        return not re.search(r"\.lock$|\.incomplete|/(cache-|tmp)[^/]*$", path)
    if top in ("snapshots", ".no_exist", "trees"):
        return not commits or rest.partition("/")[0].removesuffix(".json") in commits
    return top == "refs"


def _text_of(path: str) -> str:
    with suppress(OSError):
        if Path(path).stat().st_size <= _MOST_BYTES:
            data = Path(path).read_bytes()
            is_wide = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
            text = data.decode("utf-16" if is_wide else "utf-8", errors="replace")
            return "" if "\0" in text else text
    return ""
