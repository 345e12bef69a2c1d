"""Find a model's source file and default settings without importing the model.

This lets the launcher validate both without importing torch. A model's `defaults` are read as a
literal from its class, or from base classes in the same file.
"""

from __future__ import annotations

import ast
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from arignote.base.errors import UserError
from arignote.config.plugins import ClassSource
from arignote.config.registry import MODELS


@dataclass(frozen=True)
class ModelSource(ClassSource):
    """The location of a model class, together with the model's default settings."""

    defaults: dict[str, Any] = field(default_factory=dict)


def find_model(name: str) -> ModelSource:
    """Locate a model given as a registered name, `path/to/file.py:Class` or `module:Class`.

    Raises:
        UserError: there is no such model, or its defaults are not a literal.
    """
    if not name:
        raise UserError(
            "no model was specified. Run `arignote train MODEL` with your own model class or one "
            "of these built-in models: " + ", ".join(entry.name for entry in MODELS)
        )
    found = MODELS.find(name)
    classes = found.classes(found.parse("model"))
    defaults = _defaults(found.class_name, classes, found.path)
    return ModelSource(found.path, found.class_name, found.module, defaults)


def _defaults(class_name: str, classes: dict[str, ast.ClassDef], path: Path) -> dict[str, Any]:
    node = classes.get(class_name)
    if node is None:
        return {}
    merged: dict[str, Any] = {}
    # A file may reuse a class name, which makes the class appear to inherit from itself.
    others = {name: other for name, other in classes.items() if name != class_name}
    for base in reversed(node.bases):
        if isinstance(base, ast.Name):
            merged |= _defaults(base.id, others, path)
    for statement in node.body:
        if isinstance(statement, ast.AnnAssign):
            target: ast.expr = statement.target
        elif isinstance(statement, ast.Assign) and len(statement.targets) == 1:
            target = statement.targets[0]
        else:
            continue
        if isinstance(target, ast.Name) and target.id == "defaults" and statement.value:
            merged |= _literal(statement.value, class_name, path)
    return merged


def _literal(value: ast.expr, class_name: str, path: Path) -> dict[str, Any]:
    try:
        read = ast.literal_eval(value)
    except ValueError, TypeError, RecursionError:
        read = None
    if not isinstance(read, dict) or not all(isinstance(key, str) for key in read):
        raise UserError(
            f"{path}: {class_name}.defaults must be a dictionary literal, such as "
            f'{{"train.epochs": 5}}, because Arignote reads it without executing the file'
        )
    return read
