"""DDP scripts that are composed from habits compute the same with `--rule bsp` as with real DDP.

ARIGNOTE_HABIT_EXAMPLES sets the number of random examples, and ARIGNOTE_HABIT_SEED their seed.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from composed.ddp import DDP_AXES, Script, judge
from composed.drawing import EXAMPLES, check_fixed, check_random, examples
from composed.habit import example
from composed.workers import Workers
from hypothesis import strategies as st


def ddp_example(*sizes, **names):
    return example(*sizes, **{"loader": "as_with_ddp"} | names)


FIXED = [
    Script(
        ddp_example(2, 2, 1, 2, 0, buffer="GrowingHistory", aside="detached_and_attached_again")
    ),
    Script(ddp_example(2, layer="LocalBatchNorm", loop="accumulated_without_sync")),
    Script(ddp_example(2, buffer="ReassignedCenter"), broadcast_buffers=False),
    Script(ddp_example(2, model="Routed", optimizer="adam"), find_unused_parameters=True),
    Script(
        ddp_example(2, rule="bsp:factors=on", loop="accumulated_without_sync"),
        sets_the_attribute=True,
    ),
]
"""Examples that DDP trains, whatever the seed draws."""


def scripts(workers):
    seldom = st.sampled_from([False, False, False, True])
    return st.builds(
        Script,
        examples(workers, DDP_AXES),
        find_unused_parameters=seldom,
        static_graph=seldom,
        broadcast_buffers=seldom.map(lambda is_off: not is_off),
        gradient_as_bucket_view=st.booleans(),
        sets_the_attribute=st.booleans(),
        optimizer_after_wrapper=st.booleans(),
        loads_after_wrapper=seldom,
    ).map(Script.as_ddp_asks)


@pytest.mark.timeout(600 + 2 * EXAMPLES)
@pytest.mark.slow
@pytest.mark.parametrize("size", [2, 3])
def test_scripts_equal_real_ddp(cli, size, record_property) -> None:
    # The thread outlives the workers that it starts, which would end with it.
    with (
        ThreadPoolExecutor(1) as beside,
        Workers(size, cli, "ddp") as real,
        Workers(size, cli, "ddp", ("--rule", "bsp")) as ours,
    ):

        def check(script):
            wanted = beside.submit(real.run, script)
            found = ours.run(script)
            return judge(wanted.result(), found)

        def check_equal(script):
            assert check(script) == "equal", "DDP did not train this"

        check_fixed(check_equal, [one for one in FIXED if one.example.workers == size])
        tally = check_random(check, scripts(size), EXAMPLES)
    record_property("outcomes", dict(tally))
    assert tally["equal"] >= tally.total() / 3, f"DDP trained too few examples: {tally}"
    assert "to synchronize DDP(" in ours.log.read_text()
    assert "to synchronize DDP(" not in real.log.read_text()
