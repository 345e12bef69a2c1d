"""A worker that ends with 0 before it joins the others."""

import pytest
from ssh_lab import ARIGNOTE

pytestmark = pytest.mark.slow

RUN = f"{ARIGNOTE} run --hosts localhost,b"
LACKS_DATA = """
import os, sys
if not os.path.isdir("/home/first-user/" + "photos/cats"):
    print("there are no photos", file=sys.stderr)
    sys.exit(0)
from torch.distributed.device_mesh import init_device_mesh
init_device_mesh("cpu", (2,))
"""
GROUPS = """
import os, sys, time, torch.distributed as dist
if sys.argv[1] != "alone":
    dist.init_process_group("gloo")
    dist.destroy_process_group()
if os.environ["RANK"] == "0" and sys.argv[1] == "twice":
    dist.init_process_group("gloo")
elif os.environ["RANK"] == "0":
    time.sleep(8)
"""


@pytest.mark.cold
def test_the_run_ends_with_the_advice_last(lab):
    lab(
        f"""mkdir -p ~/photos/cats; touch ~/photos/cats/1.jpg
        note run {RUN} --rule auto --restarts 2 train.py""",
        LACKS_DATA,
    )
    text = lab.log("run", 1)
    assert "there are no photos" in text and "(restart " not in text and "Traceback" not in text
    last = text.splitlines()[-1]
    assert "worker 1 on b exited with code 0 without joining" in last, text
    assert "--copy ~/photos" in last, text


def test_only_a_group_that_the_worker_has_not_joined_counts(lab):
    (lab.project / "both.sh").write_text(
        'python train.py once\n[ "$RANK" = 1 ] || torchrun train.py once\n'
    )
    lab(
        f"""for how in once alone twice; do note $how {RUN} train.py $how; done
        note shell {RUN} both.sh""",
        GROUPS,
    )
    assert "joining" not in lab.log("once") + lab.log("alone")
    assert "worker 0 on localhost is waiting for it" in lab.log("shell", 1).splitlines()[-1]
    # Within one process, the worker itself may be the first to notice that the other has gone.
    last = lab.log("twice", 1).splitlines()[-1]
    assert "init_process_group" in last or "after worker 1 had exited" in last
