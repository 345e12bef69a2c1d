"""No default deadline of a worker ends a run for which the launcher still waits."""

import json

import pytest
from pretended_hosts import run_on_hosts

from arignote.base import outage
from arignote.config.settings import Launch

SCRIPT = """
import json, sys, torch, torch.distributed as dist
from datetime import timedelta
from arignote.session.process import process
named = int(sys.argv[1])
dist.init_process_group("gloo", timeout=timedelta(seconds=named) if named else None)
groups = dist.group.WORLD, dist.new_group()
seconds = [one._get_backend(torch.device("cpu")).options._timeout.total_seconds() for one in groups]
seconds.append(process().groups.workers.timeout_seconds)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
model(torch.ones(2, 4)).sum().backward()
optimizer.step()
print(json.dumps([*seconds, process().attachments[0].rule.comm.timeout_seconds]))
"""
ATTACHES = """
import torch, arignote
from arignote.session.process import process
model = torch.nn.Linear(4, 1)
arignote.attach(model, torch.optim.SGD(model.parameters(), lr=0.1))
print(process().attachments[0].rule.comm.timeout_seconds)
"""


def test_the_workers_know_the_default_without_a_variable():
    assert outage.variables(Launch().start_timeout_seconds) == {}


@pytest.mark.parametrize(
    ("named", "expected"), [(0, [3900] * 4), (1800, [3900] * 4), (90, [90, 3900, 3900, 90])]
)
def test_only_a_short_timeout_of_the_script_ends_before_the_launchers(cli, named, expected):
    (cli.folder / "train.py").write_text(SCRIPT)
    variables = {"ARIGNOTE_RULE": "bsp", **outage.variables(3600.0)}
    first, _ = run_on_hosts(cli, "ab", "train.py", str(named), **variables)
    assert json.loads(first.stdout.splitlines()[-1]) == expected


def test_the_default_of_attach_outlasts_the_pauses_of_tcp(cli):
    (cli.folder / "train.py").write_text(ATTACHES)
    first, _ = run_on_hosts(cli, "ab", "train.py")
    assert float(first.stdout.splitlines()[-1]) == 600
