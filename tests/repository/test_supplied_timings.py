"""With supplied timings, what a run chooses and says does not depend on how long it takes."""

import re

import pytest
from pretended_hosts import run_on_hosts
from supplied_timings import STEP_VARIABLE

SCRIPT = """
import random, sys, time, torch
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(200, 200))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
torch.manual_seed(rank := torch.distributed.get_rank())
for step in range(45):
    optimizer.zero_grad()
    time.sleep(rank * random.uniform(0, float(sys.argv[1])))
    model(torch.randn(2, 200)).square().mean().backward()
    optimizer.step()
print([float(weight.detach().double().sum()) for weight in model.parameters()])
"""


@pytest.mark.parametrize(
    ("rule", "line"),
    [
        ("auto", "because the network is fast enough [qsgd:bits=32]"),
        (
            "trickle",
            "a step time of 250 ms, a bandwidth of about 10,000 Mbit/s and a latency of 0 ms",
        ),
    ],
)
def test_a_worker_that_stalls_changes_no_line_and_no_weight(cli, rule, line):
    (cli.folder / "train.py").write_text(SCRIPT)
    variables = {"ARIGNOTE_RULE": rule, STEP_VARIABLE: "0.25"}
    idle, busy = (
        run_on_hosts(cli, "ab", cli.folder / "train.py", pause, **variables)[0]
        for pause in ("0", "0.1")
    )
    lines = [re.findall("arignote: .*", ended.stderr) for ended in (idle, busy)]
    assert (lines[0], idle.stdout) == (lines[1], busy.stdout)
    assert line in idle.stderr and "speedup on 2 hosts is at most 2.0x" in idle.stderr
