"""Frameworks that assume one disk give one machine's results on hosts with their own disks."""

import re
import shlex
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

PYTHON = shlex.quote(sys.executable)
RUN = f"{PYTHON} -m arignote run"
SCRIPT = (Path(__file__).parents[1] / "support/user_scripts/one_disk.py").read_text()
ONE_MACHINE = f"{PYTHON} -m torch.distributed.run --master-addr=127.0.0.1 --nproc-per-node=2"
REPEATED = "accelerate", "checkpoint", "trainer", "lightning"
USES = ("barriers", *REPEATED, "each_node"), REPEATED
"""What the first and the second run do. The first use of each creates the process group."""


def results(text):
    """Return what each worker has found, by `USE RANK`."""
    return dict(re.findall(r"RESULT (\w+ \d) (.*)", text))


def names_in(folder):
    return sorted(
        str(one.relative_to(folder)) for one in folder.rglob("*") if "tfevents" not in one.name
    )


def test_a_first_and_a_second_run_are_as_on_one_machine(lab):
    lab("mkdir ../alone; cp train.py ../alone", SCRIPT)
    for seed, uses in enumerate(USES):
        script = f"train.py {seed} {' '.join(uses)}"
        lab(
            f"""export ACCELERATE_USE_CPU=true
            note run{seed} {RUN} --hosts localhost,b {script}
            cd ../alone; note alone{seed} {ONE_MACHINE} {script}""",
            SCRIPT,
        )
        log = lab.log(f"run{seed}")
        assert results(log) == results(lab.log(f"alone{seed}"))
        assert len(results(log)) == 2 * len(uses)
        assert names_in(lab.project / "out") == names_in(lab.top / "disk0/alone/out")
        assert not re.search("will not see|not (be )?copied back|could not (copy|fetch)", log)
    first, second = results(lab.log("run0")), results(lab.log("run1"))
    assert [name for name in second if second[name] == first[name]] == []
