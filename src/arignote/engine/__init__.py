"""What `arignote train` and `arignote.attach` share: a step, its state, and its events.

`engine.py` passes each gradient to the rule. With logical workers, `logical.py` runs them in turns,
and `exchange/tree.py` adds their gradients in one order.

A state is only collected between two steps. It goes to disk (`checkpoints.py`), or to files in
memory that outlive a worker (`memory.py`), both in the format of `state_files.py`. `state.py` finds
the newest complete one. If the hosts share no folder, `transfer.py` gives each disk the whole
checkpoint.
"""
