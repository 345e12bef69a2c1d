"""An optimizer that divides its work is refused, and other large collectives are named."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from pretended_hosts import run_on_hosts
from torch_launch import run_workers

SCRIPT = Path(__file__).parent / "user_scripts/communicating.py"
TRICKLE = "trickle:one_in=3,delay=1"
DIVIDED = {
    "gathers_weights": "all_gather",
    "gathers_one_padded_matrix": "all_gather",
    "gathers_in_closure": "all_gather",
    "broadcasts_weights": "broadcast",
    "gathers_updates": "all_gather",
    "sums_padded_updates": "all_reduce",
    "wraps_an_optimizer_of_its_part": "broadcast",
    "divides_and_averages_the_rest": "broadcast",
    "tells_shapes_and_owners": "broadcast",
}
UNSURE = ("sums_a_tenth", "sums_as_much_as_a_division", "averages_in_bytes", "averages_by_sends")
HEAVY = {
    "averages": r"4.1 kB per step, mostly in all_reduce \(communicating.py:\d+\)\. The rule "
    r"cannot .* only applies to the 4.4 kB of gradients\. .* remove them",
    "averages_and_then_divides": "all_reduce",
    "scatters_sums_and_gathers": "all_reduce",
    "gathers_gradients": "all_gather",
    "gathers_largest_entries": "all_gather",
    "shares_preconditioners": "broadcast",
    "divides_outside_of_the_step": "broadcast .* that worker's samples.* use ARIGNOTE_RULE=qsgd",
    "gathers_objects": "all_gather",
}
LIGHT = ("sums_norms", "gathers_rarely", "sums_functionally")


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


def outcomes_of(ended):
    return dict(line.split(" ", 1) for line in ended.stdout.splitlines())


@pytest.mark.parametrize(
    ("size", "rule"), [(2, TRICKLE), slow(3, TRICKLE), slow(2, "diloco:period=3")]
)
def test_only_a_division_is_refused_and_large_collectives_are_named(cli, size, rule):
    right = (*HEAVY, *LIGHT, *UNSURE, "averages_in_pairs")
    ended = run_workers(cli, size, SCRIPT, *right, *DIVIDED, ARIGNOTE_RULE=rule)
    for outcomes in map(outcomes_of, ended):
        assert {outcomes[name] for name in right} == {"trained"}, outcomes
        for name, call in DIVIDED.items():
            words = rf"shards its update .*\(Custom calls {call} \(communicating.py:\d+\).*=qsgd"
            assert re.match(f"UserError: .*{words}", outcomes[name]), name
    told = {name: text for text, name in re.findall(r"(?s)(.*?)end of (\w+)\n", ended[0].stderr)}
    for name, words in HEAVY.items():
        assert len(re.findall(f"collective calls send .*{words}", told[name])) == 1, told[name]
    warned = [
        name for name in right for _ in re.findall("Custom .* may be sharding .*=qsgd", told[name])
    ]
    assert warned == ["gathers_largest_entries", *UNSURE, *["averages_in_pairs"] * (size > 2)]
    assert [name for name in LIGHT if "collective calls send" in told[name]] == []
    assert re.search(r"in every step.* all_reduce \(.* take at least", told["sums_functionally"])


@pytest.mark.slow
def test_under_bsp_they_train_and_are_told_nothing(cli):
    first, _ = run_workers(cli, 2, SCRIPT, *DIVIDED, "averages", ARIGNOTE_RULE="bsp")
    outcomes = outcomes_of(first)
    assert set(outcomes.values()) == {"trained"}, outcomes
    assert "collective calls" not in first.stderr


SHARDED = """
import sys, torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import init_device_mesh
class Owners(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self):
        for number, one in enumerate(self.param_groups[0]["params"]):
            update = one.grad.full_tensor().sign()
            if "world" in sys.argv:
                dist.broadcast(update, number)
            one.to_local().sub_(0.01 * update.chunk(2)[dist.get_rank() % 2])
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Sequential(*(torch.nn.Linear(8, 8, bias=False) for _ in range(4)))
fully_shard(model, mesh=init_device_mesh("cpu", (4,)))
optimizer = Owners(model.parameters(), {"lr": 0.01})
torch.manual_seed(1 + dist.get_rank())
for _ in range(10):
    model(torch.randn(4, 8)).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()
dist.destroy_process_group()
"""


@pytest.mark.slow
def test_under_fsdp_only_a_division_between_hosts_is_refused(cli):
    (cli.folder / "train.py").write_text(SHARDED)
    run_on_hosts(cli, "aabb", "train.py", ARIGNOTE_RULE=TRICKLE)
    ended = run_on_hosts(cli, "aabb", "train.py", "world", code=2, ARIGNOTE_RULE=TRICKLE)
    assert re.search("Owners calls broadcast .*ARIGNOTE_RULE=qsgd", ended[0].stderr)


COMPILED = """
import torch, torch.distributed as dist, torch.distributed._functional_collectives as functional
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
@torch.compile(backend="aot_eager", fullgraph=True)
def summed_twice(numbers):
    numbers = functional.all_reduce(numbers, "sum", dist.group.WORLD) + 1
    dist.all_reduce(numbers)
    return numbers
assert summed_twice(torch.ones(2)).tolist() == [6, 6]
# With torch 2.11, the compiler's later traces look like this. They must not count.
from arignote.drop_in.tracking.collectives import progress
before = progress._own.position
with torch._subclasses.FakeTensorMode():
    functional.all_reduce(torch.ones(2), "sum", dist.group.WORLD)
assert progress._own.position == before
dist.destroy_process_group()
"""


@pytest.mark.slow
def test_collectives_can_still_be_compiled(cli):
    (cli.folder / "train.py").write_text(COMPILED)
    run_workers(cli, 2, "train.py", ARIGNOTE_RULE=TRICKLE)
