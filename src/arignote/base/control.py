"""What workers tell the launcher by files, and how processes end with their parent.

Workers on the launcher's host leave files for it in the control folder. Those on other hosts do not
see the folder, and name the files on stderr. Our trainer only does so until it has joined, since it
then has the run's events.
"""

from __future__ import annotations

import ctypes
import json
import os
import signal
import stat
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from arignote.base import internals

CONTROL_VARIABLE = "ARIGNOTE_CONTROL"
_OPEN_MPI = ("PRTE_MCA_prte_tmpdir_base", "OMPI_MCA_orte_tmpdir_base")
"""The variables for the folder of Open MPI's launcher on all hosts (versions 5 and 4)."""
INTERRUPT = signal.SIGUSR2
"""The signal that a user's script gets on Ctrl-C."""
STARTED = "started-"
"""File: MPI's launcher has started the process whose rank follows the dash."""
JOINED = "joined"
"""File: all workers have joined MPI."""
LOADED = "loaded"
"""File: a user's script has called `arignote.load`."""
COPIED = "copied"
"""File: the fork server holds a copy of a script's state, from `arignote.snapshot`."""
TAKEN_OVER = "taken-over"
"""File: a DistributedDataParallel module of the script has trained with our rule."""
ALONE = "alone"
"""File: a worker has trained without the others."""
HAS_TRAINER = "has-trainer"
"""File: a Hugging Face Trainer has begun to train, and will find its checkpoint after a restart."""
TRANSFER = "transfer"
"""File: in a run over ssh, its time is renewed four times a second while files fill the link."""
DIVIDED = "divided"
"""File: shares have changed the sizes of a script's batches."""
RESIZE_REQUEST = ".resize-request.json"
"""File in the run's folder: the launcher is asked to go on with other workers."""
RESTARTED_VARIABLE = "ARIGNOTE_RESTARTED"
"""It is set if the workers of a script replace others."""
RUN_VARIABLE = "ARIGNOTE_RUN"
"""It names the fork server of a script that may be restarted."""
RESTARTABLE_VARIABLE = "ARIGNOTE_RESTARTABLE"
"""It names a run over ssh that may be restarted, and has no fork server."""
RULE_VARIABLE = "ARIGNOTE_RULE"
"""It names the rule that takes over the exchange of a script's DistributedDataParallel modules."""
QSGD = "qsgd"
"""The rule that leaves torch's reducer in place, and so only serves such modules."""
AUTO_RULE = "auto"
"""The rule that begins as qsgd, and hands over to trickle if the steps still wait long."""
EXCHANGE_VARIABLE = "ARIGNOTE_EXCHANGE"
"""It names the exchange of that rule."""
SHARES_VARIABLE = "ARIGNOTE_SHARES"
"""It has the ratio in which the workers divide the samples of each step."""
CONNECT_VARIABLE = "ARIGNOTE_CONNECT"
"""It says whether workers without MPI connect directly, or through the master port."""
ADMITTED_VARIABLE = "ARIGNOTE_ADMITTED"
"""It has the addresses that may use the master port besides loopback, with spaces between them."""
HOSTS_VARIABLE = "ARIGNOTE_HOST_NAMES"
"""In a run over ssh, it has the user's name for each host, with its number of workers."""
MASTER_VARIABLE = "ARIGNOTE_MASTER"
"""It has the rank, the world size, the master address and the port that our launcher has given."""
PLACE_VARIABLE = "ARIGNOTE_PLACE"
"""It passes a worker's place down the processes of its command; see `ssh/worker/rank_env.py`."""
GROUPED_VARIABLE = "ARIGNOTE_GROUPED"
"""It is set once a worker has joined the others. Then it and its children may have any groups."""
NO_COMPILER_VARIABLE = "ARIGNOTE_NO_COMPILER"
"""It is set if the launcher has warned that Triton lacks a C compiler on this host."""
PATIENCE_VARIABLE = "ARIGNOTE_START_TIMEOUT"
"""It has `launch.start_timeout_seconds`, unless that is the default; see `outage.py`."""
STATUS = "status-"
"""File: a worker of a user's script has called sys.exit with the exit code after the dash."""
DIED = "died-"
"""File: a worker died; the name ends with its rank and the signal, as in `1-9`; 0: `os._exit`."""
FAILED, LOST = "failed", "lost"
"""Files: a script on another host has printed an error of its own; a worker is lost."""
RELAY_VARIABLE = "ARIGNOTE_RELAY"
"""It is set if the launcher creates the file that a line on stderr names after `RELAYED`."""
RELAYED = "arignote-mark: "
LAUNCHER_VARIABLE = "ARIGNOTE_LAUNCHER_ID"
"""It is set for our trainer. It tells apart the runs of containers that share /tmp."""
HOME_VARIABLE = "ARIGNOTE_LAUNCHERS_HOME"
"""It has the home folder of the user who has started our trainer on several hosts."""
JOINED_VARIABLE = "ARIGNOTE_JOINED"
"""By it a worker's children know that they must not join the run; see `session/children.py`."""
_STREAMS = {"stdout": 1, "stderr": 2}
_PR_SET_PDEATHSIG = 1
_RANKS = ("OMPI_COMM_WORLD_RANK", "PMIX_RANK", "PMI_RANK", "SLURM_PROCID")
"""The variables in which launchers tell a process its rank."""

_SIGKILL = 9
"""Windows lacks the name, and must get as far as the line that says to use Linux."""
_handed_over_to = ""
_has_gone_back = False


def running_rule() -> str | None:
    """Return the rule that the variable names, or the one to which auto has handed over."""
    return os.environ.get(RULE_VARIABLE) if _has_gone_back else rule_of_sessions()


