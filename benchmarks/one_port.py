"""Compare Arignote's single-port forwarding with direct gloo connections on two emulated hosts.

    python benchmarks/one_port.py messages
    python benchmarks/one_port.py start
    python benchmarks/one_port.py tunnel [--beside PYTHON]

For the messages, one pair of workers has both kinds of group, and uses them in turns. The start is
the time of `init_process_group`, which includes that of the relay. The tunnel is that of a real
`arignote run`, whose workers also time plain sockets through a plain ssh. All figures are medians.
"""

from __future__ import annotations

import json
import os
import shlex
import socket
import subprocess
import sys
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import partial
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
BUCKET_BYTES = 25 << 20
"""DDP's default. With two workers, an all-reduce sends this much in each direction."""
PARTS = 8
"""With 4 bits, a message of qsgd is about an eighth of a bucket."""
TUNNEL_TURNS, SMALL_CALLS, STALL_SECONDS = 5, 40, 0.035
PLAIN_SSH = {"plain ssh": (29601, ""), "plain ssh with AES": (29602, "-c aes128-gcm@openssh.com")}
"""The port and the options of each tunnel that we compare with."""
RUN = "-m", "arignote", "run", "--hosts=localhost,b", "--rule=bsp", "--set=launch.launcher=ssh"
OWN_MACHINES = """
ON=$(command -v ssh); TOP=$PWD
for n in 0 1; do $ON h$n "cd $TOP; N=$n sh -e setup.sh"; done
export PATH=$TOP/bin:$PATH HOME=$TOP/home OMP_NUM_THREADS=1
unset XDG_CACHE_HOME
mkdir home/project; cd home/project
"""


def on_hosts(link, task, mode, setup="true", master="h0"):
    """Run `task` on two emulated hosts, and return the first host's measurements."""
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
    """Benchmark forwarded connections and print the results as a table."""


@main.command()
def messages():
    """Measure bandwidth with 8 MB messages in both directions, and latency with 8 bytes."""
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
    """Time `init_process_group` with and without a firewall that silently drops packets."""
    echo_headings("link", "`direct`, s", "`auto`", "`auto` behind a firewall")
    ways = ("direct", "true"), ("auto", "true"), ("auto", obstacles.firewall())
    for link in list(LINKS)[1:]:
        turns = [[on_hosts(link, "start", *way)["start"] for way in ways] for _ in range(STARTS)]
        echo_row(link, *(f"{median(times):.2f}" for times in zip(*turns, strict=True)))


@main.command()
@click.option("--beside", metavar="PYTHON", help="The Python of another version of Arignote.")
@click.option("--runs", default=3, help="Of each version, in turns.")
@click.option("--link", default="1 Gbit/s", type=click.Choice(list(LINKS)))
def tunnel(beside, runs, link):
    """Time collectives under `arignote run`, behind firewalls that only admit ssh."""
    pythons = {"this version": sys.executable} | ({"beside it": beside} if beside else {})
    lines = [OWN_MACHINES]
    for port, options in PLAIN_SSH.values():
        lines.append(f"ssh {options} -R {port}:127.0.0.1:{port} b sleep infinity > /dev/null &")
    for _ in range(runs):
        for name, python in pythons.items():
            lines.append(
                shlex.join([python, *RUN, str(Path(__file__).resolve()), "in-tunnel", name])
            )
    with TemporaryDirectory() as folder:
        Path(folder, "setup.sh").write_text(obstacles.OWN_MACHINE)
        lab = [sys.executable, NETLAB, "2", *LINKS[link].split(), "--", "sh", "-ec"]
        done = subprocess.run(
            [*lab, "\n".join(lines)], cwd=folder, capture_output=True, text=True, check=False
        )
    if done.returncode or "through an ssh tunnel" not in done.stderr:
        raise click.ClickException(done.stderr)
    seconds = defaultdict(list)
    for line in done.stdout.splitlines():
        if line.startswith("["):
            size, what, version, times = json.loads(line)
            seconds[size, what, version] += times
    echo_headings("25 MiB each way", "version", "Mbit/s", "least", "most")
    for (size, *names), times in sorted(seconds.items()):
        if size == "large":
            rates = [8e-6 * BUCKET_BYTES / one for one in times]
            echo_row(*names, *(f"{pick(rates):.0f}" for pick in (median, min, max)))
    click.echo()
    echo_headings("4 bytes", "version", "ms", "most", f"calls over {1e3 * STALL_SECONDS:.0f} ms")
    for (size, *names), times in sorted(seconds.items()):
        if size == "small":
            stalls = f"{sum(one > STALL_SECONDS for one in times)} of {len(times)}"
            echo_row(*names, *(f"{1e3 * pick(times):.1f}" for pick in (median, max)), stalls)


