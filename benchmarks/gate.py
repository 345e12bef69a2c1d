"""Measure what the encryption of a run over ssh costs, compared with ARIGNOTE_CONNECT=direct.

    python benchmarks/gate.py steps [--rounds N] [NETWORK ...]
    python benchmarks/gate.py cpu

`steps` runs `arignote run` on emulated hosts, with and without the gate in alternating order. Each
run trains the model of sleeping_ddp.py with each rule. The step time is the median of a loop's last
steps, and the start is the time from the command to the end of the first step. Each cell shows the
median over the rounds. `cpu` sends data through two gates on loopback.
"""

from __future__ import annotations

import json
import os
import re
import resource
import shlex
import shutil
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import pairwise
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

import click
from unchanged_script import NETLAB, echo_headings, echo_row

sys.path.append(str(Path(__file__).parents[1] / "tests/support/helpers"))
import obstacles

RULES = "qsgd:bits=4", "trickle:one_in=15,delay=2"
RATIO = 4
"""The communication-to-computation ratio. 4-bit gradients just fit into the backward pass."""
WARM_STEPS, TIMED_STEPS = 6, 10
WORKER = """
import json, os, sys, time, torch, torch.distributed as dist
from arignote.drop_in.ddp import patches
from sleeping_ddp import Model
width, seconds, steps, begun, *rules = sys.argv[1:]
dist.init_process_group("gloo")
ends = {}
for rule in rules:
    os.environ["ARIGNOTE_RULE"] = rule
    if "trickle" in rule:
        patches.prepare_for_sessions()
    model = Model(int(width), float(seconds))
    model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), 1e-3)
    for _ in range(int(steps)):
        model(torch.randn(2, int(width))).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        ends.setdefault(rule, []).append(time.time() - float(begun))
dist.get_rank() or print("ends", json.dumps(ends))
dist.destroy_process_group()
"""


class Network(NamedTuple):
    """The emulated hosts of a table row, and the width of a model that gives them `RATIO`."""

    hosts: int
    mbit: int
    delay_ms: int
    width: int

    @property
    def seconds(self) -> float:
        return 12 * self.width**2 * 32e-6 / self.mbit / RATIO


NETWORKS = {
    "2 hosts, 100 Mbit/s": Network(2, 100, 0, 512),
    "4 hosts, 100 Mbit/s": Network(4, 100, 0, 512),
    "8 hosts, 100 Mbit/s": Network(8, 100, 0, 768),
    "2 hosts, 1 Gbit/s": Network(2, 1000, 0, 1536),
    "2 hosts, 100 Mbit/s, 50 ms": Network(2, 100, 50, 512),
}


