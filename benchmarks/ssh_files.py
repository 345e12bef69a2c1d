"""Measure the overhead of synchronizing files between the workers on two hosts.

\b
    python benchmarks/ssh_files.py --beside PYTHON_OF_ANOTHER_VERSION [PART]...

\b
    barrier   a barrier without changes, and a loader's reads on the second host
    saves     how much longer a save, a barrier and 40 steps take than with a file outside
    shard     the time from the close of a file on the second host until the first has read it
    start     the start with many unchanged files, at 1 Gbit/s

Without a PART, all run. The first three have 100 Mbit/s. The two emulated hosts have their own
disks in memory, and a firewall that only admits ssh. The floor is the same without our files: the
group's own barrier, a read by the unpatched `FileIO`, `ssh cat`, and `rsync -a`.
"""

from __future__ import annotations

import shlex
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

Figures = dict[str, dict[str, list[float]]]
PARTS = ("barrier", "saves", "shard", "start")
MBIT = 100
SHARD, WHOLE = "a shard of b arrives, s", "unchanged files: the whole command, s"
DISK = "mkdir disk$N; mount -t tmpfs -o nr_inodes=0,mode=755 tmpfs disk$N\n"
PREPARE = """
ON=$(command -v ssh); TOP=$PWD
for n in 0 1; do $ON h$n "cd $TOP; N=$n sh -e setup.sh"; done
export PATH=$TOP/bin:$PATH HOME=$TOP/home OMP_NUM_THREADS=1
unset PYTHONDONTWRITEBYTECODE; mkdir home/project; cd home/project; cp $TOP/train.py .
timed() { cell=$1; shift; begun=$(date +%s.%N); "$@"
    echo "figure|$cell|$(awk "BEGIN {print $(date +%s.%N) - $begun}")"; }
own_cache() { export XDG_CACHE_HOME=$HOME/$1
    $ON h1 "echo export XDG_CACHE_HOME=$HOME/$1 > $HOME/.bashrc"; }
"""
RUN = "-m arignote run --hosts localhost,b --set launch.launcher=ssh --set launch.copy_gb=100"
FILL = """
import io, os, sys
from PIL import Image
data = io.BytesIO()
if sys.argv[2] == "images":
    Image.frombytes("RGB", (32, 32), os.urandom(3072)).save(data, "png")
for number in range(int(sys.argv[1])):
    if number % 1000 == 0:
        os.makedirs(folder := f"images/{number // 1000}")
    with open(f"{folder}/{number}.png", "wb") as file:
        file.write(data.getvalue())
"""
TRAINING = """
import glob, io, os, statistics, sys, time, numpy, torch, torch.distributed as dist
from pathlib import Path
from PIL import Image
column, save_mb, shard_mb, *parts = sys.argv[1:]
dist.init_process_group("gloo")
rank, model = dist.get_rank(), torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256))
def seconds(function):
    begun = time.monotonic()
    function()
    return time.monotonic() - begun
def show(row, value, column=column, worker=1):
    if rank == worker:
        print(f"figure|{row}|{column}|{value}", flush=True)
def steps(count):
    for _ in range(count):
        model(torch.ones(256)).sum().backward()

def barrier():
    group = dist.group.WORLD
    for cell, call in ((column, dist.barrier), ("floor", lambda: group.barrier().wait())):
        times = [seconds(call) for _ in range(300)]
        show("a barrier without changes, ms", 1e3 * statistics.median(times), cell)
    def read(path, opener):
        with opener(path, "rb") as file:
            file.read()
    paths = sorted(glob.glob("images/*/*"))
    for row, cell, load in [
        ("loading a small PNG, µs", column, lambda path: numpy.array(Image.open(path))),
        ("only reading it, µs", column, lambda path: read(path, open)),
        ("only reading it, µs", "floor", lambda path: read(path, sys.modules["_io"].FileIO)),
    ] if rank == 1 else []:
        epochs = [seconds(lambda: list(map(load, paths))) for _ in range(4)]
        show(row, 1e6 * min(epochs) / len(paths), cell)

def saves():
    weights = torch.rand(int(save_mb) * 250_000, generator=torch.Generator().manual_seed(0))
    def training(folder, savers):
        path = Path(folder, f"model-{len(savers)}.pt")
        dist.barrier()
        begun = time.monotonic()
        if rank in savers:
            torch.save(weights, path)
        dist.barrier()
        steps(40)
        taken = time.monotonic() - begun
        path.unlink(missing_ok=True)
        return taken
    training(Path.home(), [0, 1])  # The first use of so much memory is slower.
    for who, savers in (("worker 0 saves", [0]), ("all save one name", [0, 1])):
        outside = training(Path.home(), savers)
        show(f"{who}, {save_mb} MB: delay, s", training(".", savers) - outside)

def shard():
    size, path = int(shard_mb) * 10**6, Path("shard-1.pt")
    if rank == 1:
        path.write_bytes(os.urandom(size))
    # The emulated hosts have one clock.
    closed = torch.tensor(time.monotonic(), dtype=torch.float64)
    dist.barrier()
    assert rank == 1 or len(path.read_bytes()) == size
    arrived = time.monotonic()
    dist.broadcast(closed, 1)
    show("a shard of b arrives, s", arrived - closed.item(), worker=0)
    if rank == 0:
        path.unlink()

steps(8)
for part in parts:
    globals()[part]()
    dist.barrier()
"""
START = """
import os, sys, time
if os.environ["RANK"] == "1" and sys.argv[1:]:
    seconds = time.time() - float(sys.argv[2])
    print(f"figure|unchanged files: the first line on b, s|{sys.argv[1]}|{seconds}")
"""