@main.command("in-tunnel", hidden=True)
@click.argument("version")
def in_tunnel(version):
    """Time collectives through the ssh tunnel as one of two `arignote run` workers."""
    import torch
    import torch.distributed as dist

    try:
        from arignote.drop_in.qsgd import route
        from arignote.drop_in.qsgd.codec import ExactCodec
    except ImportError:
        from arignote.qsgd import route  # This is their place in 0.6.0.
        from arignote.qsgd.code import Exact as ExactCodec

    dist.init_process_group("gloo")
    rank = dist.get_rank()
    # A run fails if its rule has had nothing to train.
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    model(torch.ones(1, 1)).sum().backward()
    torch.optim.SGD(model.parameters(), 0.1).step()
    # Through a tunnel, our backend serves a script that asks for NCCL.
    groups = {"gloo": dist.group.WORLD, "our backend": dist.new_group(backend="arignote")}
    leaving, arriving = torch.zeros(2, BUCKET_BYTES // 4)
    sender = ThreadPoolExecutor(1)

    def swap(group):
        sizes = [len(leaving) // PARTS * (other != rank) for other in range(2)]
        for ours, theirs in zip(leaving.chunk(PARTS), arriving.chunk(PARTS), strict=True):
            dist.all_to_all_single(theirs, ours, sizes, sizes, group)

    def sum_unrounded(way, at_once):
        exact = ExactCodec(leaving.dtype)
        sums = [way.sum_(part, exact, lambda: 0) for part in leaving.chunk(PARTS)]
        for one in sums if at_once else ():
            next(one)
        for one in sums:
            list(one)

    def both_ways(connection):
        sent = sender.submit(connection.sendall, leaving.numpy())
        assert connection.recv_into(arriving.numpy(), 0, socket.MSG_WAITALL) == BUCKET_BYTES
        sent.result()
        connection.sendall(b".")
        connection.recv(1)

    calls = {}
    for name, group in groups.items():
        calls["small", f"all-reduce, {name}"] = partial(dist.all_reduce, leaving[:1], group=group)
        calls["large", f"all-reduce, {name}"] = partial(dist.all_reduce, leaving, group=group)
        calls["large", f"{PARTS} all-to-alls, {name}"] = partial(swap, group)
    way = route.Route(groups["gloo"], ["a", "b"])
    for how, at_once in (("one by one", False), ("at once", True)):
        calls["large", f"{PARTS} sums of qsgd {how}, gloo"] = partial(sum_unrounded, way, at_once)
    for name, (port, _) in PLAIN_SSH.items():
        place = "127.0.0.1", port
        listener = None if rank else socket.create_server(place)
        dist.barrier()
        connection = listener.accept()[0] if listener else socket.create_connection(place)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        calls["large", name] = partial(both_ways, connection)
    seconds = defaultdict(list)
    # The first turn only warms up.
    for turn in range(1 + TUNNEL_TURNS):
        for (size, what), call in calls.items():
            dist.barrier()
            for _ in range(SMALL_CALLS if size == "small" and turn else 1):
                begun = time.perf_counter()
                call()
                if turn:
                    seconds[size, what].append(time.perf_counter() - begun)
    # A call lasts until the slower worker has its result.
    for key, times in seconds.items():
        longest = torch.tensor(times)
        dist.all_reduce(longest, dist.ReduceOp.MAX)
        if rank == 0:
            click.echo(json.dumps([*key, version, longest.tolist()]))
    dist.destroy_process_group()


@main.command(hidden=True)
@click.argument("task")
def worker(task):
    """Run the `messages` or `start` benchmark as one of the two workers."""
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
