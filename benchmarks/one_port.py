"""Compare forwarded connections with gloo's direct ones, on two emulated hosts.

    python benchmarks/one_port.py messages
    python benchmarks/one_port.py start

For the messages, one pair of workers has both kinds of group, and uses them in turns. The start is
the time of `init_process_group`, which includes that of the relay. All figures are medians.
"""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import click
from unchanged_script import NETLAB, echo_headings, echo_row

sys.path.append(str(Path(__file__).parents[1] / "tests/support/helpers"))
import obstacles

LINKS = {
    "100 Mbit/s": "100mbit",
    "1 Gbit/s": "1gbit",
    "100 Mbit/s, 50 ms": "100mbit --delay 50",
}
LONG_BYTES = 8_000_000
TURNS = 7
STARTS = 3


def on_hosts(link, task, mode, setup="true", master="h0"):
    """Run `task` on two hosts, and return what the first has measured."""
    variables = f"ARIGNOTE_RULE=bsp ARIGNOTE_CONNECT={mode} MASTER_ADDR={master} MASTER_PORT=29500"
    program = shlex.join([sys.executable, str(Path(__file__).resolve()), "worker", task])
    command = f"{variables} RANK=$N WORLD_SIZE=2 OMP_NUM_THREADS=1 {program}"
    with TemporaryDirectory() as folder:

        def on(host, line):
            return f"ssh h{host} {shlex.quote(f'set -e; cd {folder}; N={host}; {line}')}"

        lines = f"{on(0, setup)}; {on(1, setup)}; {on(1, command)} & {on(0, command)}; wait $!"
        lab = [sys.executable, NETLAB, "2", *LINKS[link].split(), "--", "sh", "-ec", lines]
        done = subprocess.run(lab, capture_output=True, text=True, check=False)
        if done.returncode:
            raise click.ClickException(done.stderr)
        return json.loads(Path(folder, "result-0").read_text())


@click.group()
def main():
    """Print a table."""


@main.command()
def messages():
    """Send 8 MB both ways at once, and 8 bytes there and back."""
    long = "8 MB direct, Mbit/s", "forwarded", "ratio"
    echo_headings("link", "through", *long, "8 bytes direct, ms", "forwarded")
    for link in LINKS:
        for way, more in (("one port", ()), ("ssh", (obstacles.SSH, "localhost"))):
            found = on_hosts(link, "messages", "one-port", *more)
            direct, ours = (8e-6 * LONG_BYTES / found[f"long {one}"] for one in ("direct", "ours"))
            short = (f"{1e3 * found[f'short {one}']:.2f}" for one in ("direct", "ours"))
            echo_row(link, way, f"{direct:.0f}", f"{ours:.0f}", f"{ours / direct:.2f}", *short)


@main.command()
def start():
    """Time `init_process_group`. The firewall drops packets without an answer."""
    echo_headings("link", "`direct`, s", "`auto`", "`auto` behind a firewall")
    ways = ("direct", "true"), ("auto", "true"), ("auto", obstacles.firewall())
    for link in list(LINKS)[1:]:
        turns = [[on_hosts(link, "start", *way)["start"] for way in ways] for _ in range(STARTS)]
        echo_row(link, *(f"{median(times):.2f}" for times in zip(*turns, strict=True)))


@main.command(hidden=True)
@click.argument("task")
def worker(task):
    """Measure as one of the two workers."""
    import torch
    import torch.distributed as dist

    rank = int(os.environ["RANK"])
    other = 1 - rank
    files = dist.FileStore("store")
    groups = {"direct": dist.ProcessGroupGloo(files, rank, 2)} if task == "messages" else {}
    seconds = defaultdict(list)
    leaving, arriving = torch.randint(256, (2, LONG_BYTES), dtype=torch.uint8)

    def timed(name, function, *arguments):
        begun = time.perf_counter()
        function(*arguments)
        seconds[name].append(time.perf_counter() - begun)

    def there_and_back(group):
        for call in (group.recv, group.send) if rank else (group.send, group.recv):
            call([arriving[:8]], other, 0).wait()

    def both_ways(group):
        receive = group.recv([arriving], other, 1)
        # gloo announces a receive on the same connection, where it must not wait behind 8 MB.
        there_and_back(group)
        group.send([leaving], other, 1).wait()
        receive.wait()
        there_and_back(group)

    files.set(f"ready {rank}", "")
    files.wait([f"ready {other}"])
    timed("start", dist.init_process_group, "gloo")
    groups["ours"] = dist.group.WORLD
    for _ in range(TURNS if task == "messages" else 0):
        for name, group in groups.items():
            for _ in range(5):
                timed(f"short {name}", there_and_back, group)
            timed(f"long {name}", both_ways, group)
    Path(f"result-{rank}").write_text(json.dumps({k: median(v) for k, v in seconds.items()}))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
