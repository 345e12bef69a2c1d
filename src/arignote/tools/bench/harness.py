"""A benchmark harness that times several cases in interleaved rounds and compares them.

Every round runs each case once, so other load on the machine affects all cases equally. A case's
time in a round is the time of the slowest worker. Two cases are compared by the median of their
per-round time ratios, which stays reliable even if the machine's speed changes.

You can use it in your own scripts too: see `benchmarks/own_loop.py`.
"""

from __future__ import annotations

import gc
import json
import os
import platform
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from itertools import groupby
from pathlib import Path
from statistics import median, quantiles
from typing import Any

import psutil
import torch
import torch.distributed as dist
from rich.console import Console
from rich.table import Table

from arignote import __version__
from arignote.base import failure
from arignote.base.network import interface_of
from arignote.base.orphans import die_with_parent
from arignote.base.topology import processor_name
from arignote.comm.base import Communicator
from arignote.comm.process_groups import ProcessGroups, open_groups
from arignote.config.load import resolve
from arignote.config.settings import Settings
from arignote.exchange.routes.rendezvous import open_store

_WHAT = "a round of the benchmark"
_MIN_ROUNDS, _MAX_ROUNDS = 5, 100
_NAP_SECONDS = 0.01
_TABLE_WIDTH = 140


@dataclass
class Case:
    """A function to time, which all workers run at the same time."""

    name: str
    run: Callable[[], int | None]
    """The function to time. It returns the bytes that this worker sent, or None if unknown."""
    peer: bool = False
    """Whether this case is a baseline against which the other cases are compared."""
    alone: bool = False
    """Whether only worker 0 runs this case, while the other workers sleep."""
    samples: int = 0
    """Number of samples that a worker processes per run."""
    prepare: Callable[[], object] | None = None
    """A function that is called before each run, outside the measured time."""
    seconds: list[float] = field(default_factory=list)
    sent_bytes: int = 0
    chosen: str | None = None
    """The exchange that `auto` has chosen."""


@dataclass(frozen=True)
class Row:
    """The timing results of one benchmark case."""

    group: str
    """What the cases of this group have in common, such as the size of the vector."""
    name: str
    workers: int
    median_seconds: float
    quartiles: tuple[float, float]
    """The lower and upper quartile of the time per round, in seconds."""
    sent_bytes: int
    """The largest number of bytes that any worker sends in a round."""
    samples_per_second: float | None
    """Samples per second of all workers; None if the case processes no samples."""
    ratios: dict[str, float]
    """For each baseline case, the median per-round ratio of this case's time to the baseline's."""
    chosen: str | None = None
    """The exchange that `auto` has chosen."""


@dataclass(frozen=True)
class DetailedRow(Row):
    """A benchmark result with additional measurements, such as memory use."""

    details: dict[str, Any] = field(default_factory=dict)
    """Further measurements. The table shows those whose names end in `_bytes`."""


def measure(
    group: str,
    cases: Sequence[Case],
    comm: Communicator,
    seconds: float,
    *,
    rounds: int = 0,
    least_rounds: int = 0,
) -> list[Row]:
    """Time `cases` in interleaved rounds for about `seconds`, and return one result per case.

    All ranks must call this, and they all get the same results.

    There are 5 to 100 rounds, or `rounds` if given, after a warm-up round that is not counted.

    Args:
        least_rounds: the minimum number of rounds for slow cases. It applies if five rounds would
            take longer than `seconds`, and each case then runs only once in a round.
    """
    if comm.rank == 0:
        length = f"{rounds} rounds" if rounds else f"about {seconds:g} s"
        sys.stderr.write(f"arignote: {group}, {length}\n")
    for case in cases:
        _run_turn(case, comm, warm_up=0)
    first = comm.allreduce_scalars([case.seconds.pop() for case in cases], _WHAT) / comm.size
    # Warm up again, since the previous case has filled the caches. Use the same number of warm-up
    # runs for all cases of a group.
    warm_up = 3 if min(first) < 0.005 else 1
    if least_rounds and (warm_up + 1) * _MIN_ROUNDS * sum(first) > seconds:
        warm_up, rounds = 0, max(least_rounds, int(seconds / sum(first)) - 1)
        if comm.rank == 0 and rounds * sum(first) > seconds:
            sys.stderr.write(
                "arignote: each benchmark round is slow, so this will take another "
                f"{rounds * sum(first):.0f} s\n"
            )
    number, begun = 0, time.perf_counter()
    while not rounds or number < rounds:
        # Rotate the order, so that the cases take turns at running first.
        for place in range(number, number + len(cases)):
            _run_turn(cases[place % len(cases)], comm, warm_up)
        number += 1
        if not rounds:
            (total,) = comm.allreduce_scalars([time.perf_counter() - begun], _WHAT)
            rounds = min(max(int(seconds * comm.size / total), _MIN_ROUNDS), _MAX_ROUNDS)
    return _rows(group, cases, comm)