def measure(script: str, files: str, rate: str, lines: list[str]) -> Figures:
    """Run shell commands on emulated hosts with generated `files`; parse the measurements."""
    with TemporaryDirectory() as folder:
        Path(folder, "setup.sh").write_text(DISK + obstacles.OWN_MACHINE)
        Path(folder, "fill.py").write_text(FILL)
        Path(folder, "train.py").write_text(script)
        text = "\n".join([PREPARE, f"{shlex.quote(sys.executable)} $TOP/fill.py {files}", *lines])
        lab = [sys.executable, NETLAB, "2", rate, "--", "sh", "-ec", text]
        done = subprocess.run(lab, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode:
        raise click.ClickException(done.stderr)
    figures: Figures = defaultdict(lambda: defaultdict(list))
    for line in done.stdout.splitlines():
        if "figure|" in line:
            _, row, column, value = line.split("|")
            figures[row][column].append(float(value))
    return figures


def beside_folder(files: int) -> list[str]:
    """Return shell commands that create `files` files in `../data` and a symlink to it."""
    fill = f"{shlex.quote(sys.executable)} $TOP/fill.py {files} empty"
    return [f"mkdir ../data; (cd ../data; {fill}); ln -s ../data"] if files else []


def training(
    pythons: dict[str, str], runs: int, parts: list[str], save_mb: int, shard_mb: int, outside: int
) -> Figures:
    """Run the benchmarks that need a process group, together in the same training runs."""
    # With fixed bits, every step sends the same.
    script = f"--rule qsgd:bits=32 train.py {{}} {save_mb} {shard_mb} {' '.join(parts)}"
    turn = [
        f"own_cache {name}; {python} {RUN} {script.format(name)}"
        for name, python in pythons.items()
    ]
    if "shard" in parts:
        # The clock starts with the first byte, after the login.
        turn += [
            f"$ON h1 'head -c {shard_mb}MB /dev/urandom > /dev/shm/shard'",
            f"ssh b 'echo begin; cat /dev/shm/shard' | {{ grep -aq begin || exit; "
            f"timed '{SHARD}|floor' dd of=/dev/null bs=1M; }}",
        ]
    images = 2000 if "barrier" in parts else 0
    figures = measure(
        TRAINING, f"{images} images", f"{MBIT}mbit", [*beside_folder(outside), *turn * runs]
    )
    for column, times in figures.get(SHARD, {}).items():
        shares = [8 * shard_mb / seconds / MBIT for seconds in times]
        figures[f"its {shard_mb} MB, as a share of the link's rate"][column] = shares
    return figures


def start(pythons: dict[str, str], runs: int, files: int, outside: int) -> Figures:
    """Time each version's first copy of the files, and then its starts with no changes."""
    first, turn = [], []
    for name, python in pythons.items():
        run = f"{python} {RUN} train.py"
        first += [f"own_cache {name}; timed 'the first copy of {files:,} files, s|{name}' {run}"]
        turn += [f"own_cache {name}; timed '{WHOLE}|{name}' {run} {name} $(date +%s.%N)"]
    first += ["mirror=$($ON h1 \"find $HOME/now -path '*/project/images' -print -quit\")"]
    turn += [f"timed '{WHOLE}|floor' rsync -a --dry-run images/ b:$mirror"]
    return measure(START, f"{files} empty", "1gbit", beside_folder(outside) + first + turn * runs)


def echo(figures: Figures, columns: list[str]) -> None:
    """Print each measurement as a table row of medians and ranges."""

    def text(values: list[float]) -> str:
        spread = f" ({min(values):.3g} to {max(values):.3g})" if values[1:] else ""
        return f"{median(values):.3g}{spread}" if values else ""

    for row, cells in figures.items():
        echo_row(row, *(text(cells[column]) for column in columns))


@click.command(help=__doc__)
@click.argument("parts", nargs=-1, type=click.Choice(PARTS))
@click.option("--beside", help="The Python of another version of Arignote.")
@click.option("--runs", default=3, help="Of each version, in turns.")
@click.option("--save-mb", default=500)
@click.option("--shard-mb", default=60)
@click.option("--files", default=250_000, help="The size of the folder for `start`.")
@click.option("--outside", default=0, help="The files of an outside folder that is copied too.")
def main(
    parts: tuple[str, ...],
    beside: str | None,
    runs: int,
    save_mb: int,
    shard_mb: int,
    files: int,
    outside: int,
) -> None:
    given = {"now": sys.executable} | ({"beside": beside} if beside else {})
    pythons = {name: shlex.quote(str(Path(path).absolute())) for name, path in given.items()}
    parts, columns = parts or PARTS, [*pythons, "floor"]
    echo_headings("", *columns)
    if of_training := [part for part in parts if part != "start"]:
        echo(training(pythons, runs, of_training, save_mb, shard_mb, outside), columns)
    if "start" in parts:
        echo(start(pythons, runs, files, outside), columns)


if __name__ == "__main__":
    main()
