"""Training scripts that are composed from independent habits, and what they must compute.

    habit.py      what a habit is, and an example: one habit of each axis, and some sizes
    models.py, loaders.py, losses.py, loops.py, rules.py      the habits, by axis
    drawing.py    draws examples at random
    script.py     the script that they form
    attached.py   runs it on workers, with Arignote
    reference.py  runs it in one process, with PyTorch alone
    verdict.py    compares the two
    ddp.py        runs it as a DDP script, with and without `--rule`, and compares those two
    workers.py    keeps the workers alive from one example to the next

A new habit is one decorated function. A new axis is one `Axis` and a line in `habit.AXES`.
"""

from composed import loaders, loops, losses, models, rules

__all__ = ["loaders", "loops", "losses", "models", "rules"]
