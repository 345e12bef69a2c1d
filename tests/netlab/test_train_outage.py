"""`arignote train` waits for a link that is away for a minute, and loses nothing by that."""

import json
import re

import pytest
from ssh_lab import ARIGNOTE

from arignote.models.digits import DigitsMLP

pytestmark = pytest.mark.slow

TRAIN = f"{ARIGNOTE} train held.py:Net --hosts localhost,b --set launch.threads=1"
TRAIN += " --set launch.bind=false --epochs 2"
HELD = f"""
import itertools, os, time
import arignote
from arignote.models.digits import DigitsMLP

batches = itertools.count(1)

class Net(DigitsMLP):
    defaults = {DigitsMLP.defaults}

    def loss(self, batch):
        if next(batches) == 5 and arignote.rank() == 0 and os.path.exists("hold"):
            open("held", "w").close()
            while os.path.exists("hold"):
                time.sleep(0.05)
        return super().loss(batch)
"""
DROP = """nft 'table inet away {
    chain in { type filter hook input priority 0; iifname eth0 drop; }
    chain out { type filter hook output priority 0; oifname eth0 drop; }
}'"""
OUTAGES = {
    "lost link": ("ip link set eth0 down", "ip link set eth0 up"),
    "dropped packets": (DROP, "nft delete table inet away"),
    "suspended command": ("kill -STOP $run", "kill -CONT $run"),
}


@pytest.mark.parametrize(
    ("mpi", "outage"), [*(("openmpi", outage) for outage in OUTAGES), ("mpich", "lost link")]
)
def test_the_run_ends_with_the_undisturbed_weights(mpi_lab, mpi, outage):
    (mpi_lab.project / "held.py").write_text(HELD)
    away, back = OUTAGES[outage]
    lines = f"""
        ssh b 'mkdir -p "my project"; cat > "my project/held.py"' < held.py
        note calm {TRAIN} --out calm
        touch hold
        {TRAIN} --out disturbed > $TOP/disturbed.log 2>&1 & run=$!
        while [ ! -e held ] && kill -0 $run; do sleep 0.1; done
        {away}
        rm hold; sleep 60
        {back}
        wait $run; echo "exit $?" >> $TOP/disturbed.log
    """
    mpi_lab(lines, mpi=mpi)
    mpi_lab.log("calm")
    said = mpi_lab.log("disturbed")
    assert "resumed from" not in said
    if outage != "suspended command":
        assert re.search(
            r"waiting for worker 1 .*\n(.*\n)*.* is continuing after a wait of \d+ s", said
        )
    calm, disturbed = (
        json.loads((mpi_lab.project / run / "summary.json").read_text())["weights_sha256"]
        for run in ("calm", "disturbed")
    )
    assert calm == disturbed
