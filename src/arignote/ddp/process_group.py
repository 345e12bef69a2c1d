"""Our `init_process_group`, which joins the run before it creates the script's group.

Under MPI's launchers, that group runs over MPI too. Under torch's, it is what the script asks for,
unless it must go through the master port (`forwarded_groups.py`).
"""

from __future__ import annotations

import inspect
import itertools
import multiprocessing
import os
import signal
from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any

import torch

from arignote.base.control import EXCHANGE_VARIABLE, RULE_VARIABLE
from arignote.base.errors import UserError
from arignote.base.internals import ddp as internals
from arignote.comm.connect_mode import is_forwarding_asked
from arignote.ddp import accelerate
from arignote.ddp.refusals import refuse
from arignote.session.record import of_process

timeout = timedelta(minutes=30)
"""The timeout of the script's process group; gloo's default unless the script gives one."""
TIMEOUT_NAME = "the timeout of init_process_group"
_group_numbers = itertools.count()


def init_process_group(original: Callable[..., None], *arguments: Any, **options: Any) -> None:
    """Join the run, and create the group with `original`."""
    global timeout
    from arignote.comm import nccl_setup
    from arignote.comm.gloo import GlooCommunicator
    from arignote.comm.process_groups import started_by_mpi
    from arignote.comm.rendezvous import dist, rendezvous_for, with_place_from_url
    from arignote.ddp import forwarded_groups
    from arignote.session import children
    from arignote.session.process import process

    if children.is_helper():
        # A worker's child has a group of its own, as that of `async_save` does.
        if is_forwarding_asked():
            raise UserError(
                "a worker's child process cannot create a group through the master port: use a "
                "thread, as with AsyncCheckpointerType.THREAD"
            )
        original(*arguments, **options)
        return
    given = with_place_from_url(inspect.signature(original).bind(*arguments, **options).arguments)
    timeout = given.get("timeout") or timeout
    uses_nccl = False
    if started_by_mpi():
        _refuse_spawned_worker()
        workers = process().groups.workers
        if not of_process.needs_wrapper:
            # Only ARIGNOTE_CONNECT has led here, and there is no other host.
            original(*arguments, **options)
            return
    else:
        _refuse_unknown_size(given)
        uses_nccl = forwarded_groups.would_use_nccl(given.get("backend"))
        workers = process(rendezvous_for(given, timeout, uses_nccl=uses_nccl)).groups.workers
    _check_number(given, "world_size", workers.size)
    _check_number(given, "rank", workers.rank)
    if not internals.can_replace_reducer():
        refuse(f"the DDP of torch {torch.__version__}", "upgrade Arignote, or use an older torch")
    of_process.rank = workers.rank
    if workers.local_rank == 0:
        accelerate.mention_unused_accelerator()
    if not isinstance(workers, GlooCommunicator):
        original("arignote", "mpi://", timeout=timeout)
        return
    _refuse_different_variables(workers)
    # torchrun's store outlives a restart, and gloo would find the dead workers' addresses there.
    store = dist.PrefixStore(f"script/{next(_group_numbers)}", workers.store)
    place = {"init_method": None, "store": store, "rank": workers.rank, "world_size": workers.size}
    if workers.is_forwarded:
        place |= forwarded_groups.prepare(workers, given.get("backend"))
    else:
        nccl_setup.choose_interface(workers, "init_process_group", uses_nccl=uses_nccl)
    original(**given | place)


def _refuse_unknown_size(given: Mapping[str, Any]) -> None:
    url = given.get("init_method")
    has_size = given.get("world_size") not in (-1, None) or "WORLD_SIZE" in os.environ
    if not has_size and url not in (None, "env://", "mpi://"):
        # A rendezvous handler of the script's own may know of other workers.
        refuse(f"{url} without a world_size", "pass rank and world_size to init_process_group")


def _check_number(given: Mapping[str, Any], name: str, ours: int) -> None:
    """Raise a UserError if the script's rank or world size is not that of the run."""
    theirs = given.get(name, -1)
    if theirs in (-1, None):
        theirs = int(os.environ.get(name.upper(), ours))
    if theirs != ours:
        advice = "let `arignote run -n N` or torchrun start the workers"
        refuse(f"{name} {theirs} where the run has {ours}", advice)


def _refuse_spawned_worker() -> None:
    parent = multiprocessing.parent_process()
    if parent is None:
        return
    from arignote.base import failure

    error = UserError(
        "--rule cannot take over workers that the script spawns under a launcher of MPI: "
        f"run `{RULE_VARIABLE}=RULE python SCRIPT`, or let `arignote run -n N` start them"
    )
    if os.environ.get("ARIGNOTE_STARTED") != str(parent.pid):
        raise error
    failure.write_report(failure.describe(error, 0))
    # The parent is a worker of our launcher. It would answer its child's end with a traceback.
    os.kill(int(os.environ["ARIGNOTE_STARTED"]), signal.SIGKILL)
    # The parent's death sends SIGINT, which would interrupt an exit handler with a traceback.
    os._exit(error.exit_code)


def _refuse_different_variables(workers: Any) -> None:
    """Without our launcher, somebody has set the variables on each host."""
    own = " ".join(f"{n}={os.environ.get(n, '')}" for n in (RULE_VARIABLE, EXCHANGE_VARIABLE))
    settings = workers.allgather_object(own, "init_process_group")
    for peer, theirs in zip(workers.peers, settings, strict=True):
        if theirs != settings[0]:
            raise UserError(
                f"{peer} has {theirs}, but worker 0 has {settings[0]}: set the same on all hosts"
            )
