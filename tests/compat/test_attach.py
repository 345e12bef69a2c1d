"""How `attach` tells a loop of the first release from today's, before either has run."""

from __future__ import annotations

import runpy
import sys

import pytest

from arignote.compat.attach import _calls_replica_step


@pytest.mark.parametrize(
    ("call", "loop", "elsewhere", "is_old"),
    [
        ("r = attach(model, opt)", "r.step(); scheduler.step()", "", True),
        ("r = attach(model, optimizer=opt)", "r.step(3)", "opt.step()", True),
        ("self.r = attach(model, self.opt)", "", "self.r.step()", True),
        ("r = attach(model, opt)", "", "other.step(samples=3)", True),
        ("r = attach(model, opt)", "opt.step()", "r.step(samples=3)", False),
        ("r = attach(model, opt)", "r.step() if old else opt.step()", "", False),
        ("r = attach(model, opt)", "scaler.step(opt)  # r.step(samples=3)", "", False),
        ("attach(model, opt)", "environment.step()", "", False),
        ("t = dict(r=attach(model, opt))", "t.step(3)", "", False),
    ],
)
def test_kind_of_loop(tmp_path, call, loop, elsewhere, is_old):
    class Holder:
        opt = None

    found = []
    script = tmp_path / "script.py"
    script.write_text(f"def other():\n    pass; {elsewhere}\n{call}\nif never:\n    pass; {loop}\n")

    def attach(*_, **__):
        found.append(_calls_replica_step(sys._getframe(1)))

    names = {"attach": attach, "self": Holder(), "model": None, "opt": None, "never": False}
    runpy.run_path(str(script), names)
    assert found == [is_old]
