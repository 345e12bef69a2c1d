"""Check that all hosts have the same model code, because `arignote train` does not copy files."""

from __future__ import annotations

import ast
import sys
import zlib
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import decode_source
from pathlib import Path

from arignote.base.errors import UserError
from arignote.comm.base import Communicator
from arignote.config.plugins import ClassSource

_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
_IS_MAIN = ast.dump(ast.parse("__name__ == '__main__'", mode="eval").body)


def compare_code(source: ClassSource, comm: Communicator) -> list[str]:
    """Compare the loaded model's files between the hosts. All ranks must call this.

    Returns:
        A warning for each differing module that defines no function or class. Such a module may
        differ on purpose, for example to hold the host's own paths.

    Raises:
        UserError: the model file, or another module that it imports from its directory, differs.
    """
    if comm.host_count == 1:
        return []
    own = {}
    for name, path in _files(source):
        # A file that has been edited or removed since its import cannot be compared.
        with suppress(OSError, SyntaxError, ValueError):
            tree = ast.parse(decode_source(path.read_bytes()))
            is_code = path == source.path or any(
                isinstance(node, _DEFINITIONS) for node in ast.walk(tree)
            )
            own[name] = {"checksum": _checksum(tree), "is_code": is_code}
    everyone = comm.allgather_object(own, "comparing the code")
    warnings = []
    for name, first in everyone[0].items():
        hosts = {
            peer.host
            for peer, theirs in zip(comm.peers, everyone, strict=True)
            if theirs.get(name, first) != first
        }
        if not hosts:
            continue
        problem = (
            f"{name} on {', '.join(sorted(hosts))} differs from the copy on {comm.peers[0].host}. "
            "`arignote train` does not copy files, so copy it to all hosts after each change"
        )
        if first["is_code"]:
            raise UserError(
                f"{problem}. If the hosts need different paths, set them in a separate module that "
                "defines no functions or classes."
            )
        warnings.append(f"{problem}, unless the difference is intended.")
    return warnings


def _files(source: ClassSource) -> Iterator[tuple[str, Path]]:
    """Yield the name and path of the model file, and of the user's modules that are loaded."""
    yield source.path.name, source.path
    root = Path.cwd() if source.module else source.path.parent
    for name, module in list(sys.modules.items()):
        # `getattr` would make a lazy module import its contents.
        file = getattr(module, "__dict__", {}).get("__file__")
        stem = name.replace(".", "/")
        # Matching the module's name excludes the packages of an environment inside `root`.
        for relative in (f"{stem}.py", f"{stem}/__init__.py"):
            if file == str(root / relative):
                yield relative, root / relative


def _checksum(tree: ast.Module) -> int:
    """Return a checksum of the code that an import runs, regardless of comments and formatting."""
    for node in ast.walk(tree):
        if isinstance(body := getattr(node, "body", None), list):
            body[:] = filter(_has_effect, body)
    checksum = 0
    for node in ast.walk(tree):
        # Unlike `ast.dump`, omit empty fields, since each Python version adds some.
        fields = [(key, _outline(value)) for key, value in ast.iter_fields(node)]
        used = [field for field in fields if field[1] not in (None, [])]
        checksum = zlib.crc32(ascii((type(node).__name__, used)).encode(), checksum)
    return checksum


def _has_effect(statement: ast.stmt) -> bool:
    """Return False for a docstring, or a block that runs only if the file is the main script."""
    if isinstance(statement, ast.If):
        return bool(statement.orelse) or ast.dump(statement.test) != _IS_MAIN
    return not (isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant))


def _outline(value: object) -> object:
    if isinstance(value, list):
        return list(map(_outline, value))
    return type(value).__name__ if isinstance(value, ast.AST) else value
