"""Resolve a registered name, `path/to/file.py:Class` or `package.module:Class` to a class.

All kinds of plug-ins (rules, routes, codecs, datasets, models) resolve names here. Finding
a class reads its file without running it; loading it imports that one module.
"""

from __future__ import annotations

import ast
import importlib
import importlib.util
import re
import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any

from arignote.base.aliases import real_name
from arignote.base.errors import UserError, unknown
from arignote.base.files import read_text


@dataclass(frozen=True)
class Entry:
    """A registry entry that describes one built-in plug-in, such as a rule, codec or model."""

    name: str
    target: str
    """`module:Class`, relative to the `arignote` package."""
    summary: str
    parameters: str = ""
    """A model's parameter count for its usual input. For a GAN, only synchronized parameters."""
    input: str = ""
    """A model's usual input: shape of a sample and number of classes, as `3x224x224, 1000`."""
    samples: str = "images"
    """What a model trains on, such as images; see `Dataset.sample_name`."""
    paper: str = "-"
    """The paper that describes a model: `Krizhevsky 2012` or an arXiv number."""


class Registry:
    """An ordered table of the built-in plug-ins of one kind, such as rules or codecs.

    Args:
        kind: the kind of plug-in, for error messages.
        table: a header with the names of `Entry`'s fields, then one line per entry. Two or more
            spaces separate the columns.
        base: the `module:Class` that a user's class must inherit from, or "" to allow any class.
        aliases: names that are expanded before the lookup. They are suggested for misspelled names.
        elsewhere: names that are only valid in other contexts, mapped to their error messages.
    """

    def __init__(
        self,
        kind: str,
        table: str,
        *,
        base: str = "",
        aliases: Iterable[str] = (),
        elsewhere: dict[str, str] | None = None,
    ) -> None:
        self.kind = kind
        self._aliases = tuple(aliases)
        self._elsewhere = elsewhere or {}
        self._base = base
        fields, *rows = (re.split(" {2,}", line.strip()) for line in table.strip().splitlines())
        self._entries = {row[0]: Entry(**dict(zip(fields, row, strict=True))) for row in rows}

    def __iter__(self) -> Iterator[Entry]:
        return iter(self._entries.values())

    def __contains__(self, name: str) -> bool:
        return name in self._entries

    def entry(self, name: str) -> Entry:
        """Return the entry called `name`.

        Raises:
            UserError: the name is unknown. The message lists the closest and all valid names.
        """
        if name not in self._entries:
            known = [*self._entries, *self._aliases, *self._elsewhere]
            has_comma_for_colon = self.kind == "rule" and name.partition(",")[0] in known
            meant = name.replace(",", ":", 1) if has_comma_for_colon else ""
            raise UserError(self._elsewhere.get(name) or unknown(self.kind, name, known, meant))
        return self._entries[name]

    def find(self, name: str) -> ClassSource:
        """Locate the source file of the plug-in class `name` without importing it.

        Raises:
            UserError: there is no such name, file, module or class.
        """
        if ":" not in name:
            if name.endswith(".py"):
                script = f", or use `arignote run {name}` if the file has its own training loop"
                hint = script if self.kind == "model" else ""
                raise UserError(
                    f"the {self.kind} {name!r} does not specify a class. Write it as "
                    f"{name}:Class{hint}"
                )
            name = f"arignote.{self.entry(name).target}"
        source = find_code(name, self.kind)
        tree = source.parse(self.kind)
        if source.class_name not in (known := source.classes(tree)):
            imports = [node for node in tree.body if isinstance(node, ast.ImportFrom)]
            imported = {alias.asname or alias.name for node in imports for alias in node.names}
            if source.class_name not in imported:
                problem = unknown("class", source.class_name, known or imported)
                raise UserError(f"{source.path}: {problem}")
        return source

    def load(self, name: str) -> Any:
        """Import and return the plug-in class `name`, without importing the other plug-ins.

        Raises:
            UserError: `find` fails, or a custom class fails to import or has the wrong base class.
        """
        if name in self._entries:
            return _import_class(f"arignote.{self._entries[name].target}")
        source = self.find(name)
        try:
            loaded = source.load()
        except Exception as error:
            reason = f"{type(error).__name__}: {error}".splitlines()[0]
            raise UserError(f"cannot import the {self.kind} {name}: {reason}") from error
        base = _import_class(self._base) if self._base else object
        if not (isinstance(loaded, type) and issubclass(loaded, base)):
            raise UserError(
                f"{name} is not a valid {self.kind}, because the class does not inherit from "
                f"{base.__module__}.{base.__name__}"
            )
        return loaded


