"""Report a worker's failure once for the whole run, with the worker's rank and host.

If a worker simply raised, it would block in MPI_Finalize while the others wait for it forever; or
all would raise the same error, and the user would read it several times. So the first worker that
fails writes its report to the launcher's control directory, and the launcher prints it. Then the
worker calls `os._exit`, which makes mpirun end the others. On hosts that cannot access that
directory, the report goes to stderr.
"""

from __future__ import annotations

import dis
import json
import os
import platform
import re
import sys
import traceback
from os import _exit
from pathlib import Path
from types import TracebackType

from pydantic import BaseModel, ConfigDict

from arignote.base import control, internals, own_stderr, rule_names
from arignote.base.errors import (
    ArignoteError,
    ForeignError,
    LoaderError,
    LostWorkerError,
    UserError,
    sentences,
)
from arignote.base.log import on_own_line
from arignote.base.rule_names import rule_option

FAILURE_FILE = "failure.json"
ERROR_PREFIX = "arignote: error: "
"""The beginning of every error message for users."""
LOST_LOADER = re.compile(r"DataLoader worker \(pid.*(killed by signal|exited unexpectedly)")
"""PyTorch's error for a dead DataLoader process. mpirun kills those after any worker dies."""
_LOST_PEER = re.compile(
    r"Connection (closed|reset)|remote process exited|DistNetworkError|aborted after a previous"
)
_TRANSPORT = re.compile(r"gloo|NCCL|torch\.distributed\.Dist")
_WORKERS_DISAGREE = re.compile(
    r"(?:^|(?<=\. ))[^.]*(?:same number of batches|call the same collectives|the same calls)"
)
"""Matches from the start of the sentence with the usual advice for workers that are out of sync."""
_DROPS_SHARES = re.compile("(leave out|without|not use) (the |--)shares", re.IGNORECASE)
_NO_MEMORY = re.compile("MemoryError|out of memory|allocate memory|ALLOC_FAILED")
_NO_GPU_MEMORY = re.compile("out of memory|ALLOC_FAILED")
_OF_RULES = re.compile(
    r"arignote\.(drop_in\.(?!frameworks)|(session|engine|rules|exchange|replica)\."
    r"|base\.internals\.(ddp|reducer|fsdp|dtensor|deepspeed)$)"
)
"""The modules that implement the rules, and their wrappers around torch's functions."""
_OF_THE_SYSTEM = re.compile(rf"{_TRANSPORT.pattern}|(CUDA|HIP) error|[Tt]imed out")
"""Network and GPU errors are raised by whichever code happens to wait for the operation."""
_WRONG_CALL = re.compile(r"\(\) (got an unexpected|got multiple|missing \d+|takes)")

substituted_arguments: set[str] = set()
"""Lowercase names for the arguments that the rule has replaced in the script's calls to torch."""
likely_cause = ""
"""An explanation to append to failures after `--shares` changed the batches or a worker left."""
memory_cause = ""
"""An explanation to append to out-of-memory errors after a batch or FSDP's shards were enlarged."""
advice = ""
"""Set once `auto` has switched to `trickle`. It tells the user how to stay with `qsgd`."""
has_state_on_gpu = False
"""Whether `trickle` keeps its state in GPU memory, which the user could move to the host."""


class FailureReport(BaseModel):
    """The error report of the first worker that failed, which the launcher prints."""

    model_config = ConfigDict(extra="forbid")

    rank: int
    host: str
    exit_code: int
    message: str
    """This is one line for an `ArignoteError`, and otherwise the traceback."""
    expected: bool
    """Whether the error is an `ArignoteError`."""
    may_pass: bool = False
    """Whether the same step may succeed if it is repeated."""
    likely_cause: str = ""
    """The explanation that is printed after a traceback."""
    doubt: str = ""
    """Printed if there is no `likely_cause` but there is evidence that the rule caused the
    error."""

    @property
    def follows_death(self) -> bool:
        """Whether this error is only PyTorch noticing that another process has died."""
        return self.may_pass and not self.expected

    def text(self) -> str:
        """Return the message for the user."""
        if self.expected:
            return f"{ERROR_PREFIX}{self.message}"
        text = f"arignote: worker {self.rank} on {self.host} failed:\n{self.message.rstrip()}"
        last = self.likely_cause or self.doubt
        return f"{text}\narignote: {last}" if last else text


