"""Give a script's DDP modules the hook of qsgd, which needs little else in this folder.

Torch's reducer stays, and there is no session. This file knows the run, and so the hosts.
"""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_pre_hook

from arignote.base import control, internals, wording
from arignote.base.errors import UserError
from arignote.base.internals import reducer
from arignote.base.internals.ddp import patch_of_optimizers
from arignote.base.internals.reducer import CommHook, Wrapper
from arignote.comm.waiting import say
from arignote.session.record import of_process
from arignote.unchanged.ddp import deepspeed, optimizers, patches, unused
from arignote.unchanged.ddp.refusals import stop

if TYPE_CHECKING:
    from arignote.unchanged.qsgd.route import Route

_SECONDS_WITHOUT_WRAPPER = 60.0
"""A script that has a process group may first train something else, such as a baseline."""


def install() -> None:
    """Prepare this process for the script's wrappers."""
    reducer.serve_with(_Qsgd())
    if control.is_auto(control.running_rule()):
        # By the time of a hand-over, the script has built its optimizers and imported its names.
        patch_of_optimizers(lambda new: optimizers.created.setdefault(new, None)).hold()
        patches.watch_collectives()
    deepspeed.watch()


class _Qsgd:
    """See `reducer.Rule`."""

    def __init__(self) -> None:
        self._host_groups: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()
        """For each group of all workers, that of this host's workers."""
        # Until a wrapper is used, steps may mean that each worker trains alone.
        self._watch = register_optimizer_step_pre_hook(self._note_step)
        self._first_step: float | None = None

    def before_constructor(self, arguments: dict[str, Any]) -> None:
        from arignote.unchanged.qsgd.start import bucket_megabytes

        given_bits()  # A wrong option stops the run here, before anything is sent.
        of_process.has_wrapper = True
        has_size = arguments.get("bucket_cap_mb") is not None or arguments.get("bucket_cap_mb_list")
        group, mesh = arguments.get("process_group"), arguments.get("device_mesh")
        if mesh is not None and mesh.ndim == 1:
            group = mesh.get_group()
        if dist.is_initialized() and not has_size and _spans_hosts(group):
            arguments["bucket_cap_mb"] = bucket_megabytes(arguments["module"])

    def after_constructor(self, wrapper: Wrapper) -> None:
        if control.is_auto(control.running_rule()) and _spans_hosts(wrapper.group):
            from arignote.unchanged.ddp import auto

            auto.end_trials_of(wrapper.ddp.parameters())
        if _wants_host_group(wrapper) and wrapper.group not in self._host_groups:
            self._host_groups[wrapper.group] = _new_host_group(wrapper.group)

    def to_broadcast(self, tensors: Sequence[torch.Tensor], group: Any) -> Sequence[torch.Tensor]:
        from arignote.unchanged.qsgd.start import differing

        return differing(tensors, group) if _spans_hosts(group) else tensors

    def hook_for(self, wrapper: Wrapper) -> CommHook | None:
        if not _spans_hosts(wrapper.group):
            self.stays_plain(wrapper, "all its workers are on one host")
            return None
        from arignote.unchanged.qsgd.hook import Hook
        from arignote.unchanged.qsgd.route import Route

        self._note_use()
        host_group = self._host_groups.get(wrapper.group) if _wants_host_group(wrapper) else None
        route = Route(wrapper.group, _hosts_of(wrapper.group), host_group)
        if control.is_auto(control.running_rule()):
            return _hook_of_auto(wrapper, route)
        return Hook(wrapper, route, given_bits()).average

    def stays_plain(self, wrapper: Wrapper, reason: str) -> None:
        self._note_use()
        if wrapper.group.rank() == 0:
            rule = control.rule_name(control.running_rule())
            say(wording.stays_plain(wrapper.name, reason, rule))

    @internals.not_compiled
    def _note_step(self, *_: object) -> None:
        # Under FSDP, no wrapper removes this hook.
        if torch.compiler.is_compiling() or of_process.is_taken_over:
            return
        self._first_step = self._first_step or time.monotonic()
        may_wrap_later = of_process.rank is not None and not of_process.has_wrapper
        if not may_wrap_later or time.monotonic() > self._first_step + _SECONDS_WITHOUT_WRAPPER:
            unused.note_step()

    def _note_use(self) -> None:
        self._watch.remove()
        unused.note_training()


def _hook_of_auto(wrapper: Wrapper, route: Route) -> CommHook:
    from arignote.unchanged.ddp import auto, wrappers
    from arignote.unchanged.qsgd.hook import Hook

    trial = None
    if wrapper.group.size() == dist.get_world_size():
        parameters = reducer.averaged_parameters(wrapper.ddp.module)
        trial = auto.trial_for(wrapper.name, parameters, wrappers.LiveWrapper(wrapper))
    elif route.rank == 0:
        auto.say_stay(wrapper.name, "it has only a part of the workers")
    hook = Hook(wrapper, route, None, trial.after_pass if trial else None)

    def average(bucket: Any) -> Any:
        wrappers.trained.add(wrapper.ddp)
        with auto.own_collectives():
            return hook.average(bucket)

    return average


def given_bits() -> int | None:
    """Return the bits that the user has set."""
    from arignote.unchanged.qsgd.options import checked_options

    names = control.EXCHANGE_VARIABLE, control.SHARES_VARIABLE
    try:
        options = checked_options(os.environ[control.RULE_VARIABLE], *map(os.getenv, names))
        internals.require(reducer.HOOKS, "qsgd")
    except UserError as error:
        stop(str(error))
    return None if options.bits == "auto" else int(options.bits)


def _hosts_of(group: Any) -> list[str]:
    """Return the host of each member of `group`; None stands for all workers."""
    from arignote.session.process import process

    peers = process().groups.workers.peers
    return [peers[rank].host for rank in dist.get_process_group_ranks(group or dist.group.WORLD)]


def _spans_hosts(group: Any) -> bool:
    return len(set(_hosts_of(group))) > 1


def _wants_host_group(wrapper: Wrapper) -> bool:
    """Return whether the stages within a host should have a group, which no link holds up."""
    from arignote.session.process import process

    workers = process().groups.workers
    # `new_group` needs all workers.
    has_all = dist.get_process_group_ranks(wrapper.group) == list(range(workers.size))
    # NCCL finds the fast way within a host itself, and a second communicator could deadlock.
    has_gloo = f"{wrapper.device.type}:gloo" in dist.get_backend_config(wrapper.group)
    link_has_nccl = not (has_gloo or workers.is_forwarded or wrapper.device.type == "cpu")
    return has_all and not link_has_nccl and 1 < workers.host_count < workers.size


def _new_host_group(group: Any) -> Any:
    """Create a group like `group` for each host, and return that of this one; collective."""
    from arignote.unchanged.ddp import process_group

    hosts = _hosts_of(None)
    by_host = {host: [rank for rank, one in enumerate(hosts) if one == host] for host in hosts}
    backend = None if group is dist.group.WORLD else dist.get_backend(group)
    groups = {
        host: dist.new_group(ranks, process_group.timeout, backend)
        for host, ranks in by_host.items()
    }
    return groups[hosts[dist.get_rank()]]