def rule_of_sessions() -> str | None:
    """Return the `running_rule`, as it was before any `go_back`."""
    return _handed_over_to or os.environ.get(RULE_VARIABLE)


def hand_over_to(rule: str) -> None:
    """Change the `running_rule`. The variable stays, because child processes inherit it."""
    global _handed_over_to, _has_gone_back
    _handed_over_to, _has_gone_back = rule, False


def go_back() -> None:
    """Let auto be the `running_rule` again, for the wrappers that are built from now on."""
    global _has_gone_back
    _has_gone_back = True


def has_handed_over() -> bool:
    """Return whether the `running_rule` is one to which auto has handed over."""
    return bool(_handed_over_to) and not _has_gone_back


def is_qsgd(rule: str | None) -> bool:
    """Return whether the text of a rule names qsgd, or auto, which begins as qsgd."""
    return rule_name(rule) in (QSGD, AUTO_RULE)


def is_auto(rule: str | None) -> bool:
    """Return whether the text of a rule names auto."""
    return rule_name(rule) == AUTO_RULE


def rule_name(rule: str | None) -> str:
    """Return the text of a registered rule without its options."""
    return (rule or "").partition(":")[0].strip()


def variables(folder: str, environment: dict[str, str], *, on_one_host: bool) -> dict[str, str]:
    """The variables by which the processes of a run find the control folder."""
    added = {CONTROL_VARIABLE: folder}
    # Other hosts do not have the folder, and Open MPI refuses more than one of these parameters.
    if on_one_host and not any(name.endswith("tmpdir_base") for name in environment):
        added |= dict.fromkeys(_OPEN_MPI, folder)
    return added


def folder() -> Path | None:
    """The control folder, if this host has one."""
    named = os.environ.get(CONTROL_VARIABLE)
    # Other hosts get the name too, and there anybody could create it, with links to our files.
    return Path(named) if named is not None and is_own_folder(Path(named)) else None


def is_own_folder(path: Path) -> bool:
    """Return whether `path` is a folder of this user, and no link to one."""
    try:
        status = path.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid()


def joining(rank: int | str) -> str:
    """The file that a worker leaves when it begins to join MPI."""
    return f"joining-{rank}"


def without_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """`environment` without what a launcher has added."""
    ours = {CONTROL_VARIABLE, RELAY_VARIABLE, RESTARTED_VARIABLE, RUN_VARIABLE, PLACE_VARIABLE}
    ours |= {RESTARTABLE_VARIABLE, GROUPED_VARIABLE, NO_COMPILER_VARIABLE, ADMITTED_VARIABLE}
    ours |= {HOSTS_VARIABLE, MASTER_VARIABLE, PATIENCE_VARIABLE}
    if CONTROL_VARIABLE in environment:
        ours |= {n for n in _OPEN_MPI if environment.get(n) == environment[CONTROL_VARIABLE]}
    return {name: value for name, value in environment.items() if name not in ours}


def own_rank() -> str:
    """The rank that MPI's launcher has given this process; known before it joins."""
    return next((os.environ[name] for name in _RANKS if name in os.environ), "0")


def host_of(rank: int, own_name: str) -> str:
    """Return a worker's host as the user has named it, or else by its `own_name`."""
    hosts = json.loads(os.environ.get(HOSTS_VARIABLE) or "[]")
    names = [name for name, workers in hosts for _ in range(workers)]
    return str(names[rank]) if rank < len(names) else own_name


def mark(name: str) -> None:
    """Leave an empty file for the launcher."""
    is_of_start = name.startswith((STARTED, joining(""), JOINED))
    with suppress(OSError):
        if (here := folder()) is not None:
            (here / name).touch()
        elif RELAY_VARIABLE in os.environ or (is_of_start and LAUNCHER_VARIABLE in os.environ):
            # A progress bar may have left a line unfinished.
            os.write(2, f"\n{RELAYED}{name}\n".encode())


def note_exits() -> internals.Holder:
    """Replace `os._exit`, so that the launcher can name a worker whose code calls it.

    `os._exit` skips all exit handlers, and MPI's launchers then name no worker, or one that they
    have killed themselves. Our own code calls the original, which it has imported by name.
    """
    # The fork server's stubs import this file, and must start quickly.
    from arignote.base import internals

    pid = os.getpid()

    def mark_death() -> None:
        # Forked children, such as those of multiprocessing, call it too, to end normally.
        if os.getpid() == pid:
            mark(f"{DIED}{own_rank()}-0")

    return internals.patch_of_immediate_exit(mark_death).hold()


def offer_terminal(folder: Path) -> None:
    """Let workers find the launcher's terminal (see `take_terminal`)."""
    for name, number in _STREAMS.items():
        with suppress(OSError):
            (folder / name).symlink_to(os.ttyname(number))


def take_terminal() -> None:
    """Print directly to the launcher's terminal, if there is one.

    Open MPI forwards whole lines only, which breaks progress bars and the prompt of `input`. MPI's
    own messages still go through the launcher, which searches them for the reason of a failure.
    """
    here = folder()
    if here is None:
        return
    for name in _STREAMS:
        with suppress(OSError):
            terminal = os.open(here / name, os.O_WRONLY | os.O_NOCTTY)
            getattr(sys, name).flush()
            setattr(sys, name, os.fdopen(terminal, "w", buffering=1, errors="backslashreplace"))


def die_with_parent(number: int = _SIGKILL, parent: int | None = None) -> None:
    """Ask the kernel to send this process signal `number` when its parent dies (Linux only).

    `parent`: its process id if known, since it may die before this call.
    """
    if sys.platform != "linux":
        return
    parent = os.getppid() if parent is None else parent
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, number)
    if os.getppid() != parent:
        # It died before the call, so there will be no signal.
        os._exit(1)