def _run_turn(case: Case, comm: Communicator, warm_up: int) -> None:
    """Run a benchmark case `warm_up` times as a warm-up, and then record one timed run."""
    if case.alone and comm.rank:
        _sleep_until_all_arrive(comm)
        case.seconds.append(0.0)
        return
    for _ in range(warm_up + 1):
        if case.prepare is not None:
            case.prepare()
        if not case.alone:
            # Use two barriers. The second is so short that no worker sleeps in it and wakes late.
            comm.synchronize(_WHAT)
            comm.synchronize(_WHAT)
        begun = time.perf_counter()
        sent = case.run()
        lasted = time.perf_counter() - begun
    case.seconds.append(lasted)
    case.sent_bytes = sent or 0
    if case.alone:
        comm.iallreduce_scalars([]).wait(_WHAT)


def _sleep_until_all_arrive(comm: Communicator) -> None:
    """Wait for all workers by sleeping, because MPI's own barrier keeps a core busy."""
    request = comm.iallreduce_scalars([])
    deadline = time.monotonic() + comm.timeout_seconds
    while not request.done() and time.monotonic() < deadline:
        time.sleep(_NAP_SECONDS)
    request.wait(_WHAT)


def _rows(group: str, cases: Sequence[Case], comm: Communicator) -> list[Row]:
    by_worker = comm.allgather_object([[c.seconds, c.sent_bytes] for c in cases], _WHAT)
    # For each case, take the slowest worker's time in each round, and the most bytes sent.
    slowest = [
        [max(times) for times in zip(*(w[i][0] for w in by_worker), strict=True)]
        for i in range(len(cases))
    ]
    sent = [max(w[i][1] for w in by_worker) for i in range(len(cases))]
    peers = {case.name: slowest[i] for i, case in enumerate(cases) if case.peer}
    rows = []
    for case, seconds, sent_bytes in zip(cases, slowest, sent, strict=True):
        low, middle, high = quartiles(seconds)
        workers = 1 if case.alone else comm.size
        ratios = {
            peer: median(own / other for own, other in zip(seconds, others, strict=True))
            for peer, others in peers.items()
        }
        rate = workers * case.samples / middle if case.samples else None
        times = middle, (low, high)
        rows.append(Row(group, case.name, workers, *times, sent_bytes, rate, ratios, case.chosen))
    return rows


def quartiles(values: list[float]) -> list[float]:
    """Return the lower quartile, the median and the upper quartile."""
    return quantiles(values, n=4, method="inclusive") if len(values) > 1 else values * 3


def describe_machine(comm: Communicator) -> dict[str, Any]:
    """Return a description of the hardware and software on which a benchmark runs."""
    return {
        "cpu": processor_name(),
        "cores": psutil.cpu_count(logical=False) or os.cpu_count(),
        "memory_gib": round(psutil.virtual_memory().total / 2**30, 1),
        "system": f"{platform.system()} {platform.release()}",
        "python": platform.python_version(),
        "workers": comm.size,
        "hosts": comm.host_count,
        "threads": torch.get_num_threads(),
        "load": round(os.getloadavg()[0], 2),
        "mpi": comm.library,
        "torch": torch.__version__,
        "arignote": commit(),
    }


