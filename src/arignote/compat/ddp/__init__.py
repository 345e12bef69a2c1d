"""The door for scripts that use DistributedDataParallel and never name Arignote.

`import torch` calls `install` through our entry point. With ARIGNOTE_RULE or ARIGNOTE_EXCHANGE, the
engine then takes over the exchange of every DDP module (`takeover.py`). Under MPI's launchers, the
script's process group runs over MPI too; under torch's, it stays what the script asks for. The
engine is only imported when the script gets that far.
"""

from __future__ import annotations

import atexit
import inspect
import itertools
import multiprocessing
import os
import signal
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from traceback import walk_stack
from typing import Any, NoReturn

import torch
from torch.nn.modules.module import register_module_module_registration_hook
from torch.nn.parameter import is_lazy
from torch.optim.optimizer import register_optimizer_step_pre_hook

from arignote.base import internals
from arignote.base.control import EXCHANGE_VARIABLE, RULE_VARIABLE
from arignote.base.errors import UserError
from arignote.base.internals import ddp as internals_ddp
from arignote.script import alone

_GPU_FILES = {
    "cuda": ("/dev/nvidiactl", "/dev/dxg"),
    "hip": ("/dev/kfd", "/dev/dxg"),
    "xpu": ("/dev/dri", "/dev/dxg"),
}
"""For each build of torch, the files that show a GPU which it can use."""
_START_THEM = "let `arignote run -n N` or torchrun start the workers"

optimizers: weakref.WeakKeyDictionary[Any, None] = weakref.WeakKeyDictionary()
"""All optimizers of this process, in the order of their creation."""
takeovers: weakref.WeakSet[Any] = weakref.WeakSet()
timeout = timedelta(minutes=30)
"""The timeout of the script's process group; gloo's default unless the script gives one."""
_has_stepped: weakref.WeakSet[Any] = weakref.WeakSet()
_group_numbers = itertools.count()


def install() -> None:
    """Prepare this process for the rule that its variables name, or mention that there is one."""
    if not (os.environ.get(RULE_VARIABLE) or os.environ.get(EXCHANGE_VARIABLE)):
        if os.environ.get("RANK") == "0" and os.environ.get("WORLD_SIZE", "1") != "1":
            _mention_rule_at_first_wrapper()
        return
    if "ARIGNOTE_STARTED" in os.environ:
        alone.note_exchange()  # If the workers train alone, the launcher fails with better advice.
    if not _may_have_gpus():
        # Otherwise Accelerate, and with it the Trainer, lets each worker on a CPU train alone.
        os.environ.setdefault("ACCELERATE_USE_CPU", "true")
    patches = internals_ddp.patches_of_process_group(_init_process_group)
    if internals_ddp.can_take_over_ddp():
        patches += internals_ddp.patches_of_ddp(_new_takeover)
    for patch in (*patches, internals_ddp.patch_of_optimizers(_note_optimizer)):
        patch.hold()
    register_optimizer_step_pre_hook(_before_step)
    register_module_module_registration_hook(_refuse_fsdp)


def _may_have_gpus() -> bool:
    # We must not ask the driver yet, because the script may still choose its visible devices.
    builds = [build for build in _GPU_FILES if getattr(torch.version, build, None)]
    return any(Path(name).exists() for build in builds for name in _GPU_FILES[build])


def _mention_rule_at_first_wrapper() -> None:
    pid, mentioned = os.getpid(), list[bool]()

    def mention(parent: torch.nn.Module, name: str, child: object) -> None:
        is_wrapper = isinstance(parent, torch.nn.parallel.DistributedDataParallel)
        if is_wrapper and not mentioned and os.getpid() == pid:
            mentioned.append(True)
            sys.stderr.write(
                "arignote: this script uses DistributedDataParallel; with `arignote run --rule "
                "bsp` it gets the same result by Arignote's exchanges\n"
            )
            if os.environ.get("LOCAL_WORLD_SIZE") != os.environ["WORLD_SIZE"]:
                _mention_traffic(child)

    if os.environ.get("ARIGNOTE_STARTED") == str(pid):
        register_module_module_registration_hook(mention)


def _mention_traffic(module: Any) -> None:
    """Say what DDP sends between hosts. We cannot time the script's own backend."""
    trained = (p for p in module.parameters() if p.requires_grad and not is_lazy(p))
    megabytes = sum(p.numel() * p.element_size() for p in trained) / 1e6
    if megabytes >= 1:
        sys.stderr.write(
            f"arignote: DDP averages {megabytes:,.0f} MB of gradients between the hosts in each "
            f"step, which takes {megabytes * 8:,.0f} ms or more at 1 Gbit/s; with `--rule bsp`, "
            "the run says if it mostly waits for the link, and what would help\n"
        )


