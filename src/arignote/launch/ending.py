"""Turn the outcome of an MPI or Slurm run into a final message and an exit code."""

from __future__ import annotations

import signal
import sys
from pathlib import Path
from typing import Any

from arignote.base.errors import ArignoteError, WorkerError, failed, sentences
from arignote.base.files import for_shell
from arignote.config.settings import Launch
from arignote.launch.flavors.base import Death
from arignote.launch.hostcheck import silent_hosts
from arignote.launch.outcome import Outcome
from arignote.launch.run_folder import has_begun, newest_step
from arignote.launch_common.mpi_guard import with_opt_out
from arignote.launch_common.signals import killed_by
from arignote.recorder.events import stream_events
from arignote.recorder.summary import Summary, read_summary


def conclude(outcome: Outcome, run_folder: Path, settings: Launch) -> int:
    """Report how a training run ended, and return the exit code."""
    report = outcome.report
    # After a stop signal, ignore a lost-worker error but still raise any other error.
    lost = report is not None and report.expected and report.exit_code == 1
    if report is not None and not (outcome.asked_to_stop and lost):
        raise_report(outcome)
    # If the workers never began training, any summary dates from before the resume.
    summary = read_summary(run_folder) if has_begun(run_folder) else None
    resume = _resume_hint(run_folder, settings)
    if summary is not None and summary.status == "finished" and summary.not_saved:
        raise failed(f"training finished, but {_not_saved(summary, run_folder)}.")
    finished = summary is not None and summary.status == "finished"
    if outcome.asked_to_stop:
        name = signal.Signals(outcome.asked_to_stop).name
        if finished:
            sys.stderr.write(f"arignote: the run had already finished when it received {name}\n")
            return 0
        what = _stopped_where(summary, run_folder)
        sys.stderr.write(f"arignote: stopped by {name}{what}. {resume}\n")
        return 128 + outcome.asked_to_stop
    why = reason(outcome, run_folder, settings)
    if outcome.overdue:
        raise failed(why)
    if outcome.death is not None:
        raise failed(sentences(why, "All other processes were terminated.", resume))
    if finished:
        if outcome.exit_code:
            sys.stderr.write(
                "arignote: the run finished, and its remaining processes were terminated\n"
            )
        return 0
    if summary is not None and summary.status == "stopped" and not outcome.exit_code:
        what = _stopped_where(summary, run_folder)
        sys.stderr.write(f"arignote: the workers were stopped{what}. {resume}\n")
        return 128 + signal.SIGTERM
    raise failed(sentences(why, resume))


def _stopped_where(summary: Summary | None, run_folder: Path) -> str:
    """Return a phrase about the last saved step of a stopped run, such as `, saved at step 7`."""
    if summary is not None and not summary.not_saved:
        return f", saved at step {summary.steps}"
    if summary is not None:
        return f" at step {summary.steps}, but {_not_saved(summary, run_folder)}"
    step = newest_step(run_folder)
    return "" if step is None else f" (the latest checkpoint is from step {step})"


def _not_saved(summary: Summary, run_folder: Path) -> str:
    """Explain why the final checkpoint was not written, and name the latest saved checkpoint."""
    step = newest_step(run_folder)
    newest = (
        "There is no earlier checkpoint on disk"
        if step is None
        else f"The latest checkpoint on disk is from step {step}"
    )
    return f"the final checkpoint could not be written ({summary.not_saved}). {newest}"


def reason(outcome: Outcome, run_folder: Path | None, settings: Launch) -> str:
    """Return a one-line explanation of why the processes exited early."""
    if outcome.report is not None:
        return outcome.report.message.rstrip().rpartition("\n")[2]
    if outcome.overdue:
        within = f"within {settings.start_timeout_seconds:g} s (launch.start_timeout_seconds)"
        late = f"not all of the {settings.workers} workers started {within}"
        if outcome.missing:
            return f"{late}: {outcome.missing} never began to initialize MPI"
        if silent := silent_hosts(settings):
            return f"{late}: {sentences(*silent.values())}"
        if settings.hosts:
            doctor = with_opt_out(f"arignote doctor --hosts {','.join(settings.hosts)}", settings)
            return f"{late}. Run `{doctor}` to test the hosts."
        return f"{late}. Run `arignote doctor`, and check whether this machine is overloaded."
    if outcome.death is not None:
        # Until the new workers have joined, the event log still describes the previous workers.
        return describe_death(
            outcome.death, run_folder if outcome.joined else None, settings.workers
        )
    if outcome.exit_code:
        return f"the launcher exited with code {outcome.exit_code}"
    return "the workers exited without an error before the run had finished"


def _resume_hint(run_folder: Path, settings: Launch) -> str:
    """Return a hint on how to resume the run, or a note that there is no checkpoint."""
    if any((run_folder / "checkpoints").glob("step-*")):
        command = f"arignote train --resume {for_shell(run_folder)}"
        return f"To resume, run: {with_opt_out(command, settings)}"
    return "No checkpoint was saved yet, so you need to start the run again."


def raise_report(outcome: Outcome) -> None:
    """Raise the error of the worker that failed first."""
    report = outcome.report
    assert report is not None
    error = ArignoteError(report.message) if report.expected else WorkerError(report.text())
    error.exit_code = report.exit_code
    raise error


def describe_death(death: Death, run_folder: Path | None, workers: int) -> str:
    """Describe a worker's death, for example `worker 1 (host a, pid 7) was killed by SIGKILL`.

    Args:
        workers: the number of workers. Higher ranks are parameter servers.
    """
    if death.signal is None:
        how = "was killed, or its host or network failed (the connections to it were lost)"
    elif not death.signal:
        how = "exited in the middle of the run without an error (does your code call os._exit?)"
    else:
        how = killed_by(death.signal)
    if death.launcher:
        return f"the process that launched the workers {how}"
    peers = [peer for peer in _peers(run_folder) if _may_be(death, peer)]
    if len(peers) == 1:
        (peer,) = peers
        kind = peer.get("kind", "worker")
        return f"{kind} {peer['rank']} (host {peer['host']}, pid {peer['pid']}) {how}"
    if death.rank is not None:
        return f"{'worker' if death.rank < workers else 'server'} {death.rank} {how}"
    if death.host is not None:
        those = " or ".join(f"{peer.get('kind', 'worker')} {peer['rank']}" for peer in peers)
        return f"{those or 'a worker'} (host {death.host}) {how}"
    return f"a worker{f' (pid {death.pid})' if death.pid else ''} {how}"


def _peers(run_folder: Path | None) -> list[dict[str, Any]]:
    """Return the workers and servers listed in the run's most recent `start` event."""
    if run_folder is None:
        return []
    starts = [event for event in stream_events(run_folder) if event["event"] == "start"]
    return starts[-1]["peers"] if starts else []


def _may_be(death: Death, peer: dict[str, Any]) -> bool:
    """Return whether `peer` could be the process that died."""
    if death.rank is not None:
        return bool(death.rank == peer["rank"])
    if death.pid is not None:
        return bool(death.pid == peer["pid"])
    if death.host is not None:
        # MPI may use the full name of a host, or only its first part.
        return bool(death.host.partition(".")[0] == peer["host"].partition(".")[0])
    return True