def report(rows: Iterable[Row], comm: Communicator, *, as_json: bool = False) -> str:
    """Format the rows and a description of the machine as a table or as JSON."""
    rows, machine = list(rows), describe_machine(comm)
    if as_json:
        return json.dumps({"machine": machine, "rows": [asdict(row) for row in rows]})
    samples = any(row.samples_per_second for row in rows)
    sent = any(row.sent_bytes for row in rows)
    peers = list(dict.fromkeys(peer for row in rows for peer in row.ratios))
    table = Table(box=None, pad_edge=False)
    for heading in ("", "", "median", "middle half", *["samples/s"] * samples, *["sent"] * sent):
        table.add_column(heading, justify="right" if heading else "left")
    for peer in peers:
        table.add_column(f"/ {peer}", justify="right")
    for group, members in groupby(rows, lambda row: row.group):
        for number, row in enumerate(members):
            low, high = row.quartiles
            cells = [_duration(row.median_seconds), f"{_duration(low)} .. {_duration(high)}"]
            cells += [f"{row.samples_per_second or 0:,.4g}"] * samples
            cells += [f"{row.sent_bytes / 1e6:,.4g} MB" if row.sent_bytes else "-"] * sent
            cells += [f"{row.ratios[p]:.3g}" if p in row.ratios else "" for p in peers]
            table.add_row("" if number else group, row.name, *cells)
        table.add_section()
    console = Console(highlight=False, markup=False, width=_TABLE_WIDTH)
    with console.capture() as captured:
        console.print(table)
    text = captured.get()
    for row in rows:
        details = row.details.items() if isinstance(row, DetailedRow) else ()
        if sizes := [f"{k[:-6]} {v / 1e6:,.1f} MB" for k, v in details if k.endswith("_bytes")]:
            text += f"{row.group}, {row.name}: {', '.join(sizes)}\n"
    facts = ", ".join(f"{key} {value}" for key, value in machine.items())
    return (
        f"{text}\nColumns whose names start with / show the time divided by the time of the named "
        f"baseline. Values below 1 are faster.\n{facts}"
    )


def _duration(seconds: float) -> str:
    unit, scale = ("s", 1) if seconds >= 1 else ("ms", 1e3) if seconds >= 1e-3 else ("µs", 1e6)
    return f"{seconds * scale:.3g} {unit}"


def commit() -> str:
    """Return the git commit of this source (with `-dirty` if modified), or else the version."""
    command = ["git", "describe", "--always", "--dirty", "--abbrev=12", "--exclude=*"]
    folder = Path(__file__).parents[4]
    if not (folder / ".git").exists():
        return __version__
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    return done.stdout.strip() or __version__


@contextmanager
def gloo_group(comm: Communicator) -> Iterator[None]:
    """Set up a default Gloo process group for the duration of the context.

    All ranks must call this.
    """
    store, address = open_store(comm, "gloo")
    if name := interface_of(address):
        os.environ.setdefault("GLOO_SOCKET_IFNAME", name)
    dist.init_process_group("gloo", store=store, rank=comm.rank, world_size=comm.size)
    yield
    # DDP's reducer must be destroyed before its group. Otherwise there is a deadlock: the reducer's
    # destructor holds the GIL while it waits for the group's thread, which needs the GIL to exit.
    gc.collect()
    comm.synchronize("the end of gloo")
    dist.destroy_process_group()
    # Worker 0 must keep the store until all workers have left the group.
    comm.synchronize("the end of gloo")
    del store


def least_sent_bytes(elements: int, workers: int) -> int:
    """Return the minimum number of bytes that each worker sends in a float32 all-reduce."""
    return 2 * (workers - 1) * 4 * elements // workers


Bench = Callable[[dict[str, Any], Settings, ProcessGroups], Iterable[Row]]


def run_worker(bench: Bench) -> None:
    """Run `bench` as one worker of `arignote bench`; worker 0 prints the report.

    The process has one argument, a JSON object with the options of the benchmark and the settings
    (key "settings"). An error ends the process.
    """
    die_with_parent()
    # Gloo prints to stdout, which should only contain the report.
    out = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)
    rank = 0
    try:
        options = json.loads(sys.argv[1])
        settings = resolve([("", options["settings"])])
        groups = open_groups(settings.launch.start_timeout_seconds)
        comm, rank = groups.workers, groups.whole.rank
        comm.timeout_seconds = settings.train.timeout_seconds
        torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS", torch.get_num_threads())))
        rows = list(bench(options, settings, groups))
        if rows and rank == 0:
            if not options["as_json"]:
                out.write(f"{report(rows, comm)}\n")
            if options["as_json"] or options.get("plot"):
                out.write(f"{report(rows, comm, as_json=True)}\n")
            out.flush()
        groups.whole.close()
    except BaseException as error:
        failure.report_and_exit(error, rank)
