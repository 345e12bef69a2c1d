"""The test script that `arignote doctor` runs on each worker. It takes a `Task` as JSON.

Worker 0 prints each result as soon as it is known, so a later failure does not lose it.
"""

from __future__ import annotations

import faulthandler
import json
import os
import platform
import sys
from collections.abc import Iterator, Sequence
from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from arignote.base import accelerator
from arignote.base.devices import ACCELERATOR, CPU, DEVICES_VARIABLE, any_accelerator
from arignote.base.env_vars import CONNECT_VARIABLE, GATE_VARIABLE
from arignote.base.internals import registry
from arignote.comm import connect_mode
from arignote.comm.base import Communicator
from arignote.comm.location import pick_device
from arignote.comm.process_groups import started_by_mpi
from arignote.comm.rendezvous import rendezvous_for
from arignote.launch.host_facts import collect_facts, find_c_compiler
from arignote.session.process import process
from arignote.tools.doctor import speeds
from arignote.tools.doctor.launching import MARK, say_progress

_WHAT = "arignote doctor"
_WORK_SECONDS = 240.0
"""The extra timeout for a worker that is running measurements or compiling the kernels."""


class Task(NamedTuple):
    """The options of doctor's test script, which are passed as JSON on its command line."""

    names: Sequence[str]
    """The host names as the user specified them, ordered by node rank. Empty under MPI."""
    timeout_seconds: float
    link_seconds: float = 0.0
    trains: bool = False
    measures: bool = False


def main(task: Task) -> None:
    """Connect to the other workers, then inspect the hosts, test training or measure its speed."""
    seconds = task.timeout_seconds + task.link_seconds + _WORK_SECONDS
    # If a driver hangs all workers, none of them is left to notice a timeout.
    faulthandler.dump_traceback_later(3 * seconds, exit=True)
    host = task.names[int(os.environ["GROUP_RANK"])] if task.names else platform.node()
    has_one_host = os.environ["LOCAL_WORLD_SIZE"] == os.environ["WORLD_SIZE"]
    if task.trains and has_one_host:
        _pose_as_own_host()
    gpu_problem = accelerator.why_unusable()
    timeout = timedelta(seconds=seconds)
    comm, device, backend = _join(timeout, has_gpu=not gpu_problem)
    _say(comm, is_forwarded=comm.is_forwarded)
    if not (task.trains or task.measures):
        for found in _examine(task, comm, host, gpu_problem):
            _say(comm, **found)
    dist.init_process_group(backend, timeout=timeout)
    if task.trains:
        from arignote.tools.doctor import auto_trial

        _progress(comm, "compiling the kernels and training a small model")
        for found in auto_trial.results(comm, host, device, gpu_problem):
            _say(comm, **found)
    elif task.measures:
        from arignote.tools.doctor import speed_trial

        for found in speed_trial.results(comm, host, device):
            _say(comm, **found)
    else:
        # Run one step to check the script's own process group, which uses NCCL on GPUs.
        wrapped = DistributedDataParallel(torch.nn.Linear(8, 8, device=device))
        wrapped(torch.ones(1, 8, device=device)).sum().backward()
    dist.destroy_process_group()


def _pose_as_own_host() -> None:
    """Give this worker a unique hostname, because `auto` uses plain DDP on a single host."""
    name = f"{platform.node()}-{os.environ['RANK']}"
    registry.replace(platform, "node", lambda: name)
    # The workers of a single host use their own backend, which the test should use too.
    connect_mode.keep_on_loopback()
    os.environ[CONNECT_VARIABLE] = connect_mode.DIRECT
    os.environ.pop(GATE_VARIABLE, None)


def _join(timeout: timedelta, *, has_gpu: bool) -> tuple[Communicator, torch.device, str]:
    """Connect to the other workers, and return the communicator, device and backend name.

    All ranks must call this.
    """
    if devices := os.environ.get(DEVICES_VARIABLE):
        has_gpu = has_gpu and any_accelerator(devices.split(","))
    has_nccl = has_gpu and bool(accelerator.nccl_version())
    comm = process(rendezvous_for({}, timeout, uses_nccl=has_nccl)).groups.workers
    comm.timeout_seconds = timeout.total_seconds()
    comm.timeout_name = "--timeout"
    if not all(comm.allgather_object(has_gpu, _WHAT)):
        return comm, torch.device(CPU), "gloo"
    if devices and started_by_mpi():
        # Arignote's own backend replaces the one that is named here.
        return comm, pick_device(devices.split(","), comm), "gloo"
    local_rank = int(os.environ["LOCAL_RANK"])
    device = torch.device(ACCELERATOR, local_rank % accelerator.count())
    accelerator.use(device)
    # NCCL rejects two workers on one GPU, but our backend replaces it if traffic is forwarded.
    suits_nccl = has_nccl and (comm.is_forwarded or local_rank < accelerator.count())
    return comm, device, "nccl" if all(comm.allgather_object(suits_nccl, _WHAT)) else "gloo"


def _examine(
    task: Task, comm: Communicator, host: str, gpu_problem: str
) -> Iterator[dict[str, Any]]:
    """Yield host facts, network measurements and worker speeds. All ranks must call this."""
    is_first = os.environ["LOCAL_RANK"] == "0"
    # Local rank 0 reports for its host.
    firsts = comm.split(int(is_first))
    if is_first:
        facts = collect_facts(others=[name for name in task.names if name != host])
        facts.gpu_problem, facts.c_compiler = gpu_problem, find_c_compiler()
        hosts = dict(firsts.allgather_object([host, facts.model_dump()], _WHAT))
        yield {"hosts": hosts}
        if task.link_seconds:
            _progress(comm, "measuring the network between the hosts")
        links = speeds.measure_links(firsts, task.link_seconds, list(hosts))
        yield {"links": [link.model_dump() for link in links]}
        _progress(comm, "measuring the speed of each worker")
        own = speeds.measure_workers(int(os.environ["LOCAL_WORLD_SIZE"]))
        measured = firsts.allgather_object(own, _WHAT)
        by_host = [[speeds.Speed(*one) for one in its["speeds"]] for its in measured]
        workers = [
            {"host": name, "device": device, "gflops": speed.mean}
            for name, its, its_speeds in zip(hosts, measured, by_host, strict=True)
            for device, speed in zip(its["devices"], its_speeds, strict=True)
        ]
        yield {"workers": workers, "shares": speeds.unequal_shares(by_host)}
    comm.synchronize(_WHAT)
    firsts.close()


def _progress(comm: Communicator, doing: str) -> None:
    if comm.rank == 0:
        say_progress(doing)


def _say(comm: Communicator, **results: Any) -> None:
    if comm.rank == 0:
        sys.stdout.write(f"\n{MARK}{json.dumps(results)}\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main(Task(**json.loads(sys.argv[1])))
