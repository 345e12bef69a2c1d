"""A Lightning script for one machine gets all workers of `arignote run`."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from torch_launch import environment_of

pytestmark = pytest.mark.slow
SCRIPT = Path(__file__).parent / "user_scripts" / "one_device.py"
WORKER = 'export ARIGNOTE_STARTED=$$; exec "$@"'


def require(package):
    # An import would set variables in this process.
    if find_spec(package) is None:
        pytest.skip(f"{package} is not installed")


def run(cli, hosts, *words):
    """Start workers with the variables of hosts that have so many; return what each has printed."""
    require("lightning")
    shared = environment_of(cli, WORLD_SIZE=str(sum(hosts)), TORCHELASTIC_RUN_ID="test")
    places = [(host, local) for host, count in enumerate(hosts) for local in range(count)]
    workers = []
    try:
        for rank, (host, local) in enumerate(places):
            own = {"RANK": rank, "GROUP_RANK": host, "LOCAL_RANK": local}
            own["LOCAL_WORLD_SIZE"] = hosts[host]
            own["GROUP_WORLD_SIZE"] = len(hosts)
            workers.append(
                subprocess.Popen(
                    ["sh", "-c", WORKER, "sh", sys.executable, *map(str, words)],
                    env=shared | {name: str(value) for name, value in own.items()},
                    cwd=cli.folder,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.PIPE,
                    text=True,
                )
            )
        outs, errs = zip(*(one.communicate() for one in workers), strict=True)
    finally:
        for one in workers:
            one.kill()
    assert not any(one.returncode for one in workers), "\n".join(errs)
    printed = [[json.loads(one) for one in out.splitlines() if one[:1] == "{"] for out in outs]
    return printed, errs


def assert_together(fits):
    assert {one["workers"] for one in fits} == {len(fits)}
    assert len({one["weight"] for one in fits}) == 1
    assert sorted(sample for one in fits for sample in one["seen"]) == list(range(12))


@pytest.mark.parametrize(
    ("case", "package", "needs"),
    [
        ("trainers", "lightning", "lightning"),
        ("hydra", "pytorch_lightning", "hydra"),
        ("cli", "lightning.pytorch", "jsonargparse"),
    ],
)
def test_only_the_first_line_that_creates_trainers_gets_all_workers(cli, case, package, needs):
    require(needs)
    printed, errs = run(cli, [1, 1], SCRIPT, case, package)
    first, second, other = zip(*printed, strict=True)
    assert_together(first)
    assert_together(second)
    assert [one["workers"] for one in other] == [1, 1]
    assert "num_nodes" not in errs[0]
    assert "are not training together" in errs[1] and "num_nodes=2 and devices=1" in errs[1]


def test_unequal_hosts_and_a_later_trainer_on_worker_0(cli):
    printed, errs = run(cli, [2, 1], SCRIPT, "spawning", "pytorch_lightning")
    assert_together([fits[0] for fits in printed])
    assert printed[0][1]["workers"] == 1
    assert not re.search("train(ing)? together", "".join(errs))
    assert "num_nodes" not in "".join(errs)


def test_unequal_hosts_are_not_advised_to_set_num_nodes(cli):
    _, errs = run(cli, [2, 1], SCRIPT, "trainers", "lightning")
    assert "on the same line of code as the first" in errs[1] and "num_nodes" not in errs[1]


@pytest.mark.parametrize("package", ["lightning", "lightning_fabric"])
def test_fabric_needs_no_launch(cli, package):
    printed, _ = run(cli, [1, 1], SCRIPT, "fabric", package)
    assert_together([fits[0] for fits in printed])


EMPTY_INIT = """
import json, lightning, sys, torch
owner = getattr(lightning, sys.argv[1])(accelerator="cpu", devices=1)
weight = torch.zeros(1)
with owner.init_module(empty_init=owner.world_size > 1):
    torch.nn.init.uniform_(weight, 1, 2)
print(json.dumps({"workers": owner.world_size, "weight": weight.item()}))
"""


@pytest.mark.parametrize("kind", ["Fabric", "Trainer"])
def test_a_script_for_one_device_never_gets_empty_weights_for_its_workers(cli, kind):
    printed, _ = run(cli, [1, 1], "-c", EMPTY_INIT, kind)
    assert [(facts["workers"], facts["weight"] >= 1) for (facts,) in printed] == [(2, True)] * 2


ON_GPUS = """
import json, os, torch
import lightning as L
from lightning.pytorch.plugins.environments import TorchElasticEnvironment
from arignote.drop_in.frameworks import lightning

torch.cuda.device_count = lambda: 4
torch.cuda.is_available = lambda: True
def show(kind, **options):
    lightning._first.clear()
    strategy = kind(**options).strategy
    facts = type(strategy).__name__, strategy.root_device.index, getattr(strategy, "num_nodes", 1)
    print(json.dumps({"is": facts}))
for kind in (L.Trainer, L.Fabric):
    for devices in ("auto", 1, 8, [2, 3], [3]):
        show(kind, accelerator="gpu", devices=devices)
    show(kind, devices=1, plugins=[TorchElasticEnvironment()])
    show(kind, devices=[1, 0], num_nodes=3)
"""


def test_each_worker_gets_a_simulated_gpu_unless_the_script_knows_its_cluster(cli):
    require("lightning")
    place = {"WORLD_SIZE": "4", "RANK": "3", "LOCAL_WORLD_SIZE": "2", "LOCAL_RANK": "1"}
    done = subprocess.run(
        ["sh", "-c", WORKER, "sh", sys.executable, "-c", ON_GPUS],
        env=environment_of(cli, TORCHELASTIC_RUN_ID="test", **place),
        cwd=cli.folder,
        capture_output=True,
        text=True,
        check=False,
    )
    ours = [["DDPStrategy", index, 2] for index in (1, 1, 1, 3, 1)]
    own = [["SingleDeviceStrategy", 0, 1], ["DDPStrategy", 0, 3]]
    assert done.returncode == 0, done.stderr
    assert [json.loads(one)["is"] for one in done.stdout.splitlines()] == 2 * (ours + own)


def test_a_script_for_one_device_logs_the_same_metrics_on_two_workers(cli):
    script = SCRIPT.with_name("logs_metrics.py")
    ((alone,),), _ = run(cli, [1], script)
    printed, errs = run(cli, [1, 1], script)
    assert printed == [[alone], [alone]]
    assert alone["callback"][1]["rare"] == 4 and alone["callback"][1]["late"] == 4.5
    assert not re.search(r"recommended to use `self.log\('(?!train)", "".join(errs))


FABRIC_WITH_UNUSED = """
import json, lightning, torch
fabric = lightning.Fabric(accelerator="cpu")
net = torch.nn.Linear(1, 1)
net.unused = torch.nn.Parameter(torch.ones(1))
model, optimizer = fabric.setup(net, torch.optim.AdamW(net.parameters(), 0.1))
for _ in range(3):
    optimizer.zero_grad()
    fabric.backward(model(torch.full((1, 1), 2.0 * fabric.global_rank)).sum())
    optimizer.step()
print(json.dumps({"gradient": net.weight.grad.item(), "unused": net.unused.item()}))
"""


def test_fabric_allows_unused_parameters(cli):
    printed, _ = run(cli, [1, 1], "-c", FABRIC_WITH_UNUSED)
    assert printed == [[{"gradient": 1, "unused": 1}]] * 2
