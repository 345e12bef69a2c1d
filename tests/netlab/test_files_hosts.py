"""Frameworks that assume one disk give one machine's results on hosts with their own disks."""

import re
import shlex
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PYTHON = shlex.quote(sys.executable)
RUN = f"{PYTHON} -m arignote run"
SCRIPT = (Path(__file__).parents[1] / "support/user_scripts/one_disk.py").read_text()
ONE_MACHINE = f"{PYTHON} -m torch.distributed.run --master-addr=127.0.0.1 --nproc-per-node=2"


def results(text):
    """Return what each worker has found."""
    return dict(re.findall(r"RESULT (\d) (.*)", text))


def names_in(folder):
    return sorted(
        str(one.relative_to(folder)) for one in folder.rglob("*") if "tfevents" not in one.name
    )


@pytest.mark.parametrize(
    "use", ["trainer", "each_node", "lightning", "accelerate", "checkpoint", "barriers"]
)
def test_a_first_and_a_second_run_are_as_on_one_machine(lab, use):
    runs = range(1 if use in ("each_node", "barriers") else 2)
    lab(
        "\n".join(
            [
                "mkdir ../alone; cp train.py ../alone; export ACCELERATE_USE_CPU=true",
                *(f"note run{n} {RUN} --hosts localhost,b train.py {use} {n}" for n in runs),
                "cd ../alone",
                *(f"note alone{n} {ONE_MACHINE} train.py {use} {n}" for n in runs),
            ]
        ),
        SCRIPT,
    )
    found = [results(lab.log(f"run{n}")) for n in runs]
    assert found == [results(lab.log(f"alone{n}")) for n in runs]
    assert all(len(one) == 2 for one in found) and len({one["1"] for one in found}) == len(runs)
    assert names_in(lab.project / "out") == names_in(lab.top / "disk0/alone/out")
    for n in runs:
        assert not re.search("already replaced|not come back|not be fetched", lab.log(f"run{n}"))
