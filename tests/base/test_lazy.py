"""A lazy module is only imported for code that uses it."""

import dataclasses
import sys

from arignote.base.lazy import LazyModule

late = LazyModule("wave")


def test_a_dataclass_does_not_import_the_module_of_an_annotation(monkeypatch):
    monkeypatch.delitem(sys.modules, "wave", raising=False)
    fields = {"__annotations__": {"file": "late.Wave_read"}, "__module__": __name__}
    dataclasses.dataclass(type("Sound", (), fields))
    # Python 3.15 looks this up, and earlier versions do not.
    assert eval("getattr(late, 'Wave_read', None)", vars(dataclasses) | {"late": late}) is None
    assert "wave" not in sys.modules
    assert late.Wave_read is sys.modules["wave"].Wave_read