def _import_class(target: str) -> Any:
    module, _, name = target.partition(":")
    return getattr(importlib.import_module(module), name)


@dataclass(frozen=True)
class ClassSource:
    """The location of a class or function: its name and the file that defines or imports it."""

    path: Path
    class_name: str
    module: str
    """The dotted name to import. If it is empty, the file is loaded by its path."""

    def load(self) -> Any:
        """Import the file and return the class.

        Raises:
            UserError: the file imports a module that is not installed.
        """
        if self.module:
            return getattr(importlib.import_module(self.module), self.class_name)
        # The prefix keeps a user's types.py from replacing Python's module. A file is
        # loaded only once, so that its classes keep their identity.
        name = f"arignote_user_{self.path.stem}"
        module = sys.modules.get(name)
        if module is None or module.__file__ != str(self.path):
            spec = importlib.util.spec_from_file_location(name, self.path)
            assert spec is not None
            assert spec.loader is not None
            module = importlib.util.module_from_spec(spec)
            # Add the module to sys.modules, where dataclasses look for it. Add its directory to
            # sys.path, so that the file can import sibling modules.
            sys.modules[name] = module
            if str(self.path.parent) not in sys.path:
                sys.path.insert(0, str(self.path.parent))
            try:
                spec.loader.exec_module(module)
            except BaseException as error:
                del sys.modules[name]
                if isinstance(error, ModuleNotFoundError):
                    raise UserError(
                        f"{self.path}: {error}. Install the missing package, or fix the import."
                    ) from error
                raise
        return getattr(module, self.class_name)

    def parse(self, kind: str) -> ast.Module:
        """Return the file's syntax tree."""
        try:
            return ast.parse(read_text(self.path), str(self.path))
        except OSError as error:
            raise UserError(f"cannot read the {kind} file {self.path}: {error.strerror}") from None
        except (SyntaxError, ValueError, RecursionError, MemoryError) as error:
            raise UserError(f"{self.path} is not valid Python: {error}") from None

    @staticmethod
    def classes(tree: ast.Module) -> dict[str, ast.ClassDef]:
        """Return the classes that a file defines at its top level."""
        return {node.name: node for node in tree.body if isinstance(node, ast.ClassDef)}


def find_code(name: str, kind: str) -> ClassSource:
    """Locate the source file for `FILE.py:NAME` or `package.module:NAME` without importing it.

    Raises:
        UserError: there is no such file or module.
    """
    place, _, member = name.rpartition(":")
    if not place.endswith(".py"):
        return ClassSource(_module_path(place, kind), member, place)
    if not Path(place).is_file():
        raise UserError(f"cannot find the {kind} file {place!r}. Check the path before the ':'.")
    return ClassSource(Path(place).resolve(), member, module="")


def _module_path(module: str, kind: str) -> Path:
    """Return the source file of a dotted module name without importing its parent packages."""
    search: list[str] = ["", *sys.path]
    origin: str | None = None
    parts = real_name(module).split(".")
    for depth, part in enumerate(parts):
        # Search for the last component only. Given the full name, a namespace package would look
        # for its parent among the imported modules.
        found = PathFinder.find_spec(part, search)
        if found is None:
            raise UserError(
                f"cannot find the {kind} module {module!r}, because "
                f"{'.'.join(parts[: depth + 1])!r} is neither in the current directory nor "
                "installed. Pass a name from `arignote list`, FILE.py:Class or MODULE:Class."
            )
        origin = found.origin
        search = list(found.submodule_search_locations or [])
    if origin is None or not origin.endswith(".py"):
        raise UserError(f"the {kind} module {module!r} is not a Python source file")
    return Path(origin)
