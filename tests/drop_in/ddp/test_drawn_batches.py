"""With shares, a script that relies on its batches has DDP's weights, or a line names the shares.

ARIGNOTE_HABIT_EXAMPLES and ARIGNOTE_HABIT_SEED mean what they do in `test_drawn.py`.
"""

from __future__ import annotations

import json
import os
import random
import re
import sys
from types import SimpleNamespace

import drawn_batches
import pytest
import torch
from drawn_batches import CALLS, DIVIDED, HABITS, WHOLE
from torch_launch import run_launcher

EXAMPLES = int(os.environ.get("ARIGNOTE_HABIT_EXAMPLES", "3"))
SEED = int(os.environ.get("ARIGNOTE_HABIT_SEED", "0"))
ADVICE = "leave out the shares"
pytestmark = pytest.mark.timeout(500 + 5 * EXAMPLES)


def run(cli, scripts, shares="", rule="bsp", workers=2):
    """Return how each script has ended; without shares, under plain DDP."""
    place = SimpleNamespace(folder=cli.folder / (shares or "ddp"), environment=cli.environment)
    place.folder.mkdir()
    variables = {"ARIGNOTE_RULE": rule, "ARIGNOTE_SHARES": shares} if shares else {}
    # Each command has a time limit.
    for start in range(0, len(scripts), 10):
        some = scripts[start : start + 10]
        run_launcher(place, sys.executable, drawn_batches.__file__, workers, *some, **variables)
    return [
        SimpleNamespace(
            script=folder.name,
            codes=json.loads((folder / "codes.json").read_text()),
            errors=[path.read_text().strip() for path in sorted(folder.glob("*.err"))],
            weights=[torch.load(path) for path in sorted(folder.glob("*.pt"))],
        )
        for folder in map(place.folder.joinpath, scripts)
    ]


def assert_names_shares(end):
    assert min(end.codes) >= 0, end
    assert "the workers train on batches of" in end.errors[0], end
    named = [ADVICE in text.rpartition("\n")[2] for text in end.errors]
    assert any(named), end
    assert all(is_named for is_named, code in zip(named, end.codes, strict=True) if code), end


def assert_refuses_sizes(end):
    assert_names_shares(end)
    line = r"arignote: error: \w+ \(drawn_batches.py:\d+\) was called with shapes"
    assert re.search(line, "".join(end.errors)), end
    assert 2 in end.codes, end


def assert_undisturbed(end):
    assert not any(end.codes), end
    assert ADVICE not in "".join(end.errors), end


def test_one_script_of_each_kind(cli):
    scripts = ["distributed+skip_other+", "distributed+view+", "distributed++ring", "own+view+ring"]
    skipping, failing, sending, whole = run(cli, scripts, "2,1")
    assert_names_shares(skipping)
    assert "so far, the script has not trained on any of its batches of 11" in skipping.errors[0]
    assert_names_shares(failing)
    assert_refuses_sizes(sending)
    assert_undisturbed(whole)
    assert whole.errors[0].count("custom batch sampler (ByTask)") == 1


@pytest.mark.slow
def test_drawn_scripts(cli):
    chance = random.Random(SEED)
    pairs = [(chance.choice(DIVIDED), habit) for habit in HABITS]
    pairs += [(kind, chance.choice(HABITS)) for kind in WHOLE]
    pairs += [(kind, "") for kind in DIVIDED]
    pairs += [(chance.choice(DIVIDED + WHOLE), chance.choice(HABITS)) for _ in range(EXAMPLES)]
    # `attach` does not see the inputs of the module, which the manual states as a limit.
    pairs = [("distributed", "truncate") if one == ("attach", "truncate") else one for one in pairs]
    scripts = sorted({f"{kind}+{habit}+" for kind, habit in pairs})
    for ours, theirs in zip(run(cli, scripts, "2,1"), run(cli, scripts), strict=True):
        kind, habit, _ = ours.script.split("+")
        assert not any(theirs.codes), theirs
        if habit and kind in DIVIDED:
            assert_names_shares(ours)
            continue
        assert_undisturbed(ours)
        assert ("custom batch sampler" in ours.errors[0]) == (kind in WHOLE), ours
        torch.testing.assert_close(ours.weights, theirs.weights, msg=ours.script)


@pytest.mark.slow
@pytest.mark.parametrize(("shares", "rule"), [("2,1", "bsp"), ("3,2,2", "local-sgd:period=2")])
def test_only_calls_whose_size_follows_the_batch_are_refused(cli, shares, rule):
    workers = len(shares.split(","))
    calls = [call for call in CALLS if call != "any_source" or workers == 2]
    scripts = [f"distributed++{call}" for call in ("harmless", "spare_room", *calls)]
    harmless, spare, *refused = run(cli, [*scripts, "attach++all_gather"], shares, rule, workers)
    assert_undisturbed(harmless)
    assert not any(spare.codes), spare
    assert "is smaller than the tensor" in "".join(spare.errors)
    for end in refused:
        assert_refuses_sizes(end)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "code"),
    [("view+", 1), ("exit+", 3), ("killed+", 1), ("skip_other+", 0), ("+ring", 2)],
)
def test_the_last_line_of_our_launcher_names_the_shares(cli, script, code):
    options = ("-n", "2", "--rule", "bsp", "--shares", "2,1")
    ended = cli("run", *options, drawn_batches.__file__, f"distributed+{script}", code=code)
    assert ADVICE in ended.err.splitlines()[-1]
