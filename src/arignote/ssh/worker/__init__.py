"""What runs within each worker of a run over ssh.

`place.py` and `nested.py` let any command be a worker. The other files act if some hosts have a
copy of the working folder; see `ssh/sync/`.

`site/sitecustomize.py` calls `install` when Python starts, and `import torch` calls it again. So
these files import little. Loader processes and other children of the worker get the same patches.
"""

from __future__ import annotations


def install(*, has_torch: bool) -> None:
    """Patch Python's functions for files, and torch's barriers once torch has been imported."""
    from arignote.ssh.worker import agent, place, program

    place.take()
    program.install()
    if agent.find() is None:
        return
    from arignote.ssh.worker import files

    files.install()
    if has_torch:
        from arignote.ssh.worker import barriers

        barriers.install()
