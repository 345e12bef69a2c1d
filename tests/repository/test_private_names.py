"""The entry point for DDP scripts stands on public interfaces only."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[2] / "src/arignote/drop_in/ddp"
DOCUMENTED = {"_exit", "_replace", "_fields", "_asdict"}
"""Python documents these, of `os` and of named tuples."""


def private_names(source):
    """Return the private names that `source` imports, or reads from anything but `self`."""
    found = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute) and ast.unparse(node.value) != "self":
            found.append(node.attr)
        elif isinstance(node, ast.ImportFrom):
            found += node.module.split(".")
        elif isinstance(node, ast.alias):
            found += node.name.split(".")
        elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith("attr"):
            found += [one.value for one in node.args[1:2] if isinstance(one, ast.Constant)]
    return {name for name in found if re.match("_[^_]", name)} - DOCUMENTED


def test_ddp_uses_no_private_name_of_another_package():
    paths = [p for p in PACKAGE.parent.rglob("*.py") if p.parent.name not in ("fsdp", "qsgd")]
    found = {path: private_names(path.read_text()) for path in paths}
    assert len(found) > 1
    assert {name: names for name, names in found.items() if names} == {}


def test_only_the_rules_use_private_names_of_a_rule_or_write_its_fields():
    found = []
    for path in set(PACKAGE.parent.rglob("*.py")) - set(PACKAGE.parent.glob("rules/**/*.py")):
        found += re.findall(
            r"\b_?rule(?:\.outer|\.type)?\.(?:_[a-z]\w*|\w+ \S?= )", path.read_text()
        )
    assert [use for use in found if not use.endswith(("== ", "!= ", ">= ", "<= "))] == []


@pytest.mark.parametrize(
    "source",
    ["self.session._a", "from b import _a", "from b._a import c", "import _a", "getattr(b, '_a')"],
)
def test_the_check_finds_them(source):
    assert private_names(source) == {"_a"}
