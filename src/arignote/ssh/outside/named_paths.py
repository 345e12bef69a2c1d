"""Collect the paths that a run refers to in arguments, `--copy` options and symlinks."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from arignote.ssh import command
from arignote.ssh.console import with_tilde
from arignote.ssh.disk import privacy
from arignote.ssh.disk.listing import is_log, parent_of
from arignote.ssh.files.argument_paths import paths_in, real_path


class Spelling(NamedTuple):
    """One occurrence of a path in the command line or in a symlink."""

    text: str
    """The path as the user wrote it, made absolute."""
    path: Path
    """The path with symlinks resolved."""
    option: str = ""
    """The text that precedes the path in the command, or the name of the symlink."""
    is_stem: bool = False
    """Whether appending a suffix to `text` gives a path in the same directory as `path`."""


class NamedPaths:
    """The paths that the command line `words` refers to when it is run in the directory `root`.

    Attributes:
        arguments: the paths in each word.
        asked: maps each `--copy` path to its resolved path.
        symlinks: maps each (symlink, target) pair to its resolved path at the first start.
    """

    def __init__(self, root: Path, words: Sequence[str], asked: Sequence[Path]) -> None:
        self.root, self.words = root, words
        # After `env -C DIRECTORY`, relative paths start from that directory.
        directory, inner = command.split_env(words)
        self._bases = [root] * (len(words) - len(inner)) + [real_path(directory, root)] * len(inner)
        self.arguments = [
            list(paths_in(word, root, base)) for word, base in zip(words, self._bases, strict=True)
        ]
        # Do not copy a script from outside the directory, since it needs the modules next to it.
        self.arguments[0] = [one for one in self.arguments[0] if one.path.is_relative_to(root)]
        self.asked = {path: real_path(path, root) for path in asked}
        self.symlinks: dict[tuple[str, str], Path] = {}

    def words_with_bases(self) -> list[tuple[str, Path]]:
        """Return each word after the first, with the directory that its paths start from."""
        return list(zip(self.words, self._bases, strict=True))[1:]

    def add_symlinks(self, symlinks: Mapping[str, str]) -> None:
        """Record the symlinks that point from the working directory to paths outside of it."""
        for path, target in symlinks.items():
            real = Path(os.path.realpath(self.root / path))
            # Skip symlinks to logs, which wandb creates and no script reads.
            if not (is_log(path) or privacy.why_never_copied(real) == privacy.HOME):
                self.symlinks[path, target] = real

    def spellings(self) -> Iterator[Spelling]:
        """Yield every occurrence of a path, expanding glob patterns to their matches."""
        for typed, real in self.asked.items():
            yield Spelling(with_tilde(typed), real, is_stem=_is_stem(str(typed), real))
        for (path, target), real in self.symlinks.items():
            yield Spelling(os.path.normpath(self.root / parent_of(path) / target), real, path)
        words = zip(["", *self.words], self.words, self.arguments, self._bases, strict=False)
        for before, word, named, base in words:
            for argument in named:
                text = _absolute(word[argument.start : argument.end] or "/", base)
                if argument.matches and not privacy.why_never_copied(argument.path):
                    yield from (Spelling(f"{text}/{path.name}", path) for path in argument.matches)
                else:
                    option = f"{before} {word[: argument.start]}"
                    yield Spelling(text, argument.path, option, _is_stem(text, argument.path))


def _absolute(text: str, base: Path) -> str:
    return text if text.startswith(("/", "~")) else os.path.normpath(base / text)


def _is_stem(text: str, path: Path) -> bool:
    """Return whether `text` refers to `path` and its last component is not a symlink."""
    return real_path(Path(text).parent, Path()) / Path(text).name == path
