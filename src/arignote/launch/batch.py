"""A run as a Slurm job: the script for sbatch.

Before the time limit Slurm sends USR1 to the script, which forwards it: all workers save after the
same step and exit. Then the script puts the job back into the queue, and the next time the run
continues from there.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

from arignote.base.errors import UserError

_SCRIPT = """\
#!/bin/bash
# Written by arignote submit. Before the time limit the run saves, and the job is queued again and
# continues. `sbatch --ntasks=8 FILE` continues with 8 workers, if its nodes may take so many.
{options}

{enter}run={run}
saved() {{ ls -- "$run/checkpoints" 2>/dev/null | sort | tail -n 1; }}
before=$(saved)
# The traps come first, so that no signal ends this script and leaves the run behind.
trap '[ "$!" ] || exit 138; again=yes; kill -USR1 $! 2>/dev/null' USR1
trap '[ "$!" ] || exit 143; again=yes; kill -TERM $! 2>/dev/null' TERM
{command} &
again=yes
while [ "$again" ]; do  # a signal interrupts wait
  again=
  wait $!
  code=$?
done
if [ $code -eq 138 ]; then  # stopped by USR1
  [ "$(saved)" != "$before" ] && exec scontrol requeue "$SLURM_JOB_ID"
  echo "arignote: not queued again, since no step was saved: use a longer --time" >&2
fi
exit $code
"""


def script(
    command: Sequence[str],
    run_folder: Path,
    options: Mapping[str, object],
    *,
    save_before_seconds: int,
    more: Sequence[str] = (),
) -> str:
    """The text of the script.

    Args:
        command: starts or resumes the run.
        options: sbatch's, by name; those without a value are left out.
        save_before_seconds: how long before the time limit the run saves.
        more: further options of sbatch, as on its command line.

    Raises:
        UserError: an option has a character that would end its line in the script.
    """
    # sbatch cannot read every name of a folder from a comment, but the shell can.
    folder = str(Path.cwd())
    is_plain = folder.isprintable() and "\\" not in folder
    given = {
        **options,
        "chdir": folder if is_plain else None,
        "signal": f"B:USR1@{save_before_seconds}",
        # Keep the output of earlier parts.
        "open-mode": "append",
    }
    lines = [f"--{name}={value}" for name, value in given.items() if value]
    for line in (*lines, *more):
        if not line.isprintable():
            raise UserError(f"got {line!r}, expected an option of sbatch in one line: correct it")
    return _SCRIPT.format(
        enter="" if is_plain else f"cd -- {shlex.quote(folder)} || exit\n",
        options="\n".join(f"#SBATCH {shlex.quote(line)}" for line in [*lines, "--requeue", *more]),
        run=shlex.quote(str(run_folder)),
        command=shlex.join(command),
    )