def with_advice(line: str) -> str:
    """Append the advice on staying with `qsgd` to a warning or error, if it is relevant."""
    if not advice or rule_names.QSGD in line:
        return line
    if not (usual := _WORKERS_DISAGREE.search(line)):
        return _followed_by(line, advice)
    return sentences(
        line[: usual.start()].rstrip(),
        "A possible cause is that the auto rule switched to trickle during this run. Under "
        "trickle, the workers' weights differ, so their validation losses differ too. If the "
        "script makes a decision from such a value, all-reduce the value first, or use "
        f"{rule_option(rule_names.QSGD)} to keep the weights identical.",
        f"Otherwise, {usual[0][0].lower()}{line[usual.start() + 1 :]}",
    )


def _advice_on_memory(message: str) -> str:
    """Suggest rules that need less memory than `trickle` does, given an out-of-memory error."""
    rule = rule_names.rule_of_sessions()
    if not (rule and has_state_on_gpu and _NO_GPU_MEMORY.search(message)):
        return advice and sentences(advice, "qsgd also needs less memory.")
    on_host = rule_option(f"{'bsp/' * ('/' in rule)}trickle:state=host")
    return (
        f"{'the auto rule switched to trickle, which' if advice else 'the trickle rule'} keeps its "
        f"state in GPU memory. Use {on_host} to keep the state in host memory, or "
        f"{rule_option(rule_names.QSGD)}, which needs no such state."
    )


def _followed_by(message: str, addition: str) -> str:
    """Append `addition` to `message` as a new sentence, capitalizing it where appropriate."""
    if not (message and addition):
        return message or addition
    # Any other first word is a name, such as a host or an option, and keeps its spelling.
    if addition.startswith(("the ", "each ", "worker ")):
        addition = addition[0].upper() + addition[1:]
    return sentences(message, addition.removesuffix(".") + ".")


def has_lost_peer(error: str) -> bool:
    """Return whether `error` is a gloo or NCCL error about a lost connection to another worker."""
    return bool(_LOST_PEER.search(error) and _TRANSPORT.search(error))


def _doubt_about_rule(error: BaseException) -> str:
    """Suggest running without the synchronization rule if it appears to have caused `error`."""
    if not (os.environ.get(rule_names.RULE_VARIABLE) and isinstance(error, Exception)):
        return ""
    # A framework may have wrapped the original error, so follow the chain of causes.
    chain: list[BaseException] = [error]
    while (earlier := chain[-1].__cause__) is not None and earlier not in chain:
        chain.append(earlier)
    if not (evidence := _evidence_against_rule(chain[-1])):
        return ""
    kind = type(error)
    name = f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins.")
    name = name.removeprefix("__main__.")
    return f"this {name} {evidence}. The script may run without {rule_option()}."


def _evidence_against_rule(error: BaseException) -> str:
    """Describe how the synchronization rule caused `error`, or return an empty string.

    Almost every error passes through the rule's wrappers, so only the innermost frames count.
    """
    if isinstance(error, OSError) or _OF_THE_SYSTEM.search(f"{type(error)} {error}"):
        return ""
    traces: list[TracebackType] = []
    while (trace := traces[-1].tb_next if traces else error.__traceback__) is not None:
        traces.append(trace)
    modules = [str(trace.tb_frame.f_globals.get("__name__")) for trace in traces]
    outside_torch = [one for one in modules if one.partition(".")[0] not in ("torch", "contextlib")]
    if not (outside_torch and _OF_RULES.match(outside_torch[-1])):
        return ""
    if _OF_RULES.match(modules[-1]) and not _only_forwards(traces[-1], error):
        return "was raised by Arignote's code for the rule"
    if named := sorted(name for name in substituted_arguments if name in str(error).lower()):
        return f"concerns the {named[0]} argument, which Arignote replaces for the rule"
    return ""


