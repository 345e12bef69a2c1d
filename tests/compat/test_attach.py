"""How `attach` tells a loop of the first release from today's, before either has run."""

from __future__ import annotations

import inspect
import runpy
import sys

import pytest

import arignote
from arignote.compat.old_loop import calls_replica_step
from arignote.script import replica as today

HOLDER = "class Holder:\n def __init__(self, one, other): self.a = one; self.b = other\n"
FIELDS = "class Fields:\n a: object\n b: object\n"
BUILD = "def build(): return meter, attach(model, opt)\nm, r = build()\n"
SEVERAL = "all = [attach(m, opt) for m in [model]]\n"

OLD = [
    "r = attach(model, opt)\n...\nr.step(); scheduler.step()",
    "r = attach(model, optimizer=opt)\n...\nr.step(3)\ndef plain():\n opt.step()",
    "r = attach(\n model,\n opt,\n)\n...\nupdate = r.step",
    "join = attach\nr = join(model, opt)\n...\nr.step(3)",
    "r = attach(model, opt) if model else None\n...\nsame = r\nsame.step(3)",
    "self.r = attach(model, self.opt)\n...\ndef fit(self): self.r.step()",
    "r = attach(model, opt)\n...\ndef fit(): r.step()",
    "def start():\n global r\n r = attach(model, opt)\nstart()\n...\nr.step()",
    "r = attach(model, opt)\n...\ndef a(x): b(1, y=x)\ndef b(n, *, y): y.step(n)\na(r)",
    "r = attach(model, opt)\n...\nclass T:\n def fit(self, x): x.step()\nT().fit(r)",
    "t = dict(r=attach(model, opt))\n...\nt['r'].step(3)",
    "t = {'r': attach(model, opt)}\n...\nt['r'].step(3)",
    "t = {'r': attach(model, opt)}\n...\nfor r in t.values(): r.step(3)",
    "t = {}\nt[model] = attach(model, opt)\n...\nt[model].step(3)",
    "all = []\nall.append(attach(model, opt))\n...\nall[0].step(3)",
    "x = attach(model, opt)\n...\nx = [x]\nx.step()",
    f"r = attach(model, opt)\n...\n{HOLDER}Holder(meter, r).b.step()",
    f"r = attach(model, opt)\n...\n{FIELDS}Fields(meter, r).b.step()",
    f"{BUILD}...\nr.step(3)",
    f"{SEVERAL}...\nfor i, (m, r) in enumerate(zip(meters, all)): r.step()",
]
MODERN = [
    "r = attach(model, opt)\n...\nscaler.step(opt); meter.step(samples=1)",
    "r = attach(model, opt)\n...\nscaler.step(opt)  # r.step(samples=3)",
    "r = attach(model, opt)\n...\nopt.step()\ndef old():\n r.step(samples=3)",
    "r = attach(model, opt)\n...\nr.step() if old else opt.step()",
    "r = attach(model, opt)\n...\ndef count(r): r.step(samples=1)\ncount(meter)",
    "r = attach(model, opt)\n...\ndef log(x): print(x)\nlog(r)\nfor x in meters: x.step()",
    "r = attach(model, opt)\n...\nm = Meter(r)\nm.step(samples=1); r.module.step()",
    "attach(model, opt)\n...\nenvironment.step()",
    "t = dict(r=attach(model, opt), m=meter)\n...\nt.step(3); t['m'].step(samples=1)",
    f"r = attach(model, opt)\n...\n{HOLDER}Holder(meter, r).a.step(samples=1)",
    f"r = attach(model, opt)\n...\n{HOLDER}super().__init__(r)\nholder.a.step()",
    f"r = attach(model, opt)\n...\n{FIELDS}Fields(meter, r).a.step(samples=1)",
    f"{BUILD}...\nm.step(samples=1)",
    f"{SEVERAL}...\nfor i, (m, r) in enumerate(zip(meters, all)): m.step(samples=1)",
]


@pytest.mark.parametrize("source", OLD + MODERN)
def test_kind_of_loop(tmp_path, source):
    """Each script runs as far as its `...`."""

    class Holder:
        opt = None

    found = []
    script = tmp_path / "script.py"
    script.write_text(source.replace("...", "__import__('sys').exit()"))

    def attach(*_, **__):
        found.append(calls_replica_step(sys._getframe(1)))

    names = {"attach": attach, "self": Holder(), "model": 1, "opt": None, "meter": None}
    with pytest.raises(SystemExit):
        runpy.run_path(str(script), names)
    assert found == [source in OLD]


def test_it_takes_the_arguments_of_today_and_two_old_ones():
    *current, optimizer, clip_norm = inspect.signature(arignote.attach).parameters.values()
    assert current == list(inspect.signature(today.attach).parameters.values())
    assert (optimizer.name, clip_norm.name) == ("optimizer", "clip_norm")
