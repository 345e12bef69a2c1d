"""Start and end training sessions on all workers. A process may have several sessions at once."""

from __future__ import annotations

import gc
import os
from collections.abc import Sequence, Set
from pathlib import Path

import torch
from torch import nn
from torch.optim import Optimizer

from arignote.base.errors import UserError
from arignote.base.outage import timeout_for_outage
from arignote.comm.base import Communicator
from arignote.comm.process_groups import ProcessGroups, require_mpi
from arignote.config.exchange_spec import ExchangeSpec
from arignote.config.rule_spec import RuleSpec
from arignote.engine.engine import open_rule
from arignote.recorder.events import OUT_VARIABLE
from arignote.replica.torch_replica import trained_parameters
from arignote.session import checks
from arignote.session.entry_point import Choices
from arignote.session.optimizer_steps import unwrapped
from arignote.session.process import Process, at_line, process
from arignote.session.session import Session
from arignote.session.shares import check_same_shares


def start_session(
    module: nn.Module,
    optimizers: Sequence[Optimizer],
    rule: RuleSpec,
    exchange: ExchangeSpec,
    choices: Choices,
    *,
    timeout_seconds: float,
    seed: int = 0,
    kept: Set[int] | None = None,
    peers: Communicator | None = None,
) -> Session:
    """Start a distributed training session for `module`. All ranks must call this.

    Any earlier session for the same parameters is ended, leaving its consensus weights in the
    module.

    Args:
        kept: the ids of the buffers and frozen parameters that are not broadcast from worker 0. If
            given, buffers are also not averaged when an earlier session ends.
        peers: the workers that have the same tensors as this one; by default all.

    Raises:
        UserError: the rule does not suit the run, the module cannot be trained, or the workers
            have different models.
    """
    here = process()
    exchange.check_rule(rule.name, rule.options.carries)
    _check_run(here, rule)
    groups = here.groups if peers is None else ProcessGroups(peers, peers, 0)
    groups.workers.timeout_seconds = timeout_for_outage(timeout_seconds, groups.whole.host_count)
    trained = {id(parameter) for parameter in trained_parameters(module, optimizers)}
    checks.check_same_model(module, groups.workers, at_line(choices.advice.start))
    check_same_shares(groups.workers)
    _make_room(here, trained, keeps_buffers=kept is not None)
    own_comm = None
    if here.attachments:
        # The messages of two sessions must not mix.
        own_comm = groups.workers.split(0)
        groups = ProcessGroups(own_comm, own_comm, 0)
    device = next((p.device for p in module.parameters() if not p.is_cpu), torch.device("cpu"))
    folder = _folder(here, groups.workers)
    try:
        built = open_rule(rule, exchange, groups, device, seed=seed)
        if choices.names_optimizers:
            checks.check_optimizers([*map(unwrapped, optimizers)], built, rule.name)
        if choices.averages_buffers:
            checks.share_random_buffers(module, groups.workers)
        session = Session(
            module, optimizers, built, rule.name, choices, folder, here.loops, kept or set()
        )
    except UserError:
        if own_comm is not None:
            own_comm.close()
        raise
    session.attachment.comm = own_comm
    here.attachments.append(session.attachment)
    here.attached += 1
    _divide_parameters(here)
    return session


def detach(session: Session, *, keeps_buffers: bool = False) -> None:
    """End a session, leaving the consensus weights in the module. All ranks must call this."""
    if not session.is_closed:
        session.close_with_consensus(keeps_buffers=keeps_buffers)
        _divide_parameters(process())


def end_dropped() -> None:
    """End sessions whose module was garbage-collected on any worker. All ranks must call this."""
    _make_room(process(), set(), keeps_buffers=True)


def _check_run(here: Process, rule: RuleSpec) -> None:
    groups = here.groups
    if rule.options.asynchronous:
        require_mpi(groups.workers, f"the asynchronous rule {rule.name}", "use a synchronous rule")
    here.refuse_if_joined_too_early()
    if groups.servers and (not rule.options.has_servers or here.attached):
        servers_text = "1 server" if groups.servers == 1 else f"{groups.servers} servers"
        raise UserError(
            f"the run has {servers_text}, but {rule.name} does not use a parameter server. Pass "
            "--servers 0, or attach a single module with rule='easgd' or rule='asgd'."
        )


def _folder(here: Process, comm: Communicator) -> Path | None:
    """Return the directory for a new session's event log, or None. All ranks must call this."""
    out = comm.allgather_object(os.environ.get(OUT_VARIABLE), "the broadcast of the run directory")[
        0
    ]
    # Of several groups of peers, only the group that contains worker 0 logs events.
    if not out or comm.peers[0] != here.groups.workers.peers[0]:
        return None
    # The first module uses the run directory, and each later module a subdirectory.
    if here.attached:
        return Path(out, f"module-{here.attached + 1}")
    return Path(out)


def _make_room(here: Process, trained: set[int], *, keeps_buffers: bool) -> None:
    """Close sessions whose module was freed or is being reattached. All ranks must call this."""
    if not here.attachments:
        return
    # A DDP wrapper's reducer refers to the parameters from C++, where the collector cannot see it.
    # So if the first collection frees a wrapper, only a second one can free its module.
    if gc.collect() and any(attachment.owner() is not None for attachment in here.attachments):
        gc.collect()
    earlier = [(attachment, attachment.owner()) for attachment in here.attachments]
    gone = [session is None for _, session in earlier]
    gone_on = here.groups.workers.allreduce_scalars(
        gone, "the check of previously attached modules"
    )
    for (attachment, session), workers in zip(earlier, gone_on, strict=True):
        if workers:
            # A worker that still holds the module, perhaps as its best model, keeps a plain module.
            here.close(attachment)
        elif session is not None:
            now = [p for p in session.replica.to_train() if p.requires_grad or id(p) in trained]
            if now and all(id(parameter) in trained for parameter in now):
                detach(session, keeps_buffers=keeps_buffers)


def _divide_parameters(here: Process) -> None:
    """Assign each shared parameter to the newest session training it. All ranks must call this."""
    taken: set[int] = set()
    for session in reversed(here.sessions):
        own = {id(parameter) for parameter in session.module.parameters()}
        replica = session.replica
        if replica.averaged_in_backward and replica.left_to_others != taken & own:
            replica.left_to_others = taken & own
            if session.averaging is not None and session.backward is not None:
                session.backward.follow_layout(after_backward=False)
        taken |= {id(parameter) for parameter in replica.trained}
