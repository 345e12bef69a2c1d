"""What runs within each worker of a run over ssh.

`rank_env.py` and `nested.py` let any command be a worker. The other files act if the run has other
hosts, and mostly if those have a copy of the working folder; see `ssh/sync/`.

`site/sitecustomize.py` calls `install` when Python starts, and `import torch` calls it again. So
these files import little. Loader processes and other children of the worker get the same patches.
"""

from __future__ import annotations


def install() -> None:
    """Make this process the worker if it may be, and patch Python's functions for files."""
    from arignote.ssh.worker import agent_client, nested, program, rank_env

    rank_env.take(nested.start)
    program.install()
    if agent_client.find() is not None:
        from arignote.ssh.worker import file_patches

        file_patches.install()


def install_barriers() -> None:
    """Patch torch's barriers. These patches come last, so that they enclose all of our waits."""
    from arignote.ssh.worker import agent_client, joining

    joining.install()
    if agent_client.find() is not None:
        from arignote.ssh.worker import barriers

        barriers.install()
