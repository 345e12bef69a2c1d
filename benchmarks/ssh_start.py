"""Compare the time to the first step of `arignote run` over ssh and of manual torchrun launches.

    python benchmarks/ssh_start.py [--bare first|again]

Two emulated hosts have own disks, and a firewall that only admits ssh. Nothing needs copying. By
hand, the tunnel is open already, and both torchruns start at the same moment.

With `--bare`, the second host lacks this Python environment. `first` compares the time until the
workers start with tar through ssh for the same files. `again` compares a start that has nothing to
send with a start in an installed environment.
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
mkdir home/project; touch home/project/empty.py; cp train.py home/project; cd home/project
ours="{python} -m arignote run --hosts localhost,b"
"""
BY_HAND = """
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
FIRST = """
{python} -c 'from arignote.ssh.python.contents import Contents
print(*Contents().files, sep="\\n")' > $TOP/files
since() {{ awk "BEGIN {{ print $(date +%s.%N) - $begun }}"; }}
$ON h1 mount -t tmpfs tmpfs {prefix}
for _ in $(seq {starts}); do
    sync; begun=$(date +%s.%N)
    tar -chf - --hard-dereference -T $TOP/files | ssh b "mkdir ~/tar && tar -xf - -C ~/tar"
    echo; echo seconds tar $(since)
    rm -rf $TOP/disk1/tar; sync; begun=$(date +%s.%N)
    $ours --rule qsgd empty.py 2>&1 | while read -r line; do
        case $line in *workers:*) echo seconds first $(since);; *) echo "$line";; esac
    done
    rm -rf $TOP/disk1/.cache
done
"""
AGAIN = """
echo "export XDG_CACHE_HOME={cache}" > $TOP/disk1/.bashrc
for kind in {kinds}; do
    $ON h1 mount -t tmpfs tmpfs {prefix}
    $ours --rule qsgd train.py copy$kind $(date +%s.%N)
    $ON h1 umount {prefix}
    $ours --rule qsgd train.py installed$kind $(date +%s.%N)
done
"""
KINDS = {
    None: (BY_HAND, {"hand": "two torchruns by hand", "ours": "`arignote run` over ssh"}),
    "first": (FIRST, {"tar": "tar through ssh", "first": "the first copy, until workers start"}),
    "again": (AGAIN, {"installed": "an installed environment", "copy": "a copy"}),
}


@click.command(help=__doc__)
@click.option("--starts", default=3, help="Of each kind, in turns.")
@click.option("--bare", type=click.Choice(["first", "again"]))
@click.option("--cache", type=Path, help="A folder that keeps the copy for the next `again`.")
def main(starts: int, bare: str | None, cache: Path | None) -> None:
    steps, names = KINDS[bare]
    with TemporaryDirectory() as folder:
        Path(folder, "setup.sh").write_text(obstacles.OWN_MACHINE)
        Path(folder, "train.py").write_text(SCRIPT)
        cache = (cache or Path(folder, "cache")).absolute()
        kinds = ("-warm-up" if not cache.exists() else "") + " ''" * starts
        cache.mkdir(exist_ok=True)
        places = {"python": sys.executable, "prefix": sys.prefix, "cache": cache}
        lines = (LINES + steps).format(starts=starts, kinds=kinds, **places)
        lab = [sys.executable, NETLAB, "2", "1gbit", "--", "sh", "-ec", lines]
        done = subprocess.run(lab, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode:
        raise click.ClickException(done.stderr)
    rows = [line.split() for line in done.stdout.splitlines() if line.startswith("seconds")]
    for line in (done.stdout + done.stderr).splitlines():
        if "Python environment" in line:
            click.echo(line)
    echo_headings("start", "seconds" if bare == "first" else "first step, s", "least", "most")
    for kind, name in names.items() if starts else ():
        seconds = [float(row[2]) for row in rows if row[1] == kind]
        echo_row(name, *(f"{pick(seconds):.1f}" for pick in (median, min, max)))


if __name__ == "__main__":
    main()
