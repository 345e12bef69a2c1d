"""The engine shared by `arignote train` and `arignote.attach`: steps, checkpoints and events.

`engine.py` passes each gradient to the rule (the synchronization strategy). `logical.py` runs
logical (virtual) workers one after another, and `exchange/tree.py` sums their gradients in a fixed
order.

The training state is collected only between steps. It is saved to disk (`checkpoints.py`), or to
files in memory that outlive a worker (`memory.py`), both in the format of `state_files.py`.
`state.py` finds the newest complete one. If the hosts share no file system, `transfer.py` copies
the whole checkpoint to each host.
"""
