"""Run the communicator, message and exchange checks over MPI or gloo, depending on the launcher.

They share one program because starting the workers takes longer than the checks.
"""

from __future__ import annotations

import comm_checks
import exchange_checks
import message_checks

from arignote.comm.base import Communicator
from arignote.comm.cuda_aware import cuda_aware
from arignote.comm.process_groups import open_communicator


def check_all(comm: Communicator) -> list[str]:
    """Run the checks that apply to this number of workers, and return their descriptions."""
    for check in comm_checks.CHECKS:
        check(comm)
    assert not cuda_aware()
    done = [f"{len(comm_checks.CHECKS)} checks of the communicator"]
    if comm.size == 3:
        message_checks.check_all(comm)
        done.append("messages")
    if comm.size > 1:
        done.append(f"{exchange_checks.check_all(comm)} exchanges")
    return done


def main() -> None:
    """Run all checks and print a summary on rank 0."""
    comm = open_communicator(60.0)
    done = check_all(comm)
    if comm.rank == 0:
        what = ", ".join(done)
        print(f"checked with {comm.size} workers, {comm.library}: {what}", flush=True)
    comm.synchronize("the end")
    comm.close()


if __name__ == "__main__":
    main()