def measure(network: Network, modes: list[str]) -> list[dict[str, list[float]]]:
    """Run once in each connection mode, and return when each step of each rule has ended."""
    names = ",".join(["localhost", *(f"h{number}" for number in range(1, network.hosts))])
    command = [sys.executable, "-m", "arignote", "run", f"--hosts={names}", f"--rule={RULES[0]}"]
    command += ["train.py", *map(str, (network.width, network.seconds, WARM_STEPS + TIMED_STEPS))]
    lines = [
        f"ON=$(command -v ssh); TOP=$PWD; for n in $(seq 0 {network.hosts - 1}); do",
        '$ON h$n "cd $TOP; N=$n sh -e setup.sh; nft flush ruleset"; done',
        "export PATH=$TOP/bin:$PATH HOME=$TOP/home OMP_NUM_THREADS=1",
        "unset XDG_CACHE_HOME PYTHONDONTWRITEBYTECODE",
        "mkdir home/project; cp *.py home/project; cd home/project",
        *(
            f"ARIGNOTE_CONNECT={mode} {shlex.join(command)} $(date +%s.%N) {shlex.join(RULES)}"
            for mode in modes
        ),
    ]
    link = [str(network.hosts), f"{network.mbit}mbit"]
    link += ["--delay", str(network.delay_ms)] if network.delay_ms else []
    with TemporaryDirectory() as folder:
        Path(folder, "setup.sh").write_text(obstacles.OWN_MACHINE)
        Path(folder, "train.py").write_text(WORKER)
        shutil.copy(Path(__file__).with_name("sleeping_ddp.py"), folder)
        lab = [sys.executable, NETLAB, *link, "--", "sh", "-ec", "\n".join(lines)]
        done = subprocess.run(lab, cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode or done.stderr.count("connect over TLS") != modes.count("auto"):
        raise click.ClickException(done.stderr[-3000:])
    return [json.loads(text) for text in re.findall(r"ends (\{.*\})", done.stdout)]


@click.group(help=__doc__)
def main() -> None:
    pass


@main.command()
@click.argument("names", nargs=-1, type=click.Choice(list(NETWORKS)))
@click.option("--rounds", default=2, type=click.IntRange(1))
def steps(names: tuple[str, ...], rounds: int) -> None:
    """Compare the step times and the startup times."""
    modes = [mode for turn in range(rounds) for mode in ("direct", "auto")[:: (-1) ** turn]]
    echo_headings("network", *(f"`{rule}`, ms" for rule in RULES), "start, s")
    for name in names or NETWORKS:
        runs = list(zip(modes, measure(NETWORKS[name], modes), strict=True))
        direct, gate = ([ends for one, ends in runs if one == mode] for mode in ("direct", "auto"))
        cells = []
        for rule in RULES:
            old, new = (
                median(
                    median(b - a for a, b in pairwise(ends[rule][WARM_STEPS - 1 :])) for ends in its
                )
                for its in (direct, gate)
            )
            cells.append(f"{1e3 * old:.0f} to {1e3 * new:.0f} ({new / old - 1:+.1%})")
        old, new = (median(ends[RULES[0]][0] for ends in its) for its in (direct, gate))
        echo_row(name, *cells, f"{old:.1f} to {new:.1f}")


@main.command()
@click.option("--gigabytes", default=2.0)
def cpu(gigabytes: float) -> None:
    """Measure the CPU time that a gate needs to send one GB and to receive one GB."""
    from arignote.comm.gate import client, tls
    from arignote.ssh.host.ports import Port

    block = os.urandom(1 << 20)
    blocks = round(gigabytes * 1e9 / len(block))

    def send(connection: socket.socket) -> None:
        for _ in range(blocks):
            connection.sendall(block)

    def receive(connection: socket.socket) -> None:
        buffer = bytearray(len(block))
        for _ in range(blocks):
            connection.recv_into(buffer, 0, socket.MSG_WAITALL)

    with ExitStack() as stack:
        identity, ports = tls.new_identity(), [stack.enter_context(closing(Port())) for _ in "ab"]
        gates = [one.open_gate(identity, n, "127.0.0.1", 0, "", 600) for n, one in enumerate(ports)]
        ports[1].set_routes([tls.Route(0, ["127.0.0.1"], gates[0].port)])
        os.environ["ARIGNOTE_GATE"] = json.dumps(client.Settings(gates[1].channel, 1, {}, 0, []))
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        port, _ = client.ask("reach worker", 0, *listener.getsockname())
        ends = [socket.create_connection(("127.0.0.1", port)), listener.accept()[0]]
        begun = time.perf_counter()
        with ThreadPoolExecutor(4) as pool, ends[0], ends[1]:
            for call in [pool.submit(job, end) for job in (send, receive) for end in ends]:
                call.result()
        seconds = time.perf_counter() - begun
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    cost = (usage.ru_utime + usage.ru_stime) / 2 / gigabytes
    click.echo(f"A gate needs {cost:.2f} CPU seconds to send one GB and to receive one GB.")
    click.echo(f"Both gates and their clients reach {8 * gigabytes / seconds:.1f} Gbit/s each way.")


if __name__ == "__main__":
    main()
