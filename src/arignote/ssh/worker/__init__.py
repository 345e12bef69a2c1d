"""What runs within each worker of a run over ssh.

`place.py` and `nested.py` let any command be a worker. The other files act if some hosts have a
copy of the working folder; see `ssh/sync/`.

`site/sitecustomize.py` calls `install` when Python starts, and `import torch` calls it again. So
these files import little. Loader processes and other children of the worker get the same patches.
"""

from __future__ import annotations


def install() -> None:
    """Make this process the worker if it may be, and patch Python's functions for files."""
    from arignote.ssh.worker import agent, place, program

    place.take()
    program.install()
    if agent.find() is not None:
        from arignote.ssh.worker import files

        files.install()


def install_barriers() -> None:
    """Patch torch's barriers. These patches come last, so that they enclose all of our waits."""
    from arignote.ssh.worker import agent

    if agent.find() is not None:
        from arignote.ssh.worker import barriers

        barriers.install()