def refuse(feature: str, advice: str = "run the script without --rule") -> NoReturn:
    """Stop the run with one line, because `feature` does not go with a rule."""
    from arignote.script.process import process

    # A member of the run reports an error in one line, and ends the others.
    with suppress(UserError):
        process()
    raise UserError(f"--rule cannot take over a script that uses {feature}: {advice}")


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


def _init_process_group(original: Callable[..., None], *arguments: Any, **options: Any) -> None:
    """Join the run, and create the group. If there is MPI, it replaces the script's backend."""
    global timeout
    from arignote.comm.gloo import GlooCommunicator
    from arignote.comm.process_groups import started_by_mpi
    from arignote.comm.rendezvous import dist, rendezvous_for, with_place_from_url
    from arignote.script.process import process

    given = with_place_from_url(inspect.signature(original).bind(*arguments, **options).arguments)
    timeout = given.get("timeout") or timeout
    if is_mpi := started_by_mpi():
        _refuse_spawned_worker()
    url = given.get("init_method")
    has_size = is_mpi or given.get("world_size") not in (-1, None) or "WORLD_SIZE" in os.environ
    if not has_size and url not in (None, "env://", "mpi://"):
        # A rendezvous handler of the script's own may know of other workers.
        refuse(f"{url} without a world_size", "pass rank and world_size to init_process_group")
    workers = process(None if is_mpi else rendezvous_for(given, timeout)).groups.workers
    for name, ours in (("world_size", workers.size), ("rank", workers.rank)):
        theirs = given.get(name, -1)
        theirs = int(os.environ.get(name.upper(), ours)) if theirs in (-1, None) else theirs
        if theirs != ours:
            refuse(f"{name} {theirs} where the run has {ours}", _START_THEM)
    if not internals_ddp.can_take_over_ddp():
        refuse(f"the DDP of torch {torch.__version__}", "upgrade Arignote, or use an older torch")
    if not isinstance(workers, GlooCommunicator):
        original("arignote", "mpi://", timeout=timeout)
        return
    _refuse_different_variables(workers)
    # torchrun's store outlives a restart, and gloo would find the dead workers' addresses there.
    number = next(_group_numbers)
    store = dist.PrefixStore(f"script/{number}", workers.store)
    place = {"init_method": None, "store": store, "rank": workers.rank, "world_size": workers.size}
    original(**given | place)
    if number == 0 and workers.rank == 0:
        atexit.register(_warn_if_unused, process())


def _refuse_different_variables(workers: Any) -> None:
    """Without our launcher, somebody has set the variables on each host."""
    own = " ".join(f"{n}={os.environ.get(n, '')}" for n in (RULE_VARIABLE, EXCHANGE_VARIABLE))
    settings = workers.allgather_object(own, "init_process_group")
    for peer, theirs in zip(workers.peers, settings, strict=True):
        if theirs != settings[0]:
            raise UserError(
                f"{peer} has {theirs}, but worker 0 has {settings[0]}: set the same on all hosts"
            )


def _warn_if_unused(process: Any) -> None:
    """Say what our launcher would say, if the rule had nothing to take over."""
    if not process.attached and os.getpid() == process.pid:
        sys.stderr.write(
            f"arignote: {RULE_VARIABLE} or {EXCHANGE_VARIABLE} is set, but had no effect: the "
            "script has wrapped no module in DistributedDataParallel\n"
        )


def _new_takeover(ddp: Any) -> Any:
    from arignote.compat.ddp.takeover import Takeover

    takeover = Takeover(ddp)
    takeovers.add(takeover)
    return takeover


def _note_optimizer(optimizer: Any) -> None:
    optimizers[optimizer] = None
    parameters = (p for group in optimizer.param_groups for p in group["params"])
    if any(type(parameter).__name__ == "DTensor" for parameter in parameters):
        refuse("FSDP or another sharding of the weights")
    for takeover in takeovers:
        takeover.offer(optimizer)


@internals.not_compiled
def _before_step(optimizer: Any, *_: object) -> None:
    if torch.compiler.is_compiling():
        return
    if optimizer not in _has_stepped:
        _has_stepped.add(optimizer)
        callers = (frame.f_globals.get("__name__", "") for frame, _ in walk_stack(None))
        if any(name.startswith("deepspeed.runtime") for name in callers):
            refuse("DeepSpeed")
        # It may be a copy, or may have got other parameters since it was created.
        _note_optimizer(optimizer)
    for takeover in takeovers:
        takeover.before_step(optimizer)


def _refuse_fsdp(parent: torch.nn.Module, name: str, child: object) -> None:
    if type(parent).__name__ == "FullyShardedDataParallel":
        refuse("FSDP")
