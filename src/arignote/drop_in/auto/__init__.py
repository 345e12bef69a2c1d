"""The `auto` rule: start with `qsgd`, and switch to `trickle` if the network is still too slow.

`trial.py` makes the decision by a vote among the workers. `eligibility.py` checks whether switching
is safe for the script, `host_data.py` whether the hosts' data are alike, and `input_shapes.py`
whether a later batch may need more memory. `handover.py` replaces the DDP reducers, and
`fallback.py` returns to `qsgd` if the script later creates another DDP wrapper.
"""