def _only_forwards(trace: TracebackType, error: BaseException) -> bool:
    """Return whether the innermost traceback frame is a wrapper that only forwarded a call.

    That happens if the callee is written in C++, or if the script's arguments do not fit it.
    """
    if isinstance(error, TypeError) and _WRONG_CALL.search(str(error)):
        return True
    # This instruction makes calls such as `original(*arguments, **options)`.
    return dis.opname[trace.tb_frame.f_code.co_code[trace.tb_lasti]] == "CALL_FUNCTION_EX"


def describe(error: BaseException, rank: int) -> FailureReport:
    """Return the report for an `error` that was raised on worker `rank`."""
    expected = isinstance(error, ArignoteError)
    # A `ForeignError` already holds the traceback of the other process.
    one_text = expected or isinstance(error, ForeignError)
    message = str(error) if one_text else "".join(traceback.format_exception(error))
    code = error.exit_code if isinstance(error, ArignoteError) else 1
    if isinstance(error, UserError):
        message = with_advice(message)
    if expected and likely_cause and not _DROPS_SHARES.search(message):
        message = _followed_by(message, likely_cause)
    cause = likely_cause
    if lacks_memory := _NO_MEMORY.search(message):
        cause = _followed_by(memory_cause, _advice_on_memory(message))
    is_lost = LOST_LOADER.search(str(error)) or has_lost_peer(str(error))
    return FailureReport(
        rank=rank,
        host=platform.node(),
        exit_code=code,
        message=message,
        expected=expected,
        likely_cause=cause if isinstance(error, Exception) else "",
        doubt="" if expected or is_lost or lacks_memory else _doubt_about_rule(error),
        may_pass=isinstance(error, (LostWorkerError, LoaderError))
        or (isinstance(error, RuntimeError) and bool(is_lost)),
    )


def write_report(report: FailureReport) -> None:
    """Write `report` to the launcher's control directory, or to stderr if there is none."""
    folder = control.folder()
    if folder is None:
        sys.stderr.write(on_own_line(report.text() + "\n"))
        sys.stderr.flush()
        control.mark(control.LOST if report.may_pass else control.FAILED)
        return
    own = folder / f"failure-{report.rank}.tmp"
    try:
        # JSON escapes file names in the message that are not valid Unicode.
        own.write_text(json.dumps(report.model_dump()))
        # Only one worker can create the link, and its content is complete from the start.
        os.link(own, folder / FAILURE_FILE)
    except FileExistsError:
        return
    except OSError:
        # The disk is full, or the launcher is gone.
        sys.stderr.write(on_own_line(report.text() + "\n"))
    finally:
        own.unlink(missing_ok=True)


def report_and_exit(error: BaseException, rank: int) -> None:
    """Report `error` and end this process at once, so that no other worker waits for it."""
    report = describe(error, rank)
    of_script = internals.stderr_of_script()
    # torch.distributed's excepthook collects what is written, and would print it later.
    sys.stderr = sys.__stderr__ or sys.stderr
    try:
        write_report(report)
        own_stderr.copy(report.text(), rank, of_script)
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        _exit(report.exit_code)


def read(folder: Path) -> FailureReport | None:
    """Return the failure report in the control directory, or None if no worker has failed."""
    path = folder / FAILURE_FILE
    if not path.exists():
        return None
    report = FailureReport(**json.loads(path.read_text()))
    for mark in folder.glob(f"{control.STATUS}*"):
        report.exit_code = int(mark.name.removeprefix(control.STATUS))
    return report
