"""No default deadline of a worker ends a run for which the launcher still waits."""

import json
from datetime import timedelta
from types import SimpleNamespace

import pytest
import torch.distributed as dist
from pretended_hosts import run_on_hosts

from arignote.base import outage
from arignote.base.internals.rendezvous import patches_of_default_timeout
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


@pytest.mark.parametrize(("of_options", "seen"), [(10, 30), (7, 7)])
def test_torch_only_warns_of_a_timeout_that_the_script_has_put_into_nccls_options(
    monkeypatch, of_options, seen
):
    c10d = dist.distributed_c10d
    monkeypatch.setattr(dist.constants, "default_pg_nccl_timeout", timedelta(minutes=10))
    monkeypatch.setattr(c10d, "_new_process_group_helper", lambda **given: given["backend_options"])
    options = SimpleNamespace(_timeout=timedelta(minutes=of_options))
    holders = [patch.hold() for patch in patches_of_default_timeout(lambda: timedelta(minutes=30))]
    try:
        c10d._new_process_group_helper(
            backend_options=options, timeout=c10d._get_default_timeout("gloo")
        )
    finally:
        for holder in holders:
            holder.remove()
    assert options._timeout == timedelta(minutes=seen)


def test_the_default_of_attach_outlasts_the_pauses_of_tcp(cli):
    (cli.folder / "train.py").write_text(ATTACHES)
    first, _ = run_on_hosts(cli, "ab", "train.py")
    assert float(first.stdout.splitlines()[-1]) == 600
