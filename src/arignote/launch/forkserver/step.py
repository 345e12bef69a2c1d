"""Entry point that starts the fork server on each node of a Slurm job.

`python -m arignote.launch.forkserver.step RUN_FOLDER` runs in a separate job step, because Slurm
terminates all processes of a step together and the server must outlive the workers. Only the first
task on each node keeps running.
"""

from __future__ import annotations

import os
import signal
import sys

from arignote.base.fork_server import end_server, start_server

READY = "ready"
"""The line that this program prints once workers can connect."""


def main(run_folder: str) -> None:
    """Start the fork server, and stop it when the launcher closes stdin."""
    # Slurm sends these signals to all steps, but the workers need the server while they save.
    for number in (signal.SIGTERM, signal.SIGUSR1):
        signal.signal(number, signal.SIG_IGN)
    server = start_server(run_folder, os.environ, lasts=True)
    sys.stdout.write(f"{READY}\n")
    sys.stdout.flush()
    sys.stdin.read()
    end_server(server, run_folder, os.environ)


if __name__ == "__main__" and os.environ["SLURM_LOCALID"] == "0":
    main(sys.argv[1])
