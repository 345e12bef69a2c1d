"""Run a user's script, or a bench, as all workers, without a run folder or display."""

from __future__ import annotations

import socket
import sys
from contextlib import closing

from arignote.config.settings import Launch
from arignote.launch import ranks
from arignote.launch.command import Launched
from arignote.launch.ending import failed, raise_report, reason, who
from arignote.launch.hostcheck import check_hosts
from arignote.launch.placement import Placement
from arignote.launch.supervise import Supervisor


class _Plain:
    """Prints the workers' lines as they are."""

    joined = ended = False  # a script has no events; workers leave files when they have joined

    def line(self, text: str, *, error: bool) -> None:
        (sys.stderr if error else sys.stdout).write(text + "\n")

    def refresh(self) -> None:
        sys.stdout.flush()


def with_ranks(command: list[str], placement: Placement) -> list[str]:
    """`command`, started with the variables that `env://` of torch.distributed reads."""
    address = placement.hosts[0].name if len(placement.hosts) > 1 else "127.0.0.1"
    with closing(socket.create_server(("", 0))) as free:
        port = free.getsockname()[1]
    master = [address, str(port), str(placement.workers)]
    return [sys.executable, "-SEI", ranks.__file__, *master, *command]


def run_script(settings: Launch, launched: Launched) -> int:
    """Start a script as all workers; returns its exit code.

    Args:
        launched: what `prepare` made of these settings.

    Raises:
        ArignoteError: a worker failed.
    """
    check_hosts(settings, launched.forwarded)
    screen, loads = _Plain(), False
    for left in range(settings.restarts or 0, -1, -1):
        outcome = Supervisor(launched, settings, screen, script=True).run()
        lost = outcome.report.may_pass if outcome.report else outcome.death is not None
        if not left or outcome.asked_to_stop or not lost:
            break
        why = reason(outcome, None, settings)
        loads = loads or outcome.loaded
        # Calls on other hosts are not seen here. Before all have joined, nothing can be lost.
        if launched.here and outcome.joined and not loads:
            raise failed(
                f"{why}; --restarts needs a script that calls arignote.load, and this one had not"
            )
        screen.line(f"arignote: {why}; the script starts again", error=True)
    if outcome.asked_to_stop:
        # 0: the script noticed the request and stopped by itself.
        return 128 + outcome.asked_to_stop if outcome.exit_code else 0
    if outcome.report is not None:
        raise_report(outcome)
    if outcome.overdue:
        raise failed(
            f"not all {settings.workers} workers joined within "
            f"{settings.start_timeout_seconds:g} s of the first (launch.start_timeout_seconds): "
            f"{outcome.missing or 'one'} exited or hangs before it calls arignote.attach"
        )
    if outcome.death is not None:
        # Without arignote.load, the script would only begin anew.
        can_go_on = outcome.loaded and not settings.restarts
        hint = "; --restarts N starts the script again" if can_go_on else ""
        raise failed(
            f"{who(outcome.death, None, settings.workers)}; all other processes were ended{hint}"
        )
    return outcome.exit_code
