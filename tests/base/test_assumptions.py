"""Whatever we look for in torch and the frameworks is there.

If it is not, a run takes a slower way or leaves out a check, often without a line. Other tests
would still pass then, so these must run with the newest versions.
"""

import inspect
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.distributed import _functional_collectives as functional
from torch.nn.parallel import distributed

import arignote
from arignote.base.internals import ddp, rendezvous, sizes
from arignote.replica.update import one_pass

pytestmark = pytest.mark.cold

PROGRAM = Path(__file__).parents[1] / "support/worker_checks/assumptions.py"


def test_all_checks_hold_and_all_patches_find_their_places():
    source = Path(arignote.__file__).parent
    checks = {
        ".".join(file.relative_to(source.parent).with_suffix("").parts): count
        for file in source.rglob("*.py")
        if (count := len(re.findall(r"@[\w.]*assumption\(", file.read_text())))
    }
    # The patches are for good, so they get a process of their own.
    output = subprocess.check_output([sys.executable, PROGRAM, *checks])
    expected = {"checks": sum(checks.values()), "failed": [], "unpatched": [], "missing": []}
    assert json.loads(output) == expected


def test_the_reducer_can_be_replaced_and_the_store_takes_our_socket():
    assert ddp.can_replace_reducer()
    assert rendezvous.store_takes_listener()


@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW])
def test_the_update_in_one_pass_has_the_bits_of_this_torch(kind):
    if torch.backends.cpu.get_cpu_capability() not in ("AVX2", "AVX512"):
        pytest.skip("this processor rounds differently")
    assert one_pass.supports(kind([torch.zeros(1)]))


def test_every_call_of_ddp_to_its_reducer_is_known():
    calls = set(re.findall(r"\.(?:reducer|logger)\.(\w+)\(", inspect.getsource(distributed)))
    assert "prepare_for_backward" in calls
    known = {*ddp.NEEDLESS_CALLS, *ddp.UNSUPPORTED_CALLS, *vars(ddp._StandIn)}
    assert calls - known == set()


def functions_with(argument, module):
    """Return the arguments of each public function of `module` that has this one."""
    found = {
        name: inspect.signature(value).parameters
        for name, value in vars(module).items()
        if type(value) is type(functions_with) and not name.startswith("_")
    }
    return {name: arguments for name, arguments in found.items() if argument in arguments}


def test_every_collective_is_watched():
    collectives = functions_with("async_op", dist)
    assert collectives.keys() - set(ddp._COLLECTIVES) == set()
    without_size = {name for name in collectives if sizes._EQUAL.get(name) not in collectives[name]}
    assert without_size == {"barrier", "all_to_all", "all_to_all_single"}


def test_every_functional_collective_is_watched():
    others = functions_with("tag", functional).keys() - set(ddp._FUNCTIONAL)
    # Those that are left call a watched one, or are only for the compiler.
    indirect = re.compile("_inplace$|_autograd$|^legacy_|^backend_impl$")
    own = {name for name in others if not indirect.search(name)}
    assert own == {"permute_tensor"}
