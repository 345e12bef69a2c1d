"""Process-wide setup and shutdown shared by all DDP modules, including progress tracking."""

from __future__ import annotations

from typing import Any

import torch

from arignote.comm import diagnosis
from arignote.drop_in.checks.desync import Progress
from arignote.drop_in.checks.stalls import ENDED
from arignote.drop_in.groups import process_group, warmup
from arignote.drop_in.tracking import collectives
from arignote.session.process import at_line, process


def ranks_by_host() -> list[list[int]]:
    """Return the ranks on each host, starting with the host of worker 0."""
    found: dict[str, list[int]] = {}
    for peer in process().groups.workers.peers:
        found.setdefault(peer.host, []).append(peer.rank)
    return list(found.values())


def before_wrapper(call: str, group: Any, device: torch.device) -> None:
    """Set up progress tracking and warm up the process group before a session starts."""
    timeout_seconds = process_group.timeout.total_seconds()
    here = process()
    workers = here.groups.workers
    workers.timeout_seconds = timeout_seconds
    workers.timeout_name = process_group.TIMEOUT_NAME
    if workers.size == 1:
        return
    if collectives.progress is None:
        collectives.progress = Progress(workers.split(0))
        diagnosis.observers.append(collectives.progress.while_waiting)
        here.before_leaving = _end_of_script
        if collectives.stalls is not None:
            collectives.stalls.session_passes = collectives.progress.passes
    collectives.progress.comm.timeout_seconds = timeout_seconds
    place = at_line(call)
    collectives.progress.before_collective(place)
    warmup.try_group(group, device, workers, place)


def _end_of_script() -> bool:
    """Announce that the script has ended; return whether this worker can exit without waiting."""
    progress = collectives.progress
    assert progress is not None
    # Exit handlers that run after ours may still call collectives.
    collectives.progress = None
    attachments = [*process().attachments, *process().rules_without_session]
    progress.announce_end(ENDED)
    can_leave = progress.comm.uses_gloo and all(session.can_leave_alone for session in attachments)
    if can_leave:
        for attachment in attachments:
            # A peer that has skipped its last step says so only at its own end.
            with progress.without_deadline(attachment.rule.comm):
                attachment.leave_alone()
    else:
        progress.wait_for_end_of_all()
    diagnosis.observers.remove(progress.while_waiting)
    return can_leave
