"""What it costs that the workers on two hosts see the same files.

    python benchmarks/ssh_files.py training --beside PYTHON_OF_ANOTHER_VERSION
    python benchmarks/ssh_files.py start --files 250000 --files 1000000

Two emulated hosts have own disks, and a firewall that only admits ssh. Many small files take
long on a real disk, so let TMPDIR name a tmpfs with four million inodes for `start`.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import click
from unchanged_script import NETLAB, echo_headings, echo_row

sys.path.append(str(Path(__file__).parents[1] / "tests/support/helpers"))
import obstacles

PREPARE = """
ON=$(command -v ssh); TOP=$PWD
for n in 0 1; do $ON h$n "cd $TOP; N=$n sh -e setup.sh"; done
export PATH=$TOP/bin:$PATH HOME=$TOP/home OMP_NUM_THREADS=1
unset XDG_CACHE_HOME PYTHONDONTWRITEBYTECODE; cd home/project; : > $TOP/disk1/.bashrc
timed() { row=$1; shift; begun=$(date +%s.%N); "$@"
    echo "figure|$row|whole command, s|$(awk "BEGIN {print $(date +%s.%N) - $begun}")"; }
"""
RUN = "-m arignote run --hosts localhost,b --set launch.launcher=ssh --set launch.copy_gb=100"
TRAINING = """
import glob, os, statistics, sys, time, numpy, torch, torch.distributed as dist
from PIL import Image
dist.init_process_group("gloo")
rank, model = dist.get_rank(), torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
def seconds(function):
    begun = time.perf_counter()
    function()
    return time.perf_counter() - begun
def show(what, value):
    rank and print(f"figure|{what}|{sys.argv[1]}|{value}")
def step():
    model(torch.ones(8)).sum().backward()
def save_and_go_on():
    rank or torch.save(weights, "model.pt")
    dist.barrier(), [step() for _ in range(10)]
class Images(torch.utils.data.Dataset):
    def __len__(self):
        return len(paths)
    def __getitem__(self, index):
        return torch.from_numpy(numpy.array(Image.open(paths[index])))
def read_all():
    for path in paths:
        with open(path, "rb") as file:
            file.read()
step()
barriers = [seconds(dist.barrier) for _ in range(200)]
show("a barrier without changes, ms", 1e3 * statistics.median(barriers))
weights = torch.zeros(125_000_000 * (rank == 0))
dist.barrier()
show("saving 500 MB, a barrier and ten steps, s", seconds(save_and_go_on))
rank or os.remove("model.pt")
paths = sorted(glob.glob("images/*/*"))[:4000]
loader = torch.utils.data.DataLoader(Images(), 64)
for what, epoch in (("loading a small PNG", lambda: list(loader)), ("only reading it", read_all)):
    rank and show(f"{what}, µs", 1e6 * min(seconds(epoch) for _ in range(4)) / len(paths))
dist.barrier()
"""
START = """
import os, psutil, sys, time
if os.environ["RANK"] == "0":
    print(f"figure|{sys.argv[1]}|first line, s|{time.time() - float(sys.argv[2])}")
    def peak(process):
        return int(open(f"/proc/{process.pid}/status").read().split("VmHWM:")[1].split()[0])
    texts = {one: " ".join(one.info["cmdline"] or ()) for one in psutil.process_iter(["cmdline"])}
    ours = [one for one, text in texts.items() if "agent import" in text or " -m arignote" in text]
    print(f"figure|{sys.argv[1]}|MB|{sum(peak(one) for one in ours if one.name() != 'sh') / 1e3}")
"""


def measure(script: str, files: int, rate: str, lines: str) -> dict[str, dict[str, list[float]]]:
    """Run shell lines in a folder with so many small images; return the figures that they print."""
    from PIL import Image

    with TemporaryDirectory() as folder:
        (project := Path(folder, "disk0/project")).mkdir(parents=True)
        Image.frombytes("RGB", (32, 32), os.urandom(3072)).save(image := Path(folder, "a.png"))
        data = image.read_bytes() if script is TRAINING else b""
        for number in range(files):
            if number % 1000 == 0:
                (images := project / f"images/{number // 1000}").mkdir(parents=True)
            (images / f"{number}.png").write_bytes(data)
        Path(folder, "setup.sh").write_text(obstacles.OWN_MACHINE)
        (project / "train.py").write_text(script)
        lab = [sys.executable, NETLAB, "2", rate, "--", "sh", "-ec", PREPARE + lines]
        done = subprocess.run(lab, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode:
        raise click.ClickException(done.stderr)
    figures: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for line in filter(lambda one: "figure|" in one, done.stdout.splitlines()):
        _, row, column, value = line.split("|")
        figures[row][column].append(float(value))
    return figures


def echo(figures: dict[str, dict[str, list[float]]], first: str) -> None:
    """Print the medians, with the least and the most."""
    columns = list(next(iter(figures.values())))
    echo_headings(first, *columns)
    for row, cells in figures.items():
        texts = (
            f"{median(one):.4g}" + (f" ({min(one):.4g} to {max(one):.4g})" if one[1:] else "")
            if (one := cells.get(column))
            else ""
            for column in columns
        )
        echo_row(row, *texts)


@click.group(help=__doc__)
def main() -> None:
    pass


@main.command()
@click.option("--beside", help="The Python of another version of Arignote.")
@click.option("--files", default=4000, help="The size of the folder.")
@click.option("--runs", default=3, help="Of each version, in turns.")
def training(beside: str | None, files: int, runs: int) -> None:
    """A barrier, a save that nobody reads, and a loader, on the second host at 100 Mbit/s."""
    pythons = {"now": sys.executable} | ({"beside": beside} if beside else {})
    # Each version has a mirror of its own.
    lines = "".join(
        f"echo 'export XDG_CACHE_HOME=~/{name}' > $TOP/disk1/.bashrc\n"
        f"{python} {RUN} train.py {name}\n"
        for name, python in pythons.items()
    )
    echo(measure(TRAINING, files, "100mbit", lines * runs), f"{files:,} files")


@main.command()
@click.option("--files", multiple=True, default=[250_000, 1_000_000])
@click.option("--runs", default=3, help="Of the unchanged folder and of rsync, in turns.")
def start(files: tuple[int, ...], runs: int) -> None:
    """The time up to the script's first line at 1 Gbit/s, and our processes' peak memory."""

    def run(row: str) -> str:
        return f"timed '{row}' {sys.executable} {RUN} train.py '{row}' $(date +%s.%N)\n"

    mirror = "$(cd $TOP/disk1; echo .cache/*/*/*/work/project/images)"
    rsync = f"timed 'rsync -a, unchanged' rsync -a images/ b:$HOME/{mirror}\n"
    empty = f"(mkdir -p ../empty; cp train.py ../empty; cd ../empty; {run('no data')})\n"
    for count in files:
        lines = run("first copy") + (empty + run("unchanged") + rsync) * runs
        echo(measure(START, count, "1gbit", lines), f"{count:,} files")


if __name__ == "__main__":
    main()
