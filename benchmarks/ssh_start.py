"""When the first step ends with `arignote run` over ssh, and with two torchruns by hand.

    python benchmarks/ssh_start.py

Two emulated hosts have own disks, and a firewall that only admits ssh. Nothing needs copying. By
hand, the tunnel is open already, and both torchruns start at the same moment.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import click
from unchanged_script import NETLAB, echo_headings, echo_row

sys.path.append(str(Path(__file__).parents[1] / "tests/support/helpers"))
import obstacles

SCRIPT = """
import os, sys, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
model(torch.randn(4, 64)).sum().backward()
optimizer.step()
if dist.get_rank() == 0:
    print("seconds", sys.argv[1], time.time() - float(sys.argv[2]))
dist.destroy_process_group()
"""
LINES = """
ON=$(command -v ssh); TOP=$PWD
for n in 0 1; do $ON h$n "cd $TOP; N=$n sh -e setup.sh"; done
export PATH=$TOP/bin:$PATH HOME=$TOP/home OMP_NUM_THREADS=1
unset XDG_CACHE_HOME PYTHONDONTWRITEBYTECODE
mkdir home/project; cp train.py home/project; cd home/project
ours="{python} -m arignote run --hosts localhost,b"
$ours --rule qsgd train.py warm-up 0
ssh -N -R 29500:localhost:29500 b &
by_hand="env ARIGNOTE_RULE=qsgd ARIGNOTE_CONNECT=tunnel OMP_NUM_THREADS=1 {python}
    -m torch.distributed.run --nnodes=2 --master-addr=localhost"
for _ in $(seq {starts}); do
    $ours --rule qsgd train.py ours $(date +%s.%N)
    $ON h1 $by_hand --node-rank=1 $TOP/train.py &
    $by_hand --node-rank=0 train.py hand $(date +%s.%N); wait $!
done
"""


@click.command(help=__doc__)
@click.option("--starts", default=3, help="Of each kind, in turns.")
def main(starts: int) -> None:
    with TemporaryDirectory() as folder:
        Path(folder, "setup.sh").write_text(obstacles.OWN_MACHINE)
        Path(folder, "train.py").write_text(SCRIPT)
        lines = LINES.format(python=sys.executable, starts=starts)
        lab = [sys.executable, NETLAB, "2", "1gbit", "--", "sh", "-ec", lines]
        done = subprocess.run(lab, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode:
        raise click.ClickException(done.stderr)
    rows = [line.split() for line in done.stdout.splitlines() if line.startswith("seconds")]
    echo_headings("start", "first step, s", "least", "most")
    for kind, name in (("hand", "two torchruns by hand"), ("ours", "`arignote run` over ssh")):
        seconds = [float(row[2]) for row in rows if row[1] == kind]
        echo_row(name, *(f"{pick(seconds):.1f}" for pick in (median, min, max)))


if __name__ == "__main__":
    main()
